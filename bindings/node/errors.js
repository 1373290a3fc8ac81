'use strict'

const { setImmediate: nextTurn } = require('node:timers/promises')

/** An error from the agent, a call, or the connection to the agent. */
class GrapevineError extends Error {
  constructor(code, message, options = {}) {
    super(String(message ?? code))
    this.code = String(code)
    this.details = options.details
    this.notRun = declaresNotRun(options)
  }
}
GrapevineError.prototype.name = 'GrapevineError'

/**
 * Creates an error that this package reports, as opposed to one that a handler creates. Its
 * `notRun` doesn't apply to a handler that passes it on, so it isn't enumerable and copies lack it.
 */
function reported(code, message, options) {
  const error = new GrapevineError(code, message, options)
  return Object.defineProperty(error, 'notRun', { enumerable: false })
}

/** Whether `notRun` was set on this object explicitly, rather than reported for a nested call. */
function declaresNotRun(object) {
  if (object.notRun !== true) return false
  const own = Object.getOwnPropertyDescriptor(object, 'notRun')
  return own ? own.enumerable || Boolean(own.get) : declaresNotRun(Object.getPrototypeOf(object))
}

/** Converts a reply's `error` field. */
function errorOf({ code, message, details, not_run }) {
  return reported(code, message, { details, notRun: not_run === true })
}

/** The error for a request that had no effect. */
function refused(code, message, details) {
  return reported(code, message, { details, notRun: true })
}

/** The error for a wait that was aborted. It has the name and code that Node.js uses. */
function aborted(signal, { notRun = true } = {}) {
  const error = reported('ABORT_ERR', 'the operation was aborted', { notRun })
  return Object.assign(error, { name: 'AbortError', cause: signal.reason })
}

/**
 * Runs `task`, and gives its error the stack of the current caller. The error's own stack would
 * only show the code that reads from the agent.
 */
async function traced(task) {
  const origin = new Error()
  try {
    return await task()
  } catch (error) {
    if (!(error instanceof GrapevineError)) throw error
    // A refusal may need no I/O, so a loop that retries would block the process for good.
    if (error.notRun) await nextTurn()
    const copy = copyOf(error)
    copy.stack = String(origin.stack).replace(/^.*/, () => `${copy.name}: ${copy.message}`)
    throw copy
  }
}

/** An equal error with the current stack. Many requests can fail with the same object. */
function copyOf(error) {
  return Object.assign(reported(error.code, error.message, { notRun: error.notRun }), error)
}

/** Returns `options`. Throws a TypeError unless it is an object that has only these names. */
function checkOptions(options, names) {
  if (typeof options === 'function') {
    throw new TypeError('this method takes no callback; use `await`, or `for await` for a stream')
  }
  if (options === null || typeof options !== 'object' || Array.isArray(options)) {
    throw new TypeError(`the options must be an object with any of: ${names.join(', ')}`)
  }
  const unknown = Object.keys(options).find((name) => !names.includes(name))
  if (unknown !== undefined)
    throw new TypeError(`unknown option ${unknown}; there are: ${names.join(', ')}`)
  if (options.signal !== undefined && typeof options.signal?.addEventListener !== 'function') {
    throw new TypeError('signal must be an AbortSignal')
  }
  return options
}

/** The signal in the options of a method that has no others. */
function signalOf(options) {
  return checkOptions(options, ['signal']).signal
}

/** Returns `text`. Throws a TypeError unless it is a string. */
function checkString(name, text) {
  if (typeof text !== 'string') throw new TypeError(`the ${name} must be a string`)
  return text
}

/** Rounds a time up to whole milliseconds. Throws a TypeError unless it is a time or undefined. */
function milliseconds(name, time) {
  if (time === undefined) return undefined
  const isEndless = name === 'timeout' && time === Infinity
  if (!(Number.isFinite(time) || isEndless) || time < 0)
    throw new TypeError(`${name} must be a number of milliseconds, 0 or more`)
  // JSON would write a much larger number with an exponent, which the agent refuses.
  return Math.min(Math.ceil(time), Number.MAX_SAFE_INTEGER)
}

/** A handler for rejections that ignores errors with this code. */
function unless(code) {
  return (error) => {
    if (error.code !== code) throw error
  }
}

module.exports = {
  GrapevineError,
  aborted,
  checkOptions,
  checkString,
  copyOf,
  declaresNotRun,
  errorOf,
  milliseconds,
  refused,
  reported,
  signalOf,
  traced,
  unless,
}
