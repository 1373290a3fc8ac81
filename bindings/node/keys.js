'use strict'
// The keys that were set through an attached node. A restarted agent gets them again.

const { Json, objectOf } = require('./values')

const MIN_PRUNE_SIZE = 1024

class OwnKeys {
  // For each key: its value as JSON, its expiry time, and the number of its `update`.
  #entries = new Map()
  // The values of announced keys, as JSON. `restore` would make them outlive this process.
  #announced = new Map()
  #pruneSize = MIN_PRUNE_SIZE

  set(key, json, ttl, group) {
    this.#announced.delete(key)
    this.#entries.set(key, { json, expiry: performance.now() + (ttl ?? Infinity), group })
    if (this.#entries.size >= this.#pruneSize) this.#prune()
  }

  announce(key, json) {
    this.#entries.delete(key)
    this.#announced.set(key, json)
  }

  delete(key) {
    this.#entries.delete(key)
    this.#announced.delete(key)
  }

  /** The fields of an `announce` request for each announced key. */
  toAnnounce() {
    return [...this.#announced].map(([key, json]) => ({ key, value: new Json(json) }))
  }

  /** The keys as JSON for `restore`. The keys of one `update` form one item, to stay together. */
  toRestore() {
    const now = performance.now()
    const items = new Map()
    for (const [key, { json, expiry, group }] of this.#entries) {
      if (expiry <= now) continue
      const ttl_ms = expiry === Infinity ? undefined : Math.ceil(expiry - now)
      const entry = objectOf({ key, value: new Json(json), ttl_ms, group }).text
      const earlier = items.get(group)
      items.set(group ?? key, earlier ? `${earlier},${entry}` : entry)
    }
    return items.values()
  }

  #prune() {
    const now = performance.now()
    for (const [key, { expiry }] of this.#entries) if (expiry <= now) this.#entries.delete(key)
    this.#pruneSize = Math.max(MIN_PRUNE_SIZE, 2 * this.#entries.size)
  }
}

module.exports = { OwnKeys }
