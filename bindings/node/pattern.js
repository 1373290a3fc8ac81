'use strict'
// Reads the patterns of `serve`. A call names its pattern in the agent's spelling, so both
// spellings are reduced to the same form to find the handler.

const { attempt } = require('./calls')
const { refused } = require('./errors')
const { whyNotExact } = require('./values')

const QUOTED = String.raw`"(?:[^"\\]|\\.)*"|'[^'\\]*'`
const PLAIN = String.raw`[^\s,:"'{}[\]][^\s,:{}[\]]*`
const PAIR = new RegExp(
  String.raw`\s*(${QUOTED}|${PLAIN})\s*:\s*(${QUOTED}|${PLAIN})(?:\s*,\s*|\s+|$)`,
  'gy',
)
// What the agent reads as a number; see crates/service/src/pattern/words.rs.
const DECIMAL = /^[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?$/
const OTHER_RADIX = /^[+-]?0(x[\da-fA-F]+|o[0-7]+|b[01]+)$/
const INTEGER = /^(0|-?[1-9]\d*)$/

/** Returns a pattern as an object of strings, and an `id` that is the same for equal patterns. */
function parsePattern(pattern) {
  const pairs = typeof pattern === 'string' ? writtenPairsOf(pattern) : Object.entries(pattern)
  // Keys that end in `$` are options, which play no part in routing.
  const routed = pairs.filter(([key]) => !key.endsWith('$'))
  const fields = Object.fromEntries(routed.map(([key, value]) => [key, textOf(key, value)]))
  if (Object.keys(fields).length < routed.length) throw invalid('it has the same key twice')
  return { fields, id: idOfFields(fields) }
}

/** The `id` of a pattern in the agent's spelling. */
function idOf(text) {
  return idOfFields(Object.fromEntries(pairsOf(text).map(([key, word]) => [key, unquote(word)])))
}

function idOfFields(fields) {
  return JSON.stringify(Object.entries(fields).sort(([a], [b]) => (a < b ? -1 : 1)))
}

function textOf(key, value) {
  if (!['string', 'number', 'bigint', 'boolean'].includes(typeof value)) {
    throw invalid(`the value of \`${key}\` must be a string, a number or a boolean`)
  }
  const problem = whyNotExact(key, value)
  if (problem) throw invalid(problem)
  return String(value)
}

function writtenPairsOf(text) {
  const pairs = pairsOf(text)
  const isJson = attempt(() => JSON.parse(text)) !== undefined
  return pairs.map(([key, word]) => [key, key.endsWith('$') ? word : valueOf(key, word, isJson)])
}

/** Reads a value as `act` would. Only in strict JSON can `1.10` stand for 1.1. */
function valueOf(key, word, isJson) {
  if (word === 'null') return null
  if (INTEGER.test(word)) return BigInt(word)
  const digits = word.startsWith('_') ? word : word.replaceAll('_', '')
  if (!DECIMAL.test(digits) && !OTHER_RADIX.test(digits)) return unquote(word)
  const number = Number(word)
  if (Number.isFinite(number) && (isJson || String(number) === word)) return String(number)
  throw invalid(
    `the number in \`${key}\` would not stay as it is written; put it in quotes if it is text, ` +
      'and otherwise write its shortest form',
  )
}

function invalid(problem) {
  return refused('bad_request', `invalid pattern: ${problem}`)
}

/** The keys of a pattern's text, each with its value as it is written. */
function pairsOf(text) {
  const inner = text.trim().replace(/^\{(.*)\}$/s, '$1')
  const matches = [...inner.matchAll(PAIR)]
  if (matches.map(([match]) => match).join('') !== inner) {
    throw refused(
      'bad_request',
      `invalid pattern ${text}; write it like role:api,cmd:add, or as an object`,
    )
  }
  return matches.map(([, key, word]) => [unquote(key), word])
}

function unquote(text) {
  if (text.startsWith('"')) return JSON.parse(text)
  return text.startsWith("'") ? text.slice(1, -1) : text
}

module.exports = { idOf, parsePattern }
