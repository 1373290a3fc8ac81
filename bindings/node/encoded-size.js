'use strict'
// The size of a value in MessagePack, which is what `limits.value_bytes` applies to.

const FLOAT_BYTES = 9

/**
 * How many bytes an agent needs, at most, for a value.
 *
 * @param {string} json
 * @returns {number}
 */
function encodedBytes(json) {
  let total = 0
  /** @type {unknown[]} */
  const unseen = [JSON.parse(json)]
  while (unseen.length > 0) {
    const value = unseen.pop()
    total += ownBytes(value)
    if (typeof value !== 'object' || value === null) continue
    for (const item of Object.values(value)) unseen.push(item)
    if (Array.isArray(value)) continue
    for (const key of Object.keys(value)) unseen.push(key)
  }
  return total
}

/**
 * The size of a value without its items.
 *
 * @param {unknown} value
 * @returns {number}
 */
function ownBytes(value) {
  if (typeof value === 'string') {
    const bytes = Buffer.byteLength(value)
    return bytes + (bytes < 32 ? 1 : taggedBytes(bytes))
  }
  if (typeof value === 'number') {
    if (!Number.isInteger(value)) return FLOAT_BYTES
    if (value >= -32 && value < 128) return 1
    // A negative number needs a bit for its sign.
    return taggedBytes(value < 0 ? -2 * value - 1 : value)
  }
  if (typeof value !== 'object' || value === null) return 1
  const count = Array.isArray(value) ? value.length : Object.keys(value).length
  return count < 16 ? 1 : Math.max(3, taggedBytes(count))
}

/**
 * The size of a tag that is followed by this unsigned integer.
 *
 * @param {number} number
 * @returns {number}
 */
function taggedBytes(number) {
  return 1 + ([1, 2, 4].find((bytes) => number < 256 ** bytes) ?? 8)
}

module.exports = { encodedBytes }
