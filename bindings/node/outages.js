'use strict'
// Keeps an eye on the agent of an attached node.
//
// An outage begins when the agent exits or stops answering, and ends when an agent that has joined
// its cluster answers. All requests count their wait from its beginning.

const { setTimeout: sleep } = require('node:timers/promises')
const { refused } = require('./errors')
const { startTimer } = require('./waiting')

// The pause between health checks, normally and during an outage.
const PROBE_MS = 750
const OUTAGE_PROBE_MS = 250
// An agent that accepts the connection gets at least this long to reply, whatever the timeout is.
const MIN_PATIENCE_MS = 1000
// How long a process that can start without its agent waits for the first reply, and for the join.
const START_MS = 500
// After this much silence, reads of shared keys use the copy.
const STALL_MS = 250

class Outages {
  /** The error for all requests, once the agent has been gone or silent for too long. */
  problem
  #options
  #agent
  #lastProblem
  #hasMetAgent = false
  #isReported = false
  #isClosed = false
  #outageSince
  // Since when there has been no connection, or no reply to a prompt request.
  #silentSince
  #unanswered = 0
  #isStalled = false
  // The reads that give up when the agent stalls.
  #reads = new Set()
  #timer

  /**
   * Calls `onDown(problem)` when requests have to stop waiting, `onOutage(text)` once for each
   * outage that outlasts `timeout`, and `onHealth(reply)` after each health check.
   */
  constructor(options) {
    this.#options = options
    const { timeout, isRequired } = options
    if (!isRequired) this.#outageSince = performance.now() - Math.max(timeout - START_MS, 0)
  }

  /** Begins a connection. */
  opened(agent) {
    this.#agent = agent
    const waited_ms = Math.ceil(performance.now() - (this.#outageSince ?? performance.now()))
    const fields = { waited_ms: Math.max(waited_ms, 0), first: !this.#hasMetAgent }
    agent.request('resume', fields).catch(() => {})
    this.#probe(agent).catch(() => {})
  }

  /** Notes that a connection has ended, or could not be made. */
  lost(problem) {
    this.#agent = undefined
    this.#lastProblem = problem
    this.#silentSince ??= performance.now()
    if (this.#hasMetAgent) this.#outageSince ??= this.#silentSince
    this.#check()
  }

  /** Notes that the agent has sent something. */
  heard() {
    this.problem = undefined
    this.#lastProblem = undefined
    this.#isStalled = false
    this.#silentSince = this.#unanswered > 0 ? performance.now() : undefined
    // The pending check may be for the end of the timeout, which is too late for the next stall.
    if (this.#silentSince !== undefined) this.#checkIn(STALL_MS)
  }

  /** Sends a read that a healthy agent answers right away. Rejects soon if it doesn't. */
  async read(name, fields, deadline) {
    if (!this.#agent || this.#isStalled) throw this.#error()
    return new Promise((resolve, reject) => {
      this.#reads.add(reject)
      this.#ask(this.#agent, name, fields, deadline)
        .then(resolve, reject)
        .finally(() => this.#reads.delete(reject))
    })
  }

  close() {
    this.#isClosed = true
    this.problem = undefined
    clearTimeout(this.#timer)
  }

  async #probe(agent) {
    while (!this.#isClosed) {
      const reply = await this.#ask(agent, 'health')
      const isJoining = reply.health === 'joining'
      this.#hasMetAgent = true
      this.#options.onHealth(reply)
      if (isJoining) {
        this.#outageSince ??= performance.now()
        if (performance.now() - this.#outageSince >= this.#options.timeout)
          this.#report("the Grapevine agent hasn't joined; `grapevine wait-joined` shows why")
      } else {
        this.#outageSince = undefined
        this.#isReported = false
      }
      await sleep(isJoining ? OUTAGE_PROBE_MS : PROBE_MS, undefined, { ref: false })
      if (agent.problem) return
    }
  }

  async #ask(agent, ...request) {
    this.#unanswered++
    if (this.#silentSince === undefined) {
      this.#silentSince = performance.now()
      this.#checkIn(STALL_MS)
    }
    try {
      return await agent.request(...request)
    } finally {
      if (--this.#unanswered === 0 && !agent.problem) this.#silentSince = undefined
    }
  }

  #checkIn(ms) {
    clearTimeout(this.#timer)
    // If this process was blocked, the reply may be waiting. Node.js runs timers before it reads.
    const check = () => setImmediate((now) => this.#check(now), performance.now())
    this.#timer = startTimer(ms, check).unref()
  }

  #check(now = performance.now()) {
    if (this.#silentSince === undefined || this.#isClosed) return
    const silence = now - this.#silentSince
    if (this.#agent && silence < STALL_MS) return this.#checkIn(STALL_MS - silence)
    this.#isStalled = true
    for (const reject of this.#reads) reject(this.#error())
    this.#reads.clear()
    if (silence < this.#patience) return this.#checkIn(this.#patience - silence)
    this.problem = this.#error()
    this.#options.onDown(this.problem)
    // If `attach` is still waiting, it rejects instead.
    if (this.#hasMetAgent || !this.#options.isRequired) this.#report(this.problem.message)
  }

  get #patience() {
    const { timeout, isRequired } = this.#options
    if (!isRequired && !this.#hasMetAgent) return this.#agent ? START_MS : 0
    return Math.max(timeout, this.#agent ? MIN_PATIENCE_MS : 0)
  }

  #error() {
    const { message = 'the Grapevine agent does not answer', details } = this.#lastProblem ?? {}
    return refused('no_agent', message, details)
  }

  #report(text) {
    if (!this.#isReported) this.#options.onOutage(text)
    this.#isReported = true
  }
}

module.exports = { Outages }
