'use strict'
// The environment variables that a node inside an application must not ignore. These are the rules
// of crates/embed/src/unread_variables.rs, and tests/front_ends.json keeps the two in step.

const { refused } = require('./errors')

/**
 * @typedef {Record<string, unknown>} Settings
 * @typedef {object} Rule
 * @property {string} setting
 * @property {(settings: Settings) => boolean} isMissing Whether the node would go without it.
 * @property {string} otherwise What the node does without the setting.
 * @property {boolean} acceptsNone
 */

/** @type {Rule[]} */
const RULES = [
  {
    setting: 'key_file',
    isMissing: (it) => !isGiven(it.key_file),
    otherwise: 'run without encryption',
    acceptsNone: false,
  },
  {
    setting: 'seed',
    isMissing: (it) => !isGiven(it.seed) && !isGiven(it.seed_command),
    otherwise: 'start a new cluster',
    acceptsNone: true,
  },
  {
    setting: 'data_dir',
    isMissing: (it) => !isGiven(it.data_dir),
    otherwise: 'save nothing',
    acceptsNone: true,
  },
  {
    setting: 'pin',
    // A configuration file may make the node listen.
    isMissing: (it) => [it.listen, it.listen_plain, it.config].some(isGiven) && !isGiven(it.pin),
    otherwise: 'allow every action',
    acceptsNone: false,
  },
]
const PREFIX = 'GRAPEVINE_'
// Other settings, our tests' variables, and what Kubernetes sets for a service `grapevine-…`.
const OTHER_USE = /^(DEFAULT_KEY_FILE|LIMITS_KEYS)$|^TEST_|SERVICE_HOST$|(^|_)PORT(_|$)/
// These are one typo away from PIN, but are common names in their own right.
const UNRELATED = ['BIN', 'PID']
const SUGGESTS_ENCRYPTION = /KEY|CRYPT|SECRET|SECUR|PSK|TLS|SSL|PASS/

/**
 * Throws if a variable asks for a setting that the node lacks.
 * @param {Settings} settings
 * @param {Record<string, string>} [options] What the caller calls a setting, if that differs.
 */
function checkVariables(settings, options = {}) {
  for (const [variable, value] of Object.entries(process.env)) {
    // A file with CRLF leaves a line end after `NAME=`.
    const rule = /[^\r\n]/.test(value ?? '') ? ruleFor(variable) : undefined
    if (!rule?.isMissing(settings)) continue
    const option = options[rule.setting] ?? rule.setting
    const orNone = rule.acceptsNone ? ` or pass \`${option}: []\`` : ''
    const advice = `pass \`${option}\`, or to ${rule.otherwise}, unset the variable${orNone}`
    throw refused('config', `${variable} is set, but this node doesn't read it; ${advice}`)
  }
}

/**
 * Whether the application goes without a setting on purpose.
 * @param {string} name
 * @param {unknown} value
 */
function isDeclined(name, value) {
  const isNone = Array.isArray(value) && value.length === 0
  return isNone && RULES.some((rule) => rule.setting === name && rule.acceptsNone)
}

/**
 * The agent ignores or refuses a blank value.
 * @param {unknown} value
 */
function isGiven(value) {
  return typeof value === 'string' ? value.trim() !== '' : value !== undefined
}

/**
 * Finds the setting that a variable names, or that the agent would take it to be a misspelling of.
 * @param {string} variable
 */
function ruleFor(variable) {
  const name = variable.slice(PREFIX.length).toUpperCase()
  if (!variable.startsWith(PREFIX) || OTHER_USE.test(name) || UNRELATED.includes(name))
    return undefined
  const meant = SUGGESTS_ENCRYPTION.test(name) ? 'KEY_FILE' : name
  return RULES.find((rule) => resembles(meant, rule.setting.toUpperCase()))
}

/**
 * Whether `name` is `known`, perhaps with a typo, without its first words, or with `_FILE` added.
 * @param {string} name
 * @param {string} known
 */
function resembles(name, known) {
  const typos = known.length < 8 ? 1 : 2
  return isWithin(typos, name, known) || known.endsWith(`_${name}`) || name === `${known}_FILE`
}

/**
 * Whether this many insertions, deletions, replacements or swaps turn one text into the other.
 * @param {number} typos
 * @param {string} a
 * @param {string} b
 * @returns {boolean}
 */
function isWithin(typos, a, b) {
  if (a === b) return true
  if (a[0] === b[0]) return isWithin(typos, a.slice(1), b.slice(1))
  if (typos === 0) return false
  const isSwapped = a[0] === b[1] && a[1] === b[0]
  return (
    isWithin(typos - 1, a.slice(1), b) ||
    isWithin(typos - 1, a, b.slice(1)) ||
    isWithin(typos - 1, a.slice(1), b.slice(1)) ||
    (isSwapped && isWithin(typos - 1, a.slice(2), b.slice(2)))
  )
}

module.exports = { checkVariables, isDeclined }
