'use strict'
// Follows the patterns of a Seneca instance's cluster, and holds messages until they are known.

const { setTimeout: sleep } = require('node:timers/promises')
const { refused } = require('./errors')
const { Deadline, Waiters, notSent } = require('./waiting')

/** @typedef {import('./seneca-router').Internals} Internals */
/** @typedef {import('./seneca-router').Routes} Routes */
/** @typedef {import('./seneca-router').Member} Member */
/** @typedef {import('./seneca-router').Seneca} Seneca */
/** @typedef {import('./seneca-router').Fields} Fields */

const OBSERVED = 'seneca/observe/'
// How often to ask a joining agent whether its join is overdue.
const JOIN_CHECK_MS = 250
const NOT_JOINED =
  "this member hasn't joined its cluster, so messages and priors go to the actions that it knows, " +
  "and may miss other members' actions; check `seeds` and the network"

class Directory {
  #seneca
  #internals
  #routes
  #member
  // Whether the cluster's patterns have arrived, or are no longer waited for. Until then, every
  // message is held, because another member may have a more specific action.
  #knowsCluster = false
  /** @type {NodeJS.Timeout | undefined} */
  #silenceTimer
  // During the `wait` period, messages without any action are held too.
  #isInWaitPeriod = true
  /** @type {NodeJS.Timeout | undefined} */
  #waitTimer
  // The patterns that the cluster offers, by the agent's spelling.
  #parsed = new Map()
  #observed = new Set()
  #held = new Waiters()
  #heldCount = 0
  // The latest read of the cluster's patterns, and the same for as long as it hasn't started.
  #lastRead = Promise.resolve()
  /** @type {Promise<void> | undefined} */
  #nextRead
  #startedAt = Date.now()

  /**
   * @param {Seneca} seneca
   * @param {Internals} internals
   * @param {Routes} routes
   * @param {Member} member
   */
  constructor(seneca, internals, routes, member) {
    this.#seneca = seneca
    this.#internals = internals
    this.#routes = routes
    this.#member = member
  }

  get hasHeldMessages() {
    return this.#heldCount > 0
  }

  /** Whether messages have to wait, because this member hasn't joined yet. */
  get awaitsCluster() {
    return !this.#knowsCluster && !this.#member.problem && !this.#member.isClosed
  }

  /** Whether messages without an action have to wait for one. */
  get awaitsOffers() {
    return this.#isInWaitPeriod && !this.#member.problem && !this.#member.isClosed
  }

  /** Whether the join and the `wait` period are both over. */
  get isSettled() {
    return this.#knowsCluster && !this.#isInWaitPeriod
  }

  /** @param {{ name: string }} pattern */
  isObserved({ name }) {
    return this.#observed.has(name)
  }

  /** Has the held messages check whether they still need to wait. */
  wake() {
    this.#held.wakeAll()
  }

  /**
   * Stops waiting for the cluster if a new agent is silent for this long.
   * @param {number} ms
   */
  expectAnswerWithin(ms) {
    this.#silenceTimer = setTimeout(() => this.#doWithoutCluster(), ms).unref()
  }

  beginWait() {
    this.#isInWaitPeriod = true
    this.#routes.changeAgent()
  }

  /** @param {number} ms */
  endWaitIn(ms) {
    this.#waitTimer = setTimeout(() => this.#endWait(), ms).unref()
  }

  stopTimers() {
    clearTimeout(this.#waitTimer)
    clearTimeout(this.#silenceTimer)
  }

  /**
   * Reads a pattern in the agent's spelling.
   * @param {string} text
   */
  parse(text) {
    return this.#parsed.get(text) ?? this.#internals.parse(text)
  }

  /** Reads the actions of other members. Resolves once a read that starts after now has ended. */
  refresh() {
    this.#nextRead ??= this.#lastRead.then(() => {
      this.#nextRead = undefined
      return this.#read()
    })
    this.#lastRead = this.#nextRead
    return this.#nextRead
  }

  /**
   * Holds a message until it no longer has to wait. One that `hasFallback` may go ahead earlier.
   * @param {() => boolean} mustWait
   * @param {Fields} meta
   * @param {{ hasFallback: boolean, isNested: boolean }} options
   */
  async holdWhile(mustWait, meta, { hasFallback, isNested }) {
    if (this.#member.calls.isDraining && !isNested && !this.awaitsCluster)
      throw refused('stopped', 'this member was closed')
    // A timeout during a plugin's `init` would end the process.
    const mayGoAhead = () => hasFallback && (meta.fatal || !this.awaitsCluster)
    const halfTime = new Deadline(this.#startedAt + meta.timeout / 2 - Date.now())
    const deadline = new Deadline(timeLeft(meta))
    const release = this.#member.calls.hold()
    this.#heldCount++
    try {
      while (mustWait()) {
        if (await this.#held.wait(mayGoAhead() ? halfTime : deadline)) continue
        if (!mayGoAhead()) throw notSent()
        if (this.awaitsCluster) this.#seneca.log.warn(NOT_JOINED)
        return
      }
    } finally {
      // By then, the message is on its way.
      setImmediate(() => {
        this.#heldCount--
        release()
      })
    }
  }

  /** @param {Member['agent']} agent */
  async pollJoin(agent) {
    while (!this.#knowsCluster && !agent.problem) {
      await sleep(JOIN_CHECK_MS, undefined, { ref: false })
      await this.refresh()
    }
  }

  async #read() {
    const { agent, isClosed } = this.#member
    if (isClosed) return
    try {
      // `start` must not wait for the seeds, and events report the actions that arrive later.
      const listed = await agent.request('services', { partial: true })
      const { services, local = [], absent = [], retired = [], joining = false } = listed
      const { found } = await agent.request('find', { prefix: OBSERVED, partial: true })
      // A stopping agent no longer lists all actions, but their calls can wait for the next one.
      const { health, overdue } = await agent.request('health')
      if (health === 'leaving' || health === 'stopped') return
      const offered = services.flatMap((/** @type {Fields} */ service) => service.patterns)
      const fallbacks = services.flatMap((/** @type {Fields} */ service) => service.fallbacks ?? [])
      fallbacks.push(...(listed.local_fallbacks ?? []))
      this.#parseAll([...offered, ...local, ...absent, ...retired])
      const patternsOf = (/** @type {string[]} */ texts) =>
        texts.flatMap((text) => this.#parsed.get(text) ?? [])
      // Other processes that share a restarted agent may not have offered their actions yet.
      const isComplete = !joining && !this.#isInWaitPeriod
      const lists = {
        offered: patternsOf(offered),
        unexposed: patternsOf(local),
        absent: patternsOf(absent),
        fallbacks: patternsOf(fallbacks),
        retired: patternsOf(retired),
      }
      this.#routes.setOffered(lists, { isComplete })
      // The other observers still get the messages of one that is away.
      const away = new Set(lists.absent.map(({ name }) => name))
      if (isComplete) this.#observed = this.#observed.intersection(away)
      for (const { key } of found) this.#observed.add(key.slice(OBSERVED.length))
      if (!joining) this.#knowsCluster = true
      else if (overdue) this.#doWithoutCluster()
      else this.#silenceTimer?.refresh()
      this.#held.wakeAll()
    } catch (/** @type {any} */ error) {
      // The member reads them again after an agent restart.
      if (this.#member.hasAgent && !this.#member.isClosed && error.code !== 'stopped')
        this.#seneca.log.warn(`cannot read remote actions: ${error.message}`)
    }
  }

  /** @param {string[]} texts */
  #parseAll(texts) {
    const before = this.#parsed
    this.#parsed = new Map()
    for (const text of new Set(texts)) {
      try {
        this.#parsed.set(text, before.get(text) ?? this.#internals.parse(text))
      } catch (/** @type {any} */ error) {
        this.#seneca.log.warn(`ignoring the pattern ${text} of another member: ${error.message}`)
      }
    }
  }

  #doWithoutCluster() {
    if (this.#knowsCluster) return
    this.#seneca.log.warn(NOT_JOINED)
    this.#knowsCluster = true
    this.#held.wakeAll()
  }

  #endWait() {
    this.#isInWaitPeriod = false
    this.#held.wakeAll()
    this.refresh()
  }
}

/**
 * The remaining time of a call, in milliseconds.
 * @param {Fields} meta
 */
function timeLeft({ start, timeout }) {
  return start + timeout - Date.now()
}

module.exports = { Directory, OBSERVED, timeLeft }
