'use strict'
// Reads the patterns of `serve`. A call names its pattern in the agent's spelling, so both
// spellings are reduced to the same form to find the handler.

const { refused } = require('./errors')

const QUOTED = String.raw`"(?:[^"\\]|\\.)*"|'[^'\\]*'`
const PLAIN = String.raw`[^\s,:"'{}[\]][^\s,:{}[\]]*`
const PAIR = new RegExp(
  String.raw`\s*(${QUOTED}|${PLAIN})\s*:\s*(${QUOTED}|${PLAIN})(?:\s*,\s*|\s+|$)`,
  'gy',
)
const NUMBER = /^-?(0|[1-9]\d*)\.\d+$/

/** Returns a pattern as an object of strings, and an `id` that is the same for equal patterns. */
function parsePattern(pattern) {
  const pairs = typeof pattern === 'string' ? pairsOf(pattern) : Object.entries(pattern)
  if (!pairs.every(([, value]) => ['string', 'number', 'boolean'].includes(typeof value))) {
    throw refused('bad_request', 'the values of a pattern must be strings, numbers or booleans')
  }
  const fields = Object.fromEntries(pairs.map(([key, value]) => [key, String(value)]))
  return { fields, id: JSON.stringify(Object.entries(fields).sort(([a], [b]) => (a < b ? -1 : 1))) }
}

function pairsOf(text) {
  const inner = text.trim().replace(/^\{(.*)\}$/s, '$1')
  const matches = [...inner.matchAll(PAIR)]
  if (matches.map(([match]) => match).join('') !== inner) {
    throw refused(
      'bad_request',
      `invalid pattern ${text}; write it like role:api,cmd:add, or as an object`,
    )
  }
  return matches.map(([, key, value]) => [
    unquote(key),
    NUMBER.test(value) ? Number(value) : unquote(value),
  ])
}

function unquote(text) {
  if (text.startsWith('"')) return JSON.parse(text)
  return text.startsWith("'") ? text.slice(1, -1) : text
}

module.exports = { parsePattern }
