'use strict'
// The keys that were set through an attached node. A restarted agent gets them again.

const MIN_PRUNE_SIZE = 1024

class OwnKeys {
  // For each key its value as JSON, the end of its TTL, and the `update` that has set it.
  #entries = new Map()
  #pruneSize = MIN_PRUNE_SIZE

  set(key, json, ttl, update) {
    this.#entries.set(key, { json, expiry: performance.now() + (ttl ?? Infinity), update })
    if (this.#entries.size >= this.#pruneSize) this.#prune()
  }

  delete(key) {
    this.#entries.delete(key)
  }

  /** Sets the keys that the agent lacks. `onError` receives the error of each refused request. */
  async restore(agent, onError) {
    this.#prune()
    const present = new Set((await agent.request('keys')).keys)
    const send = (name, fields) => agent.request(name, fields).catch(onError)
    // Keys of one `update` are set together again, so that no member sees only some of them.
    const updates = new Map()
    for (const [key, { json, expiry, update }] of this.#entries) {
      if (present.has(key)) continue
      const value = JSON.parse(json)
      const ttl = Math.ceil(expiry - performance.now())
      if (update) updates.set(update, { ...updates.get(update), [key]: value })
      else if (ttl > 0) await send('set', { key, value, ttl_ms: ttl === Infinity ? undefined : ttl })
    }
    for (const set of updates.values()) await send('update', { set })
  }

  #prune() {
    const now = performance.now()
    for (const [key, { expiry }] of this.#entries) if (expiry <= now) this.#entries.delete(key)
    this.#pruneSize = Math.max(MIN_PRUNE_SIZE, 2 * this.#entries.size)
  }
}

module.exports = { OwnKeys }
