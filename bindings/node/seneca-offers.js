'use strict'
// Tells a Seneca instance's agent about its actions: those that it offers, and those that other
// members' patterns may hide.

const { OBSERVED } = require('./seneca-directory')
const { clientBehind, isBuiltIn } = require('./seneca-internals')
const { Deadline } = require('./waiting')

/** @typedef {import('./seneca-router').Pattern} Pattern */
/** @typedef {import('./seneca-router').Routes} Routes */
/** @typedef {import('./seneca-router').Seneca} Seneca */
/** @typedef {import('./seneca-router').Member['agent']} Agent */

// The agent takes 16,384 patterns, and most of that room is for actions.
const MAX_PRIORS = 4096

class Offers {
  #seneca
  #routes
  #isObserver
  /** @type {Agent | undefined} */
  #agent
  #isConnected = false
  /**
   * The patterns that were sent to the current agent with `serve`, by name.
   * @type {Map<string, { fields: object, fallback: boolean }>}
   */
  #offered = new Map()
  /**
   * The patterns of the application's actions, and whether each says `fallback$`, by name.
   * @type {Map<string, { pattern: Pattern, isFallback: boolean }>}
   */
  #actions = new Map()
  /**
   * The names of the actions that the current agent hasn't been told about.
   * @type {Set<string>}
   */
  #unreported = new Set()
  /** @type {Map<string, Pattern>} */
  #priors = new Map()
  #parse

  /**
   * @param {Seneca} seneca
   * @param {import('./seneca-router').Internals} internals
   * @param {Routes} routes
   * @param {string} model
   */
  constructor(seneca, internals, routes, model) {
    this.#seneca = seneca
    this.#parse = (/** @type {string} */ text) => internals.parse(text)
    this.#routes = routes
    this.#isObserver = model === 'observe'
  }

  /**
   * Notes an action for the next `update`. A fallback remains one under a wrapper or a hook.
   * @param {Pattern} pattern
   * @param {import('./seneca-router').Action} action
   */
  addAction(pattern, action) {
    const { name, fields } = pattern
    if (clientBehind(action) || isSenecas(fields)) {
      this.#actions.delete(name)
      return
    }
    const isFallback = action.raw.fallback$ === true || this.#actions.get(name)?.isFallback === true
    this.#actions.set(name, { pattern, isFallback })
    this.#unreported.add(name)
    if (isFallback) this.#routes.localFallbacks.add(name)
  }

  /**
   * Has the agent record a pattern that a hook's prior leads to. The agent takes requests in order,
   * so the call needn't wait for the reply.
   * @param {Pattern} pattern
   */
  addPrior(pattern) {
    if (this.#priors.has(pattern.name) || this.#priors.size >= MAX_PRIORS) return
    this.#priors.set(pattern.name, pattern)
    this.#report('priors', [pattern])
  }

  /**
   * Begins with a new agent, which has its own `fallback` setting. Call `update` afterward.
   * @param {Agent} agent
   */
  async connect(agent) {
    this.#agent = agent
    this.#isConnected = false
    this.#offered.clear()
    this.#routes.localFallbacks.clear()
    for (const [name, { isFallback }] of this.#actions) {
      this.#unreported.add(name)
      if (isFallback) this.#routes.localFallbacks.add(name)
    }
    const priors = this.#report('priors', [...this.#priors.values()])
    await Promise.all([priors, this.#report('actions', this.#takeUnreported())])
    this.#isConnected = true
  }

  /** Brings the agent up to date, and resolves to whether that has offered anything. */
  async update() {
    const agent = this.#agent
    if (!agent || !this.#isConnected) return false
    const requests = this.#serve(agent)
    const actions = this.#takeUnreported()
    await Promise.all([...requests, actions.length > 0 && this.#report('actions', actions)])
    return requests.length > 0
  }

  /** @param {Agent} agent */
  #serve(agent) {
    for (const [name, { fields, fallback }] of this.#offered) {
      if (!this.#routes.isPinned(name)) {
        // A client has taken the action's place.
        this.#offered.delete(name)
        agent.withdraw({ pattern: fields, linger: undefined, deadline: new Deadline(0) })
      } else if (fallback !== this.#routes.offersFallback(name)) {
        this.#offered.delete(name)
      }
    }
    const requests = []
    for (const { name, fields } of this.#routes.toOffer(this.#offered)) {
      const fallback = this.#routes.offersFallback(name)
      this.#offered.set(name, { fields, fallback })
      if (this.#isObserver)
        requests.push(agent.request('set', { key: OBSERVED + name, value: true }))
      requests.push(agent.serve(fields, { fallback, deadline: undefined }))
    }
    return requests
  }

  /** This includes the offered actions, because only the agent knows its `fallback` setting. */
  #takeUnreported() {
    const actions = [...this.#unreported].flatMap((name) => this.#actions.get(name) ?? [])
    this.#unreported.clear()
    return actions.filter(({ isFallback }) => !isFallback).map(({ pattern }) => pattern)
  }

  /**
   * Never rejects.
   * @param {'actions' | 'priors'} kind
   * @param {Pattern[]} patterns
   * @returns {Promise<void>}
   */
  async #report(kind, patterns) {
    const agent = this.#agent
    if (!agent) return
    try {
      const { fallbacks } = await agent.request('private', { [kind]: patterns })
      for (const text of fallbacks) this.#routes.localFallbacks.add(this.#parse(text).name)
    } catch (/** @type {any} */ error) {
      if (agent.problem || error.code === 'stopped') return
      if (error.code === 'bad_request' && patterns.length > 1) {
        // One pattern that is too long for the agent must not cost the others their protection.
        await Promise.all(patterns.map((pattern) => this.#report(kind, [pattern])))
      } else {
        this.#seneca.log.warn(`a local action may stand in for an absent one: ${error.message}`)
      }
    }
  }
}

/**
 * Whether a pattern belongs to Seneca itself, so that no application's call is meant for it.
 * @param {any} fields
 */
function isSenecas(fields) {
  return isBuiltIn(fields) || ['transport', 'options'].includes(fields.role)
}

module.exports = { Offers }
