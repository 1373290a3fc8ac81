'use strict'
// Emits the agent's events on a node, and subscribes to them only while it has listeners.

const { runFor } = require('./context')

/** @typedef {import('grapevine-cluster').Stream<{ event: string }>} Stream */

// The events that don't come from the agent, and so need no subscription.
const LOCAL_EVENTS = new Set(['close', 'error', 'newListener', 'removeListener'])
const AGENT_EVENTS = [
  ...['new_peer', 'peer_alive', 'peer_failed', 'peer_left', 'peer_forgotten'],
  ...['update', 'delete', 'expire', 'service_offered', 'service_changed', 'service_withdrawn'],
  ...['isolated', 'reconnected', 'paused', 'address_conflict', 'name_conflict', 'wrong_cluster'],
  ...['ready', 'reported_failed', 'missed', 'stopped'],
]

class Events {
  #emitter
  #subscribe
  #isReported
  /**
   * The stream that feeds the listeners, while there are any.
   * @type {Stream | undefined}
   */
  #stream
  /**
   * The `ready` event, once that stream has delivered it.
   * @type {object | undefined}
   */
  #ready

  /**
   * `subscribe` returns nothing once the node has stopped. If a subscription fails, `isReported`
   * decides whether that becomes an `error` event.
   * @param {import('node:events').EventEmitter} emitter
   * @param {{ subscribe: () => Stream | undefined, isReported: (error: any) => boolean }} options
   */
  constructor(emitter, { subscribe, isReported }) {
    this.#emitter = emitter
    this.#subscribe = subscribe
    this.#isReported = isReported
  }

  /**
   * Tells a listener that was added too late.
   * @param {(event: object) => void} listener
   */
  repeatReady(listener) {
    const event = this.#ready
    const isListening = () => this.#emitter.rawListeners('ready').includes(listener)
    if (event) process.nextTick(() => isListening() && listener.call(this.#emitter, event))
  }

  updateSubscription() {
    if (!this.#emitter.eventNames().some(isAgentEvent)) {
      this.#stream?.return()
      this.#stream = undefined
      this.#ready = undefined
    } else if (!this.#stream) {
      const stream = this.#subscribe()
      this.#stream = stream
      if (stream) runFor(undefined, () => this.#emitAll(stream))
    }
  }

  /** @type {(name: string, argument: unknown) => void} */
  emit(name, argument) {
    try {
      this.#emitter.emit(name, argument)
    } catch (error) {
      // As with any emitter, this is an uncaught exception. Later events are still delivered.
      process.nextTick(() => {
        throw error
      })
    }
  }

  /** @param {Stream} stream */
  async #emitAll(stream) {
    try {
      for await (const event of stream) {
        if (event.event === 'ready') this.#ready = event
        this.emit(event.event, event)
      }
    } catch (error) {
      // The next listener subscribes again.
      if (this.#stream === stream) this.#stream = undefined
      if (this.#isReported(error)) this.emit('error', error)
    }
  }
}

/** @param {unknown} name */
function checkEventName(name) {
  if (isAgentEvent(name) && !AGENT_EVENTS.includes(name)) {
    throw new TypeError(`there is no event ${name}; use close, ${AGENT_EVENTS.join(', ')}`)
  }
}

/**
 * @param {unknown} name
 * @returns {name is string}
 */
function isAgentEvent(name) {
  return typeof name === 'string' && !LOCAL_EVENTS.has(name)
}

module.exports = { Events, checkEventName }
