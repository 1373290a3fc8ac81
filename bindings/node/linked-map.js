'use strict'

/**
 * @template K, V
 * @typedef {{ key: K, value: V, older?: Link<K, V>, newer?: Link<K, V> }} Link
 */

/**
 * A queue whose entries can also be found, replaced and removed by key, all in constant time. A
 * `Map` has the same order, but reaches its first entry by stepping over the deleted ones, so
 * emptying one from the front takes quadratic time.
 *
 * @template K, V
 */
class LinkedMap {
  /** @type {Map<K, Link<K, V>>} */
  #links = new Map()
  /** @type {Link<K, V> | undefined} */
  #oldest
  /** @type {Link<K, V> | undefined} */
  #newest

  get size() {
    return this.#links.size
  }

  /** @param {K} key */
  get(key) {
    return this.#links.get(key)?.value
  }

  /**
   * Adds an entry at the end, or replaces a value in its place.
   * @param {K} key
   * @param {V} value
   */
  set(key, value) {
    const known = this.#links.get(key)
    if (known) {
      known.value = value
      return
    }
    const link = { key, value, older: this.#newest, newer: undefined }
    if (this.#newest) this.#newest.newer = link
    else this.#oldest = link
    this.#newest = link
    this.#links.set(key, link)
  }

  /** @param {K} key */
  delete(key) {
    const link = this.#links.get(key)
    if (!link) return
    this.#links.delete(key)
    if (link.older) link.older.newer = link.newer
    else this.#oldest = link.newer
    if (link.newer) link.newer.older = link.older
    else this.#newest = link.older
  }

  /** Removes the oldest entry, if there is one, and returns its value. */
  shift() {
    const link = this.#oldest
    if (link) this.delete(link.key)
    return link?.value
  }

  /** Removes all entries, and returns their values, the oldest first. */
  takeAll() {
    const values = Array.from(this.#links.values(), ({ value }) => value)
    this.#links.clear()
    this.#oldest = undefined
    this.#newest = undefined
    return values
  }
}

module.exports = { LinkedMap }
