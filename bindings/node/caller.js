'use strict'
// Turns the arguments of a node's `act`, `actAll` and `tellAll` into requests.

const { Call } = require('./actions')
const { OutgoingCall, describe } = require('./calls')
const { currentCall } = require('./context')
const { checkOptions, errorOf, milliseconds, refused, traced } = require('./errors')
const { checkCallText, optionsIn } = require('./pattern')
const { callJsonOf, patternJsonOf } = require('./values')

const ALL_OPTIONS = ['timeout', 'signal', 'idempotent', 'custom', 'prior', 'context', 'detached']
const ACT_OPTIONS = [...ALL_OPTIONS, 'shard', 'to']

class Caller {
  /** The latest agent's `service.timeout`, or that setting's default until one has answered. */
  defaultTimeout = 22_222
  #link
  #calls

  /**
   * @param {InstanceType<typeof import('./link').Link>} link
   * @param {InstanceType<typeof import('./calls').Calls>} calls
   */
  constructor(link, calls) {
    this.#link = link
    this.#calls = calls
  }

  /** @type {(name: string, message: unknown, data: unknown, options: any) => Promise<any>} */
  call(name, message, data, options) {
    checkOptions(options, name === 'act' ? ACT_OPTIONS : ALL_OPTIONS)
    const { timeout, signal, context, detached, custom, ...fields } = options
    if (['number', 'bigint'].includes(typeof fields.shard)) fields.shard = String(fields.shard)
    const isPrior = Boolean(fields.prior)
    // The call may be sent later or again, when the application has already changed its objects.
    const { inPattern, ...content } = contentOf(message, data, custom, { isPrior })
    const shortest = Math.min(
      milliseconds('timeout', timeout) ?? Infinity,
      milliseconds('timeout', inPattern.timeout) ?? Infinity,
    )
    const call = new OutgoingCall({
      timeout: shortest === Infinity ? this.defaultTimeout : shortest,
      signal,
      parent: context === undefined ? currentCall() : Call.unanswered(context),
      detached: Boolean(detached),
    })
    const fieldsFor = (/** @type {unknown} */ agent) => {
      const own = call.fieldsFor(agent)
      const isNested = own.for_call !== undefined
      if (isPrior && !isNested) {
        throw refused('invalid_message', 'prior works only in a handler that has not answered yet')
      }
      const inherits = !isNested && !content.custom
      const source = inherits ? contentOf(undefined, undefined, context?.custom) : content
      return { ...fields, ...own, ...content, custom: source.custom }
    }
    const isIdempotent = fields.idempotent === true || inPattern.idempotent === true
    const send = () => this.#link.request(name, fieldsFor, call.deadline, { isIdempotent })
    return traced(() => this.#calls.send(call, send))
  }
}

/**
 * The fields of a call that hold the application's data, and the options `inPattern`.
 * @param {unknown} message
 * @param {unknown} [data]
 * @param {unknown} [custom]
 * @param {{ isPrior: boolean }} [options]
 */
function contentOf(message, data, custom, options) {
  checkCallText(message)
  try {
    const json = patternJsonOf(message, options)
    return {
      message: json,
      inPattern: optionsIn(typeof message === 'string' ? message : (json?.text ?? '')),
      data: callJsonOf('the data', data),
      custom: callJsonOf('the custom option', custom),
    }
  } catch (error) {
    const { code, message } = describe(error)
    throw refused(code === 'message_too_large' ? code : 'invalid_message', message)
  }
}

/** @param {any} answer An item of the reply to `act_all`, whose error becomes a real one. */
function answerOf({ error, ...answer }) {
  return error ? { ...answer, error: errorOf(error) } : { result: null, ...answer }
}

module.exports = { Caller, answerOf, contentOf }
