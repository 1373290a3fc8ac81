'use strict'
// Sends a node's shared writes and messages in order, and at most once.

const { milliseconds, refused, traced } = require('./errors')
const { withOutcome } = require('./shared')
const { Deadline, Slots, Tasks, WAIT_MS, refuseAsStopped, waitDeadline } = require('./waiting')

/** @typedef {{ timeout: number | undefined, signal: AbortSignal | undefined }} Options */

// The agent stops reading from a connection with 256 waiting messages, which would hold up other
// requests. So messages beyond this number wait here, where their timeouts keep running.
const MAX_PUBLISHING = 128

class Writes {
  #link
  // The shared writes and messages that the link has accepted.
  #accepted = new Tasks()
  #publishing = new Slots(MAX_PUBLISHING)
  #isStopped = false

  /** @param {InstanceType<typeof import('./link').Link>} link */
  constructor(link) {
    this.#link = link
  }

  /** @type {(name: string, fields: object, options: Options) => Promise<any>} */
  writeShared(name, fields, options) {
    const deadline = writeDeadline(options)
    const explain = (/** @type {unknown} */ error) => Promise.reject(withOutcome(error))
    return traced(() => this.send(name, fields, deadline).catch(explain))
  }

  /** @type {(fields: object, options: Options) => Promise<any>} */
  publish(fields, options) {
    const deadline = waitDeadline(options)
    const fieldsFor = () => ({ ...fields, timeout_ms: deadline.left })
    const send = () => this.send('publish', fieldsFor, deadline)
    return traced(() => this.#publishInTurn(deadline, send))
  }

  /**
   * Never repeats a request that may have taken effect, and doesn't retry after `overloaded`. The
   * former could overwrite a later write, and the latter would change the order.
   * @type {(name: string, fields: object, deadline: Deadline) => Promise<any>}
   */
  async send(name, fields, deadline) {
    if (this.#isStopped) return refuseAsStopped()
    this.#accepted.begin()
    try {
      return await this.#link.request(name, fields, deadline, { isIdempotent: false })
    } finally {
      this.#accepted.end()
    }
  }

  /** Refuses further writes, including the messages that are still waiting for their turn. */
  stop() {
    this.#isStopped = true
  }

  /**
   * Resolves once the accepted writes are answered, or at the deadline.
   * @param {Deadline} deadline
   */
  finished(deadline) {
    return this.#accepted.finished(deadline)
  }

  /** @type {(deadline: Deadline, send: () => Promise<any>) => Promise<any>} */
  async #publishInTurn(deadline, send) {
    const text = 'earlier messages are still waiting; publish more slowly, or use a longer timeout'
    if (!this.#publishing.tryTake()) {
      await this.#publishing.wait(deadline, () => refused('overloaded', text))
    }
    try {
      return await send()
    } finally {
      this.#publishing.release()
    }
  }
}

/**
 * The deadline in the options of a shared write or a retirement.
 * @param {Options} options
 */
function writeDeadline({ timeout, signal }) {
  return new Deadline(milliseconds('timeout', timeout) ?? WAIT_MS, signal)
}

module.exports = { Writes, writeDeadline }
