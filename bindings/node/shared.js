'use strict'
// Shared keys and topics. Both reach the agent through the functions in `#access` of their node.

const {
  GrapevineError,
  checkOptions,
  checkString,
  copyOf,
  milliseconds,
  signalOf,
  unless,
} = require('./errors')
const { MessageQueue, View } = require('./streams')
const { Json, jsonOf } = require('./values')

const WRITE_OPTIONS = ['ifVersion', 'note', 'wait', 'timeout', 'signal']
// The errors of a write that was made, but not confirmed. The agent's messages say so.
const UNCONFIRMED = ['not_replicated', 'not_saved', 'overwritten']

class SharedKeys {
  #node

  constructor(node) {
    this.#node = node
  }

  async set(key, value, options = {}) {
    const { ttl, wait } = checkOptions(options, ['ttl', 'ifAbsent', ...WRITE_OPTIONS])
    const copy = new Json(jsonOf(key, value))
    const fields = { key, value: copy, ttl_ms: milliseconds('ttl', ttl), wait, ...termsOf(options) }
    const { version } = await this.#node.write('shared_set', fields, options)
    // A handler that returns this result would fail if it were a string.
    return { version }
  }

  async delete(key, options = {}) {
    const { wait } = checkOptions(options, WRITE_OPTIONS)
    await this.#node.write('shared_delete', { key, wait, ...termsOf(options) }, options)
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
    await this.#node.publish({ topic: this.name, value: copy }, options)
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

/** The fields for the condition and the note in the options of a write. */
function termsOf(options) {
  const { ifVersion, ifAbsent = false, note } = options
  if (typeof ifAbsent !== 'boolean') throw new TypeError('ifAbsent must be true or false')
  if (ifAbsent && ifVersion !== undefined) {
    throw new TypeError('use ifVersion or ifAbsent, not both')
  }
  // Unlike other options, an undefined version isn't ignored, because the write would be unguarded.
  if (!ifAbsent && 'ifVersion' in options && typeof ifVersion !== 'string') {
    throw new TypeError(
      "ifVersion must be a shared entry's version, which is a string; for a key that doesn't " +
        'exist, use ifAbsent',
    )
  }
  if (note !== undefined) checkString('note', note)
  return { if_version: ifVersion, if_absent: ifAbsent || undefined, note }
}

/** The error of a write, with a message that says whether the write was made. */
function withOutcome(error) {
  if (!(error instanceof GrapevineError)) return error
  const isExplained = UNCONFIRMED.includes(error.code) || error.message.startsWith('nothing was ')
  if (isExplained) return error
  const outcome = error.notRun
    ? 'nothing was written'
    : 'the write may have been made, so check before you retry'
  return Object.assign(copyOf(error), { message: `${outcome}: ${error.message}` })
}

module.exports = { SharedKeys, Topic, entryIn, withOutcome }
