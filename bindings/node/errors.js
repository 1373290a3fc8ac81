'use strict'

/** An error of the agent, of a call, or of the connection to the agent. */
class GrapevineError extends Error {
  constructor(code, message, { details, notRun = false } = {}) {
    super(String(message ?? code))
    this.code = String(code)
    this.details = details
    this.notRun = notRun
  }
}
GrapevineError.prototype.name = 'GrapevineError'

/** The error for a request that had no effect. */
function refused(code, message, details) {
  return new GrapevineError(code, message, { details, notRun: true })
}

/** Returns `options`. Throws a TypeError unless it is an object that has only these names. */
function checkOptions(options, names) {
  if (options === null || typeof options !== 'object' || Array.isArray(options)) {
    throw new TypeError(`the options must be an object with any of: ${names.join(', ')}`)
  }
  const unknown = Object.keys(options).find((name) => !names.includes(name))
  if (unknown !== undefined) throw new TypeError(`unknown option ${unknown}; there are: ${names.join(', ')}`)
  return options
}

/** Rounds a time up to whole milliseconds. Throws a TypeError unless it is a time or undefined. */
function milliseconds(name, time) {
  if (time === undefined) return undefined
  if (!Number.isFinite(time) || time < 0) throw new TypeError(`${name} must be a number of milliseconds, 0 or more`)
  return Math.ceil(time)
}

module.exports = { GrapevineError, checkOptions, milliseconds, refused }
