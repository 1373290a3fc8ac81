'use strict'
// Helpers for the scripts. All versions of Seneca run without a log, because the scripts use
// standard output.


const STARTING_MS = 60_000
const PACKAGES = { 0.9: 'seneca-0.9', 3: 'seneca-3', 4: 'seneca-4' }

// Creates an instance. `timeout` applies once Seneca is ready: on a busy machine, a short one would
// abort startup. `instance.timeout(ms)` changes it later.
exports.seneca = function seneca(version, { timeout, ...options } = {}) {
  if (!(version in PACKAGES)) throw new Error(`Seneca ${version} is not one of ${Object.keys(PACKAGES)}`)
  if (version === '0.9') require('./old-seneca')
  const setOldTimeout = version === '0.9' && makeTimeoutChangeable()
  const instance = require(PACKAGES[version])({ log: 'silent', timeout: STARTING_MS, ...options })
  instance.timeout = setOldTimeout || ((timeout) => instance.options({ timeout }))
  instance.ready(() => timeout && instance.timeout(timeout))
  return instance
}

// Seneca 0.9 reads its timeout only at its start. Replace the clock of `gate-executor` to change it
// later.
function makeTimeoutChangeable() {
  const path = require.resolve('gate-executor')
  const Executor = require(path)
  let ms = STARTING_MS
  const stubs = { setTimeout: (callback) => setTimeout(callback, ms), Date: {} }
  require.cache[path].exports = (options) => Executor({ ...options, stubs })
  return (timeout) => (ms = timeout)
}

exports.print = function print(line) {
  process.stdout.write(JSON.stringify(line) + '\n')
}

exports.onLines = function onLines(onLine, onEnd) {
  // `readline` would also end a line at U+2028, which JSON allows in strings.
  let rest = ''
  process.stdin.setEncoding('utf8').on('end', onEnd)
  process.stdin.on('data', (text) => {
    const lines = (rest + text).split('\n')
    rest = lines.pop()
    for (const line of lines) if (line.trim()) onLine(JSON.parse(line))
  })
}

exports.die = function die(error) {
  exports.print({ uncaught: error?.message ?? String(error) })
  reported = true
  process.exit(1)
}

// Seneca hides errors of callbacks, and 0.9 ends the process after some errors. Report both.
let reported = false
process.on('uncaughtException', exports.die)
process.on('unhandledRejection', exports.die)
process.on('exit', (status) => {
  if (status !== 0 && !reported) exports.print({ uncaught: 'Seneca has ended the process: see standard error' })
})
