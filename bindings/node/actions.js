'use strict'
// The patterns that a node serves, and their handlers.

const { DRAIN_MS, MAX_DETAILS_CHARS, describe } = require('./calls')
const { runFor } = require('./context')
const { refused } = require('./errors')
const { idOf } = require('./pattern')
const { callJsonOf, objectOf } = require('./values')
const { Deadline } = require('./waiting')

class Actions {
  #calls
  // Keyed by pattern ID. A withdrawn action stays until its last call has arrived.
  #actions = new Map()
  // Their IDs by the agent's spelling, so that a pattern isn't parsed for every call.
  #ids = new Map()

  constructor(calls) {
    this.#calls = calls
  }

  /** Offers the actions to a new agent. `warn(what, error)` gets the refusals. */
  async restore(agent, warn) {
    const served = [...this.#actions.values()].filter(({ isWithdrawn }) => !isWithdrawn)
    const serve = ({ fields, fallback }) =>
      agent.serve(fields, { fallback }).catch((error) => warn(JSON.stringify(fields), error))
    await Promise.all(served.map(serve))
  }

  add({ id, fields }, handler, { fallback }) {
    if (this.#actions.get(id)?.isWithdrawn === false) {
      throw refused('already_served', `this node already serves ${JSON.stringify(fields)}`)
    }
    this.#actions.set(id, { fields, handler, fallback, isWithdrawn: false })
  }

  /** Withdraws one pattern, and waits for its calls. */
  async withdraw({ id }, agent, deadline) {
    const action = this.#actions.get(id)
    if (!action) return
    deadline.throwIfAborted()
    action.isWithdrawn = true
    try {
      await agent?.withdraw({ pattern: action.fields, deadline })
    } catch (error) {
      // An abort only ends the caller's wait. The request may not even have been sent.
      if (this.#actions.get(id) === action) this.withdraw({ id }, agent, new Deadline(DRAIN_MS))
      throw error
    }
    if (this.#actions.get(id) === action) this.#actions.delete(id)
    this.#ids.clear()
  }

  /** Runs the handler for a `call` event, and answers. Never rejects. */
  async run(event, agent) {
    const incoming = this.#calls.receive(event, agent)
    if (!incoming) return
    try {
      const action = this.#actionFor(event.pattern)
      if (!action) {
        const message = `${event.pattern} was withdrawn`
        return incoming.answer({ error: { code: 'withdrawn', message, not_run: true } })
      }
      const call = new Call(event, incoming)
      incoming.answer(answerWith(await runFor(incoming, action.handler, event.message, call)))
    } catch (thrown) {
      const error = describe(thrown, detailsOf)
      // A handler that gives up on `call.signal` may be a moment ahead of the caller's own timer.
      if (incoming.isExpired) error.code = 'action_timeout'
      incoming.answer({ error: objectOf(error) })
    }
  }

  #actionFor(pattern) {
    const id = this.#ids.get(pattern) ?? idOf(pattern)
    if (this.#actions.has(id)) this.#ids.set(pattern, id)
    return this.#actions.get(id)
  }
}

/** The second argument of a handler. */
class Call {
  #incoming

  constructor({ pattern, custom, transaction, deadline_ms }, incoming) {
    this.pattern = pattern
    this.custom = custom
    this.transaction = transaction
    this.timeout = incoming.deadline.left
    this.deadline = deadline_ms
    this.#incoming = incoming
  }

  get signal() {
    return this.#incoming.signal
  }

  /** The `IncomingCall` behind the `context` option, unless it has been answered. */
  static unanswered(context) {
    if (!(context instanceof Call)) {
      throw new TypeError('context must be the second argument of a handler')
    }
    return context.#incoming.isAnswered ? undefined : context.#incoming
  }
}

function answerWith(result) {
  try {
    return { result: callJsonOf('the result', result) }
  } catch (error) {
    return { error: { code: 'result_not_objarr', message: describe(error).message } }
  }
}

/** An error has to reach the caller even if its details can't. */
function detailsOf(details) {
  try {
    const json = callJsonOf("an error's details", details)
    return json?.text.length <= MAX_DETAILS_CHARS ? json : undefined
  } catch (error) {
    process.emitWarning(describe(error).message)
    return undefined
  }
}

module.exports = { Actions, Call }
