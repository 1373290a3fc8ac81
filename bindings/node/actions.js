'use strict'
// The patterns that a node serves, and their handlers.

const { DRAIN_MS, describe } = require('./calls')
const { runFor } = require('./context')
const { refused } = require('./errors')
const { mayMatch, parsePattern } = require('./pattern')
const { Deadline } = require('./waiting')

class Actions {
  #calls
  // By the id of the pattern. A withdrawn action stays until its last call has arrived.
  #actions = new Map()

  constructor(calls) {
    this.#calls = calls
  }

  /** The actions that are not withdrawn. */
  get served() {
    return [...this.#actions.values()].filter(({ isWithdrawn }) => !isWithdrawn)
  }

  add({ id, fields }, handler) {
    if (this.#actions.get(id)?.isWithdrawn === false) {
      throw refused('already_served', `this node already serves ${JSON.stringify(fields)}`)
    }
    this.#actions.set(id, { fields, handler, isWithdrawn: false, borrowers: 0 })
  }

  /** Withdraws one pattern, and waits for its calls. */
  async withdraw({ id }, agent, deadline) {
    const action = this.#actions.get(id)
    if (!action) return
    deadline.throwIfAborted()
    action.isWithdrawn = true
    await agent?.withdraw({ pattern: action.fields, deadline })
    if (this.#actions.get(id) === action) this.#actions.delete(id)
  }

  /**
   * Offers the actions for a message again while `send` runs. A node that is leaving has withdrawn
   * all patterns, but its last handlers may still depend on each other.
   */
  async offerDuring(send, { agent, message, data, linger }) {
    const needed = this.served.filter(({ fields }) => mayMatch(fields, message, data))
    if (!agent || needed.length === 0) return send()
    const release = this.#calls.hold()
    for (const action of needed) {
      // The agent handles requests in order, and the call reports any problem.
      if (action.borrowers++ === 0) agent.serve(action.fields).catch(() => {})
    }
    try {
      return await send()
    } finally {
      const deadline = new Deadline(DRAIN_MS)
      const withdrawals = []
      for (const action of needed) {
        if (--action.borrowers > 0) continue
        withdrawals.push(agent.withdraw({ pattern: action.fields, linger, deadline }))
      }
      Promise.all(withdrawals).then(release)
    }
  }

  /** Runs the handler for a `call` event, and answers. Never rejects. */
  async run(event, agent) {
    const incoming = this.#calls.receive(event, agent)
    if (!incoming) return
    try {
      const action = this.#actions.get(parsePattern(event.pattern).id)
      if (!action) {
        const message = `${event.pattern} was withdrawn`
        return incoming.answer({ error: { code: 'withdrawn', message, not_run: true } })
      }
      const call = new Call(event, incoming)
      incoming.answer({ result: await runFor(incoming, action.handler, event.message, call) })
    } catch (thrown) {
      const error = describe(thrown)
      // A handler that gives up on `call.signal` may be a moment ahead of the caller's own timer.
      if (incoming.isExpired) error.code = 'action_timeout'
      incoming.answer({ error })
    }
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

  /** The `IncomingCall` behind the option `context`, unless it has been answered. */
  static unanswered(context) {
    if (!(context instanceof Call)) {
      throw new TypeError('context must be the second argument of a handler')
    }
    return context.#incoming.isAnswered ? undefined : context.#incoming
  }
}

module.exports = { Actions, Call }
