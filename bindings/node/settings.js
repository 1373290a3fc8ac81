'use strict'
// Turns settings into options of `grapevine agent`, which checks their names and values.

const { milliseconds, refused } = require('./errors')

const DURATIONS = new Set([
  'interval',
  'batch_period',
  'grace',
  'service.timeout',
  'service.line_time',
  'service.connect_timeout',
  'leave_time',
])
const BOOLEANS = new Set(['service.prefer_zone'])
const LISTS = new Set(['seed', 'set', 'pin', 'client'])
// Options of the program that are no settings.
const FLAGS = new Set(['help', 'version', 'json', 'stdio'])

function argumentsOf(settings) {
  const given = Object.entries(settings).filter(([, value]) => value !== undefined)
  // The default of the program is a fixed port.
  if (settings.bind === undefined && settings.listen === undefined) given.push(['bind', '127.0.0.1:0'])
  return given.flatMap(([name, value]) => {
    if (FLAGS.has(name) || !/^[a-z]+([._][a-z]+)*$/.test(name)) throw refused('config', `unknown setting ${name}`)
    return textsOf(name, value).map((text) => `--${name.replace(/[._]/g, '-')}=${text}`)
  })
}

function textsOf(name, value) {
  if (LISTS.has(name) && Array.isArray(value)) return value.flatMap((item) => textsOf(name, item))
  if (typeof value === 'string') return [value]
  if (typeof value === 'boolean' && BOOLEANS.has(name)) return [String(value)]
  if (typeof value === 'number') return [DURATIONS.has(name) ? `${milliseconds(name, value)}ms` : String(value)]
  if (name !== 'set' || value === null || typeof value !== 'object') {
    throw refused('config', `${name} is no setting that takes ${JSON.stringify(value)}`)
  }
  return Object.entries(value).map(([key, item]) => {
    const json = JSON.stringify(item)
    if (json === undefined) throw refused('config', `set: the value of ${key} cannot be written as JSON`)
    if (key.includes('=')) throw refused('config', `set: the key ${key} contains "="; set it after the start`)
    return `${key}:=${json}`
  })
}

/** The environment of an own agent. Settings in it are meant for the agent of the host. */
function environment() {
  const kept = Object.entries(process.env).filter(([name]) => !name.startsWith('GRAPEVINE_'))
  return { RUST_LOG: 'warn', ...Object.fromEntries(kept) }
}

module.exports = { argumentsOf, environment }
