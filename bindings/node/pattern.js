'use strict'
// Reads patterns as the agent does (crates/service/src/pattern), or refuses them. The table in
// tests/patterns.json holds both to the same results.

const { attempt } = require('./calls')
const { refused } = require('./errors')
const { whyNotExact } = require('./values')

const SPACE = String.raw`[ \t\r\n]`
const QUOTED = String.raw`"[^"\\]*(?:\\.[^"\\]*)*"|'[^'\\]*(?:\\.[^'\\]*)*'`
// Seneca would read `#`, `//` and `/*` as comments.
const PLAIN = String.raw`(?!["'\x60])(?:[^\p{Cc}\p{White_Space},:{}[\]#/]|/(?![/*]))+`
const WORD = `${QUOTED}|${PLAIN}`
const PAIR = new RegExp(
  `${SPACE}*(${WORD})${SPACE}*:${SPACE}*(${WORD}|(?=,|$))(?:${SPACE}*,${SPACE}*|${SPACE}+|$)`,
  'guy',
)
const TOKEN = new RegExp(`${WORD}|[^]`, 'gu')
const IN_BRACES = /^[ \t\r\n]*\{(.*)\}[ \t\r\n]*$/s
// Text without this has neither of the options that the client acts on, even in escaped form.
const OPTION = /(?:timeout|idempotent)\$|\\u00[2-7]/
// What the agent reads as a number, if its underscores are left out.
const DECIMAL = /^[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?$/
const OTHER_RADIX = /^[+-]?0(x[\da-fA-F]+|o[0-7]+|b[01]+)$/
const KEYWORDS = new Map(Object.entries({ '': null, null: null, true: true, false: false }))
const BLANK =
  'the text is blank; write a pattern like role:api,cmd:add, or {} to match every message'
const INTEGER = /^(0|-?[1-9]\d*)$/

/** Returns a pattern as an object of strings, and an `id` that is the same for equal patterns. */
function parsePattern(pattern) {
  const pairs = typeof pattern === 'string' ? writtenPairsOf(pattern) : Object.entries(pattern)
  // Keys that end in `$` are options, which play no part in routing.
  const routed = pairs.filter(([key]) => !key.endsWith('$'))
  const fields = Object.fromEntries(routed.map(([key, value]) => [key, textOf(key, value)]))
  return { fields, id: idOfFields(fields) }
}

/**
 * The `timeout` and `idempotent` options in the text of a call's pattern. The agent gets the text
 * too, and refuses an option of the wrong type.
 */
function optionsIn(text) {
  if (!OPTION.test(text)) return {}
  const options = () => pairsOf(text, withoutNesting).filter(([key]) => key.endsWith('$'))
  const { timeout$, idempotent$ } =
    attempt(() => JSON.parse(text)) ??
    Object.fromEntries(options().map(([key, word]) => [key, valueOf(key, word)]))
  const isTime = Number.isFinite(timeout$) && timeout$ >= 0
  return { timeout: isTime ? timeout$ : undefined, idempotent: idempotent$ === true }
}

/** Refuses blank text as a call's pattern, which the line protocol would read as `{}`. */
function checkCallText(message) {
  if (typeof message === 'string' && message.trim() === '')
    throw refused('invalid_message', `invalid pattern: ${BLANK}`)
}

/** The `id` of a pattern in the agent's spelling, which may differ from the application's. */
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
  if (text.trim() === '') throw invalid(BLANK)
  const isJson = attempt(() => JSON.parse(text)) !== undefined
  return pairsOf(text).map(([key, word]) => [key, valueOf(key, word, isJson)])
}

/** Reads a value. Only in strict JSON and in an option can `1.10` stand for 1.1. */
function valueOf(key, word, isJson) {
  if (KEYWORDS.has(word)) return KEYWORDS.get(word)
  if (INTEGER.test(word) && !key.endsWith('$')) return BigInt(word)
  const digits = /^[+-]?_/.test(word) ? word : word.replaceAll('_', '')
  if (!DECIMAL.test(digits) && !OTHER_RADIX.test(digits)) return unquote(word)
  const number = DECIMAL.test(word) ? Number(word) : NaN
  if (Number.isFinite(number) && key.endsWith('$')) return number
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
function pairsOf(text, simplify = (inner) => inner) {
  const inner = simplify(text.replace(IN_BRACES, '$1'))
  const matches = [...inner.matchAll(PAIR)]
  if (!/^[ \t\r\n]*$/.test(inner.slice(matches.map(([match]) => match).join('').length))) {
    throw invalid('write it like role:api,cmd:add with unusual text in quotes, or as an object')
  }
  const pairs = matches.map(([, key, word]) => [unquote(key), word])
  if (new Map(pairs).size < pairs.length) throw invalid('it has the same key twice')
  return pairs
}

/** Replaces each list and object with null. */
function withoutNesting(text) {
  let depth = 0
  return text.replace(TOKEN, (token) => {
    const wasOutside = depth === 0
    if (token === '{' || token === '[') depth++
    if (token === '}' || token === ']') depth--
    if (!wasOutside) return ''
    return depth > 0 ? 'null' : token
  })
}

/** Quoted text has JSON's escapes, and `\'`. */
function unquote(word) {
  if (!/^["']/.test(word)) return word
  const asJson = (part) => ({ '"': '\\"', "\\'": "'" })[part] ?? part
  const text = attempt(() => JSON.parse(`"${word.slice(1, -1).replace(/\\.|"/g, asJson)}"`))
  if (text?.isWellFormed()) return text
  throw invalid('quoted text has an invalid escape or a control character')
}

module.exports = { checkCallText, idOf, optionsIn, parsePattern }
