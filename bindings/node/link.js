'use strict'
// A connection to an agent that is opened again when the agent restarts.

const { Agent } = require('./agent')
const { GrapevineError, refused } = require('./errors')
const { Waiters, countdown } = require('./waiting')

const RECONNECT_MS = 100

class Link {
  /** Resolves to the reason, once the link has ended for good. */
  ended
  #options
  // The latest connection, and the same once `setUp` has finished.
  #opened
  #agent
  #problem = refused('no_agent', 'the Grapevine agent does not answer')
  #isClosed = false
  #hasEnded = false
  #waiters = new Waiters()
  #pause = new Waiters()

  /**
   * `open()` resolves to a transport. `setUp(agent)` prepares each connection before requests use
   * it. `onEvent(event, agent)` receives events. `reconnects(problem)` decides about a new attempt.
   */
  constructor(options) {
    this.#options = options
    this.ended = this.#run()
  }

  /** The connection that requests use now, if there is one. */
  get agent() {
    return this.#agent?.problem ? undefined : this.#agent
  }

  /** Resolves to a connection other than `previous`. Waits for it up to `ms`. */
  async connected(ms, previous) {
    const timeLeft = countdown(ms)
    while (!this.agent || this.agent === previous) {
      if (this.#hasEnded || this.#isClosed || !(await this.#waiters.wait(timeLeft()))) {
        const { code, message, details } = this.#problem
        throw refused(code, message, details)
      }
    }
    return this.agent
  }

  /**
   * Sends a request, and sends it again to the next agent if that is safe. `fields` may be a
   * function of the connection. Waits for a connection up to `ms` in all.
   */
  async request(name, fields, ms, isIdempotent = true) {
    const timeLeft = countdown(ms)
    let agent = this.agent ?? (await this.connected(ms))
    let mayHaveRun = false
    for (;;) {
      try {
        return await agent.request(name, typeof fields === 'function' ? fields(agent) : fields)
      } catch (error) {
        const isLost = error === agent.problem
        const isCall = name === 'act' || name === 'tell_all'
        const isRefused = error.code === 'stopped' && (!isCall || error.notRun)
        mayHaveRun ||= isLost && isCall
        const lost = () => new GrapevineError('connection_lost', `the call may have run: ${error.message}`)
        if (isLost && !isIdempotent) throw lost()
        if (!isLost && !isRefused) throw error
        agent = await this.connected(timeLeft(), agent).catch((problem) => {
          throw mayHaveRun ? lost() : problem
        })
      }
    }
  }

  async close() {
    this.#isClosed = true
    this.#problem = refused('stopped', 'the node was closed')
    this.#agent = undefined
    this.#pause.wakeAll()
    await this.#opened?.close()
    await this.ended
  }

  async #run() {
    while (!this.#isClosed) {
      const problem = await this.#connect().catch((error) => error)
      if (this.#isClosed) break
      this.#problem = problem
      if (!this.#options.reconnects(problem)) break
      await this.#pause.wait(RECONNECT_MS)
    }
    this.#hasEnded = true
    this.#waiters.wakeAll()
    return this.#problem
  }

  /** Runs one connection until it ends. Resolves or rejects with the reason. */
  async #connect() {
    const { open, setUp, onEvent } = this.#options
    const agent = new Agent(await open(), (event) => onEvent(event, agent))
    this.#opened = agent
    try {
      if (this.#isClosed) return
      await Promise.race([setUp(agent), agent.ended])
      if (this.#isClosed) return
      this.#agent = agent
      this.#waiters.wakeAll()
      return await agent.ended
    } finally {
      if (!agent.problem) await agent.close()
    }
  }
}

module.exports = { Link }
