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

  /** Offers the keys to a new agent. `warn(what, error)` gets the refusals. */
  async restore(agent, warn, options) {
    const restored = agent.requestInParts('restore', this.#toRestore(options))
    for (const { failed, dropped } of (await restored.catch((it) => warn('the keys', it))) ?? []) {
      for (const key of dropped) this.delete(key)
      for (const { key, error } of failed) warn(`the key ${key}`, error)
    }
  }

  /** The keys as JSON. The keys of one `update` form one item, to stay together. */
  #toRestore({ isLeaving }) {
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

/** The announcements that no agent has confirmed. After an outage, they are sent again. */
class Unconfirmed {
  // For each key, the `json` value and the number of `writes` to the key that are in progress.
  #entries = new Map()

  /** The keys and values to announce now. That must not undo a later write. */
  get due() {
    const idle = [...this.#entries].filter(([, { writes }]) => writes === 0)
    return idle.map(([key, { json }]) => [key, json])
  }

  /** Runs `send`. If that fails in an outage, this keeps the announcement and returns nothing. */
  async announce(key, json, { send, isOutage }) {
    const earlier = this.#entries.get(key)
    const entry = { json, writes: 0, hasEnded: false }
    this.#entries.set(key, entry)
    try {
      return await this.overwrite([key], send)
    } catch (error) {
      if (isOutage(error)) return undefined
      if (this.#remove(key, entry) && earlier?.hasEnded === false) this.#entries.set(key, earlier)
      throw error
    }
  }

  /** Runs `send`, which replaces the announcements of these keys only if it succeeds. */
  async overwrite(keys, send) {
    const replaced = keys.map((key) => [key, this.#entries.get(key)]).filter(([, entry]) => entry)
    for (const [, entry] of replaced) entry.writes++
    try {
      const reply = await send()
      for (const [key, entry] of replaced) this.#remove(key, entry)
      return reply
    } finally {
      for (const [, entry] of replaced) entry.writes--
    }
  }

  delete(key) {
    this.#entries.delete(key)
  }

  /** Ends an announcement. Returns whether it was the latest. */
  #remove(key, entry) {
    entry.hasEnded = true
    return this.#entries.get(key) === entry && this.#entries.delete(key)
  }
}

module.exports = { OwnKeys, Unconfirmed }
