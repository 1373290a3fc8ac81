'use strict'
// Shared keys and topics. Both reach the agent through the functions in `#access` of their node.

const { checkOptions, checkString, milliseconds, signalOf, unless } = require('./errors')
const { MessageQueue, View } = require('./streams')
const { Json, jsonOf } = require('./values')

const WRITE_OPTIONS = ['wait', 'timeout', 'signal']

class SharedKeys {
  #node

  constructor(node) {
    this.#node = node
  }

  async set(key, value, options = {}) {
    const { ttl, wait } = checkOptions(options, ['ttl', ...WRITE_OPTIONS])
    const copy = new Json(jsonOf(key, value))
    const fields = { key, value: copy, ttl_ms: milliseconds('ttl', ttl), wait }
    await this.#node.write('shared_set', fields, options)
  }

  async delete(key, options = {}) {
    const { wait } = checkOptions(options, WRITE_OPTIONS)
    await this.#node.write('shared_delete', { key, wait }, options)
  }

  async get(key, options) {
    return (await this.entry(key, options))?.value
  }

  async entry(key, options = {}) {
    const reply = this.#node.read('shared_get', { key }, signalOf(options))
    return entryIn(reply).catch((error) => this.#node.copyAfter(error, key).get(key))
  }

  async list(prefix = '', options = {}) {
    return this.#node.read('shared_list', { prefix }, signalOf(options)).then(
      ({ entries }) => entries,
      (error) => this.#node.copyAfter(error, prefix).list(prefix),
    )
  }

  watch(prefix = '', options = {}) {
    return this.#node.stream(new View('shared_watch', prefix), signalOf(options))
  }
}

class Topic {
  #node

  constructor(node, name) {
    this.#node = node
    this.name = checkString('topic', name)
  }

  async publish(value, options = {}) {
    checkOptions(options, ['timeout', 'signal'])
    const copy = new Json(jsonOf(`a message to ${this.name}`, value))
    await this.#node.write('publish', { topic: this.name, value: copy }, options)
  }

  // A subscription has its own connection, so it would race with a `publish` that follows it if
  // the caller could not wait for the agent's confirmation.
  subscribe(options = {}) {
    const subscribed = this.#subscribe(options)
    // `for await` accepts the promise too, as it does a watch.
    subscribed[Symbol.asyncIterator] = async function* () {
      yield* await subscribed
    }
    return subscribed
  }

  async #subscribe(options) {
    return this.#node.subscribe(new MessageQueue(this.name), signalOf(options))
  }
}

/** The entry in the reply to a `get` or `shared_get` request, if there is one. */
function entryIn(request) {
  return request.then(({ id, ok, ...entry }) => entry, unless('not_found'))
}

module.exports = { SharedKeys, Topic, entryIn }
