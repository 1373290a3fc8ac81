'use strict'
// The keys that were written through an attached node. They are offered to a restarted agent, which
// can tell from their stamps whether they are still the latest.

const { Json, objectOf } = require('./values')

const MIN_PRUNE_SIZE = 1024

class OwnKeys {
  #entries = new Map()
  #pruneSize = MIN_PRUNE_SIZE

  /** `expiry` is a time as in `performance.now()`. */
  set(key, json, { stamp, expiry = Infinity, announced }) {
    this.#entries.set(key, { json, stamp, expiry, announced })
    if (this.#entries.size >= this.#pruneSize) this.#prune()
  }

  delete(key) {
    this.#entries.delete(key)
  }

  /** The keys as JSON for `restore`. The keys of one `update` form one item, to stay together. */
  toRestore({ isLeaving }) {
    const now = performance.now()
    const items = new Map()
    for (const [key, { json, stamp, expiry, announced }] of this.#entries) {
      if (expiry <= now || (announced && isLeaving)) continue
      const ttl_ms = expiry === Infinity ? undefined : Math.ceil(expiry - now)
      const entry = objectOf({ key, value: new Json(json), stamp, ttl_ms, announced }).text
      const earlier = items.get(stamp)
      items.set(stamp, earlier ? `${earlier},${entry}` : entry)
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
