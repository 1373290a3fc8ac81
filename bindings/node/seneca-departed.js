'use strict'
// The patterns that a Seneca instance has seen go without a record. They never decide between two
// actions, but keep `default$` and a prior's `null` from standing in.

const { PatternIndex } = require('./seneca-patterns')

/** @typedef {import('./seneca-router').Pattern} Pattern */

const MAX_PATTERNS = 1024

class Departed {
  /** @type {Map<string, { pattern: Pattern, lifetime: number }>} */
  #patterns = new Map()
  /** @type {InstanceType<typeof PatternIndex> | undefined} */
  #index
  /**
   * Each pattern of the latest list, and when it was first listed.
   * @type {Map<string, { pattern: Pattern, since: number }>}
   */
  #listed = new Map()

  /**
   * Notes the patterns that are no longer `listed`, unless they are `closed` to calls.
   * @param {Pattern[]} listed
   * @param {Pattern[]} closed
   */
  update(listed, closed) {
    const now = performance.now()
    const before = this.#listed
    this.#listed = new Map()
    for (const pattern of listed)
      this.#listed.set(pattern.name, before.get(pattern.name) ?? { pattern, since: now })
    for (const [name, { pattern, since }] of before) {
      if (!this.#listed.has(name)) this.#patterns.set(name, { pattern, lifetime: now - since })
    }
    for (const { name } of [...listed, ...closed]) this.#patterns.delete(name)
    // The briefest go first, so that jobs can't push out a service.
    const byLifetime = [...this.#patterns].sort(([, one], [, two]) => two.lifetime - one.lifetime)
    this.#patterns = new Map(byLifetime.slice(0, MAX_PATTERNS))
    this.#index = undefined
  }

  /** @param {Pattern} pattern */
  forget({ name }) {
    if (this.#patterns.delete(name)) this.#index = undefined
  }

  /** @param {string} name */
  get(name) {
    return this.#patterns.get(name)?.pattern
  }

  /**
   * The patterns that match a message, the most specific first.
   * @param {object} msg
   * @returns {Pattern[]}
   */
  matching(msg) {
    this.#index ??= new PatternIndex(Array.from(this.#patterns.values(), (it) => it.pattern))
    return this.#index.matching(msg)
  }
}

module.exports = { Departed }
