'use strict'
// A copy of the shared keys that this process uses, which answers reads while the agent can't.

const { parseLine } = require('./values')

// How many reads to remember while there is no agent to answer them.
const MAX_SOUGHT = 256
// The agent leaves these keys out of the copy, as it does with any watch of a shorter prefix.
const ROUTES = 'grapevine/.routes/'

class Copy {
  isWanted = false
  #prefixes = []
  #sought = new Set()
  // For each key, the agent's `line` and its `expiry`. Each reader gets a value of its own.
  #keys = new Map()
  // Where changes go. While a new agent is sending its keys, readers still see the old ones.
  #incoming = this.#keys

  /** Asks an agent for its keys. If it exits first, the next connection asks again. */
  follow(agent) {
    const fields = { prefixes: this.#prefixes, sought: [...this.#sought] }
    agent?.request('shared_copy', fields).catch(() => {})
  }

  /** Notes a read, so that the copy gets its key even if this read fails. */
  seek(key) {
    const isValid = typeof key === 'string' && /^\P{Surrogate}{0,256}$/u.test(key)
    if (isValid && this.#sought.size < MAX_SOUGHT) this.#sought.add(key)
  }

  covers(key) {
    if (typeof key !== 'string' || key.startsWith(ROUTES)) return false
    return this.#prefixes.some((prefix) => key.startsWith(prefix))
  }

  receive({ event, prefix, change, key, ttl_ms = Infinity }, line) {
    if (event === 'copying') {
      this.#incoming = new Map([...this.#keys].filter(([key]) => !key.startsWith(prefix)))
    } else if (event === 'copied') {
      this.#keys = this.#incoming
      this.#prefixes = [prefix, ...this.#prefixes.filter((other) => !other.startsWith(prefix))]
    } else if (event === 'change' && change === 'removed') {
      this.#incoming.delete(key)
    } else if (event === 'change') {
      this.#incoming.set(key, { line, expiry: performance.now() + ttl_ms })
    }
  }

  get(key) {
    const { line, expiry = 0 } = this.#keys.get(key) ?? {}
    const ttl_ms = Math.ceil(expiry - performance.now())
    if (ttl_ms <= 0) return undefined
    const { event, change, ...entry } = parseLine(line)
    return ttl_ms === Infinity ? entry : { ...entry, ttl_ms }
  }

  list(prefix) {
    const keys = [...this.#keys.keys()].filter((key) => key.startsWith(prefix))
    return keys.sort().flatMap((key) => this.get(key) ?? [])
  }
}

module.exports = { Copy }
