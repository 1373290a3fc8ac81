'use strict'
// Offers a Seneca instance's actions to the cluster, and adds remote actions to its router.

const { setImmediate: nextTurn } = require('node:timers/promises')
const { connectAgent, spawnAgent } = require('./agent')
const { Calls, OutgoingCall, TOO_LATE, attempt, describe } = require('./calls')
const { currentCall, runFor } = require('./context')
const { checkOptions, refused } = require('./errors')
const { Link } = require('./link')
const { findProgram, givenControl, runningControl } = require('./locate')
const { checkSecurityOption, checkNoMore } = require('./settings')
const { ASYNC_DISPOSE } = require('./streams')
const { Deadline, MAX_WAITING } = require('./waiting')

const OPTIONS = setOf(`
  args cluster control host key_file model pin pins port program seeds type wait`)
// The original package passed these on to Seneca's transport, which the agent replaces.
const IGNORED_OPTIONS = ['id', 'name', 'path', 'timeout']
// An agent option that may be meant to turn encryption on, even if it is misspelled.
const KEY_ARGUMENT = /(?<!\S)--(?!limits)[\w-]*(key|crypt|config)[\w-]*/i
const WAIT_MS = 5000
// How long calls wait for a shared agent that has stopped gracefully.
const RESTART_MS = 10_000
// How long `seneca.close()` may wait for Seneca to become idle before new calls are refused.
const IDLE_MS = 500
const MIN_BACK_OFF_MS = 1000
const MAX_BACK_OFF_MS = 30_000
const OBSERVED = 'seneca/observe/'
// The agent's own patterns. They change if another process uses the same agent.
const OFFERED = 'grapevine/service'
// Events after which other members may offer other actions.
const CHANGES = setOf(`
  service_offered service_changed service_withdrawn missed update delete peer_failed peer_left`)
// Cluster errors keep their codes. Seneca wraps any other error as act_execute, as it does for a
// local action.
const CODES = setOf(`
  act_not_found action_timeout agent_ended bad_request connection_lost incomplete invalid_message
  message_too_large no_agent not_joined overloaded result_not_objarr stopped unreachable withdrawn`)
// Seneca's own texts for these errors quote the message or the result.
const QUOTING_CODES = setOf(`
  act_default_bad act_invalid_msg act_loop act_not_found action_timeout maxparents
  result_not_objarr`)
// Fields that Seneca adds to an error. They describe this process, and some do not fit into JSON.
const ADDED_TO_ERRORS = setOf(`
  callpoint code details eraro message meta$ msg orig package seneca stack`)

class Member {
  /** The gossip address, which peers can use as a seed. Set once `start()` has resolved. */
  addr
  #seneca
  #options
  #environment
  #pins
  #link
  // The latest connection. It can receive calls before all actions are offered.
  #agent
  // Settles the result of `start`, until the first attempt to reach an agent has ended.
  #settleStart
  // The control socket of an agent that was not started here.
  #control
  // The reason why there is no agent now.
  #problem
  // Until this deadline, a shared agent that has stopped gracefully is not a problem.
  #restart
  // While this is true, calls whose action no member offers are held.
  #isJoining = false
  // Set once `close` was called. Calls are still made and answered until `#isClosed`.
  #closing
  #isClosed = false
  #timer
  #backOff = MIN_BACK_OFF_MS
  #offered = new Set()
  // Patterns of other members, as the agent writes them. Those in #remote have an action in the
  // router.
  #others = new Set()
  // Whether #others came from an agent that was still joining, and so may be missing patterns.
  #isPartial = false
  #remote = new Map()
  #observed = new Set()
  #elsewhere
  #next
  #held = new Set()
  // Also counts the calls that were held, and that Seneca is about to start.
  #heldOrStarting = 0
  #calls = new Calls()
  #refreshing = false
  #isStale = false

  constructor(seneca) {
    if (!seneca?.private$?.actrouter)
      throw new TypeError('Gossip(seneca) needs an instance of Seneca 3 or 4')
    this.#seneca = seneca.root
  }

  /**
   * Joins the cluster. Resolves to this object when other members can call the actions that match
   * `pin`. Rejects if the agent cannot be started. `done`, if given, is called in both cases.
   */
  start(options = {}, done, ...extra) {
    checkNoMore(done && typeof done !== 'function' ? [done] : extra)
    checkOptions(options, [...OPTIONS, ...IGNORED_OPTIONS])
    checkSecurityOption(options, 'key_file')
    const { type = 'tcp', model = 'consume' } = options
    if (this.#options)
      throw new Error('start() was already called; use another Seneca instance for another member')
    if (type !== 'tcp')
      throw new Error(`type is ${type}; members call each other over TCP, so use type: 'tcp'`)
    if (!['consume', 'observe'].includes(model))
      throw new Error(`model is ${model}; it can be 'consume' or 'observe'`)
    this.#control = givenControl(options.control)
    if (model === 'observe' && this.#control) {
      throw new Error(
        "model: 'observe' needs an agent of its own, so leave out `control` and GRAPEVINE_CONTROL",
      )
    }
    this.#options = options
    // A respawned agent must get the same key, even if the application has changed its variables.
    this.#environment = environment()
    this.#pins = this.#pinsOf(options.pin ?? options.pins)
    this.#addActions()
    this.#watchSeneca()
    const started = this.#run()
    // The caller may ignore the result.
    settle(started, done ?? ((error) => error && this.#report(error)))
    return started
  }

  /**
   * Finishes the calls in progress, and leaves the cluster. Resolves once the agent has exited. An
   * agent that was not started here continues without the actions of this process. `seneca.close()`
   * calls this. `done`, if given, is called at the end.
   */
  async close(done) {
    await (this.#closing ??= this.#close())
    if (typeof done === 'function') process.nextTick(done)
  }

  [ASYNC_DISPOSE]() {
    return this.close()
  }

  async #close() {
    // Seneca starts the messages that it has just been given in the next turn of the event loop.
    await nextTurn()
    await this.#calls.drain(this.#agent, this.#link, {
      isShared: Boolean(this.#control),
      hasHeldWork: this.#options?.model === 'observe' || this.#heldOrStarting > 0,
    })
    this.#isClosed = true
    clearTimeout(this.#timer)
    this.#others.clear()
    this.#endJoining()
    await this.#link?.close()
  }

  // The agent

  get #hasAgent() {
    return this.#agent !== undefined && !this.#agent.problem
  }

  #run() {
    this.#beginJoining()
    this.#link = new Link({
      open: () => this.#open(),
      timeout: RESTART_MS,
      setUp: (agent) => this.#setUp(agent),
      onEvent: (event) => this.#onEvent(event),
      reconnects: (problem) => this.#onEnd(problem),
      // Spawning an agent is expensive, but trying a socket is not.
      delay: () => (this.#control ? undefined : this.#nextBackOff()),
    })
    return new Promise((resolve, reject) => {
      this.#settleStart = (error) => {
        this.#settleStart = undefined
        if (error) reject(error)
        else resolve(this)
      }
      this.#link.ended.then(reject)
    })
  }

  async #open() {
    const { port, model, program, args = [] } = this.#options
    // If an agent already runs on this port, use only that one, even after it restarts.
    if (!this.#control && Number(port) && model !== 'observe')
      this.#control = await runningControl(Number(port) + 1)
    if (this.#closing) throw refused('stopped', 'this Seneca instance was closed')
    if (!this.#control)
      return spawnAgent(findProgram(program), this.#arguments(), this.#environment)
    const unused = [args].flat().join(' ').match(KEY_ARGUMENT)?.[0]
    if (unused) {
      const advice = 'configure that agent instead, and remove the option'
      throw refused('config', `${unused} has no effect on the agent at ${this.#control}; ${advice}`)
    }
    return connectAgent(this.#control)
  }

  async #setUp(agent) {
    if (this.#control) {
      await agent.request('resume', { first: !this.#agent && !this.#problem })
      await this.#checkEncryption(agent)
    }
    if (this.#closing) return
    this.#agent = agent
    this.#problem = undefined
    this.#restart = undefined
    this.#beginJoining()
    // An agent answers immediately, possibly before it has joined. Calls therefore wait for offers.
    await agent.request('events', { prefix: OFFERED })
    this.#timer = setTimeout(() => this.#endJoining(), this.#options.wait ?? WAIT_MS).unref()
    // Offer any actions added in the meantime again, so that `start` rejects if that fails.
    this.#offered.clear()
    try {
      const [{ addr }] = await Promise.all([agent.identity(), this.#offer(), this.#refresh()])
      this.addr = addr
    } catch (error) {
      // Keep the connection, which still serves the other actions.
      if (this.#settleStart) this.#settleStart(error)
      else this.#report(error)
      return
    }
    agent.followIdentity((current) => (this.addr = current.addr))
    if (this.#control) this.#warnOfOptions()
    this.#backOff = MIN_BACK_OFF_MS
    this.#settleStart?.()
  }

  /** Refuses a running agent without encryption keys if this process expects encryption. */
  async #checkEncryption(agent) {
    if (!this.#options.key_file && !this.#environment.GRAPEVINE_KEY_FILE) return
    const { encryption } = await agent.request('keyring', { partial: true })
    if (encryption) return
    const text = `the agent at ${this.#control} has no encryption keys; restart it with --key-file`
    throw refused('config', text)
  }

  #arguments() {
    const { host = '127.0.0.1', port = 0, seeds = [], args = [] } = this.#options
    const { cluster, key_file } = this.#options
    const address = (port) => `${host.includes(':') ? `[${host}]` : host}:${port}`
    const gossip = Number(port) && Number(port) + 1
    return [
      // Gossip uses the service port plus one, even if there is no service.
      ...(this.#pins.length ? ['--listen', address(port)] : ['--bind', address(gossip)]),
      ...[].concat(seeds).flatMap((seed) => ['--seed', seed]),
      ...(cluster === undefined ? [] : ['--cluster', cluster]),
      ...(key_file === undefined ? [] : ['--key-file', key_file]),
      ...args,
    ].map(String)
  }

  #warnOfOptions() {
    const ignored = ['seeds', 'cluster', 'args'].filter((name) => this.#options[name] !== undefined)
    if (ignored.length === 0) return
    this.#seneca.log.warn(
      `ignoring ${ignored.join(', ')}: the running agent at ${this.#control} has its own`,
    )
  }

  #onEvent(event) {
    try {
      if (event.event === 'call') this.#answer(event)
      else if (CHANGES.has(event.event)) this.#refresh()
    } catch (error) {
      this.#seneca.log.warn(`ignoring an invalid event from the agent: ${error.message}`)
    }
  }

  /** Fails the calls that are waiting for the agent. Returns whether to try again. */
  #onEnd(problem) {
    clearTimeout(this.#timer)
    if (this.#agent?.hasSaidGoodbye) this.#restart ??= new Deadline(RESTART_MS)
    const isRestarting = this.#restart?.left > 0 && problem.code !== 'config'
    if (isRestarting && !this.#closing) return true
    const isRepeated = this.#control && this.#problem?.message === problem.message
    this.#problem = problem
    this.#others.clear()
    this.#releaseHeld()
    this.#settleStart?.(problem)
    if (this.#closing) return false
    // Do not retry after a missing binary, invalid options (status 2), or `grapevine leave` (status
    // 0). An agent that was not started here may be restarted.
    const { status, isTemporary } = problem.details ?? {}
    const isMissing = problem.code === 'no_agent' && !isTemporary
    const cannotRespawn = isMissing || status === 2 || status === 0 || problem instanceof TypeError
    if (this.#control ? problem.code === 'config' : cannotRespawn) {
      this.#seneca.log.error(problem.message)
      return false
    }
    if (!isRepeated) this.#seneca.log.warn(`${problem.message}; trying again`)
    return true
  }

  #nextBackOff() {
    const ms = this.#backOff
    this.#backOff = Math.min(ms * 2, MAX_BACK_OFF_MS)
    return ms
  }

  #report(error) {
    // `#onEnd` reports why there is no agent.
    if (this.#hasAgent && !this.#closing)
      this.#seneca.log.error(`cannot offer all actions: ${error.message}`)
  }

  // Local actions

  #pinsOf(pin) {
    const pins = []
      .concat(pin ?? [])
      .flatMap((pin) => (typeof pin === 'string' ? pin.split(';') : pin))
    return pins.map((pin) => this.#patternOf(pin)).filter((pin) => Object.keys(pin).length > 0)
  }

  #patternOf(pattern) {
    const { Jsonic, clean } = this.#seneca.util
    const pairs = Object.entries(clean(typeof pattern === 'string' ? Jsonic(pattern) : pattern))
    return Object.fromEntries(
      pairs.filter(([, value]) => value != null).map(([key, value]) => [key, String(value)]),
    )
  }

  /**
   * The patterns of local actions that match a pin. A pin itself is included if a more general
   * action runs its messages.
   */
  #ownPatterns() {
    return this.#pins.flatMap((pin) => {
      const matching = this.#seneca
        .list(pin)
        .filter((pattern) => Object.keys(pin).every((key) => key in pattern))
      const own = matching.filter((pattern) => this.#isOwn(this.#exact(pattern)))
      return this.#isOwn(this.#router.find(pin)) ? [...own, pin] : own
    })
  }

  async #offer() {
    if (this.#closing) return
    const agent = this.#agent
    const isObserver = this.#options.model === 'observe'
    const requests = []
    for (const pattern of this.#ownPatterns()) {
      const name = this.#seneca.util.pattern(pattern)
      if (this.#offered.has(name)) continue
      this.#offered.add(name)
      if (isObserver) requests.push(agent.request('set', { key: OBSERVED + name, value: true }))
      requests.push(agent.serve(pattern))
    }
    await Promise.all(requests)
    if (!this.#control || requests.length === 0) return
    const { services } = await agent.request('services', { partial: true })
    if (services.some((service) => service.self)) return
    throw new Error(
      `other members cannot call the agent at ${this.#control}; start it with --listen`,
    )
  }

  #answer(event) {
    const call = this.#calls.receive(event, this.#agent)
    if (!call) return
    let release
    if (this.#options.model === 'observe') {
      // The caller doesn't wait for an observer, but a shutdown does.
      release = this.#calls.hold()
      call.answer({ result: null })
    }
    const done = (error, result) => {
      if (error && call.isExpired) timedOut.add(call)
      call.answer(error ? { error: describeFailure(error) } : { result })
      release?.()
      release = undefined
    }
    try {
      runFor(call, () => this.#runAction(event, call, done))
    } catch (error) {
      done(error)
    }
  }

  #runAction({ pattern, message, custom, transaction }, call, done) {
    const { clean } = this.#seneca.util
    const options = {
      ...(custom && { custom$: custom }),
      ...(transaction && { tx$: transaction }),
      timeout$: call.deadline.left,
    }
    // When Seneca copies a message, the copy inherits the fields of `__proto__`.
    delete message.__proto__
    // Run the action that the agent has chosen. Seneca's router knows neither the pins nor which
    // keys are data, and it might pass the call on to a third member.
    const offered = this.#router.find(this.#patternOf(pattern))
    if (!this.#isOwn(offered)) return done(coded('act_not_found', `no action found for ${pattern}`))
    if (this.#router.find(clean(message)) !== offered) options.prior$ = offered.id
    // The handler's own messages inherit these fields, so they still run while Seneca closes.
    // `call$` is a function so that it stays out of logs and results.
    const inherited = { call$: () => call, closing$: true }
    starting = { call, done }
    try {
      this.#seneca.delegate(inherited).act({ ...clean(message), ...options }, done)
    } finally {
      starting = undefined
    }
  }

  // Actions of other members

  /**
   * Reads the actions of other members, and reads them again if an event arrives in the meantime.
   */
  async #refresh() {
    this.#isStale = true
    if (this.#refreshing) return
    this.#refreshing = true
    try {
      while (this.#isStale && !this.#isClosed) {
        this.#isStale = false
        // `start` must not wait for the seeds, and events report the actions that arrive later.
        const { services, joining = false } = await this.#agent.request('services', {
          partial: true,
        })
        const { found } = await this.#agent.request('find', { prefix: OBSERVED, partial: true })
        // A stopping agent no longer lists all actions, but their calls can wait for the next one.
        const { health } = await this.#agent.request('health')
        if (health === 'leaving' || health === 'stopped') return
        this.#isPartial = joining
        this.#others = new Set(services.flatMap((service) => service.patterns))
        this.#observed = new Set(found.map(({ key }) => key.slice(OBSERVED.length)))
        this.#route()
      }
    } catch (error) {
      // `#setUp` reads them again after an agent restart.
      if (this.#hasAgent && !this.#isClosed && error.code !== 'stopped')
        this.#seneca.log.warn(`cannot read remote actions: ${error.message}`)
    } finally {
      this.#refreshing = false
    }
  }

  #route() {
    for (const text of this.#others) {
      try {
        if (!this.#remote.has(text)) this.#addRemote(text)
      } catch (error) {
        this.#seneca.log.warn(`ignoring the pattern ${text} of another member: ${error.message}`)
      }
    }
    if (!this.#isJoining && !this.#isPartial) {
      for (const text of this.#remote.keys()) if (!this.#others.has(text)) this.#removeRemote(text)
    }
    this.#releaseHeld()
  }

  #addRemote(text) {
    const pattern = this.#patternOf(text)
    // The router keeps patterns in plain objects, so these names would change the prototype of all
    // objects.
    const names = Object.entries(pattern).flat()
    if (names.some((name) => name in Object.prototype)) return
    const name = this.#seneca.util.pattern(pattern)
    if (this.#offered.has(name) || this.#exact(pattern)) return
    const member = this
    const remote = function remote(msg, reply, meta) {
      member.#forward(text, name, this, msg, reply, meta)
    }
    remotes.add(remote)
    this.#seneca.add({ ...pattern, client$: true, strict$: { add: true } }, remote)
    this.#remote.set(text, { pattern, action: this.#exact(pattern) })
  }

  #removeRemote(text) {
    const { pattern, action } = this.#remote.get(text)
    this.#remote.delete(text)
    // The application may have added its own action with this pattern since then.
    if (this.#exact(pattern) === action) this.#router.remove(pattern)
    delete this.#seneca.private$.actdef[action.id]
  }

  #forward(text, name, seneca, msg, reply, meta) {
    if (this.#isJoining && !this.#problem && !this.#others.has(text))
      return this.#hold(seneca, msg, reply, meta)
    settle(this.#act(msg, meta, {}, this.#observed.has(name) ? 'tell_all' : 'act'), reply)
  }

  async #act(msg, meta, fields, request = 'act') {
    const call = new OutgoingCall({
      timeout: timeLeft(meta),
      parent: parentOf(msg),
      detached: Boolean(msg.detached$),
    })
    try {
      return await this.#calls.send(call, () => this.#send(request, call, msg, meta, fields))
    } catch (problem) {
      // Seneca modifies the errors that it receives, and several calls may share this one.
      const { code, message, details } = problem
      const error = coded(code, message, details)
      if (CODES.has(code)) error.seneca = true
      if (problem.notRun) notRun.add(error)
      throw error
    }
  }

  async #send(request, call, msg, meta, fields) {
    if (this.#problem) throw this.#problem
    for (let agent = this.#agent; ; agent = await this.#link.connected(call.deadline, agent)) {
      try {
        return await this.#sendTo(agent, request, call, msg, meta, fields)
      } catch (error) {
        const isForNextAgent = this.#control && error.code === 'stopped' && error.notRun
        if (!isForNextAgent) throw error
      }
    }
  }

  async #sendTo(agent, request, call, msg, meta, fields) {
    const all = {
      message: this.#seneca.util.clean(msg),
      ...call.fieldsFor(agent),
      ...(msg.idempotent$ && { idempotent: true }),
      // Every observer gets the message, so there is no member to select.
      ...(msg.shard$ !== undefined && request === 'act' && { shard: String(msg.shard$) }),
      ...(Object.keys(meta.custom ?? {}).length > 0 && { custom: meta.custom }),
      ...fields,
    }
    const { result } = await agent.request(request, all, call.deadline)
    return result ?? null
  }

  // Seneca

  get #router() {
    return this.#seneca.private$.actrouter
  }

  #exact(pattern) {
    const action = this.#router.find(pattern, true)
    if (!action || action === this.#elsewhere) return undefined
    // The router may return a more general action, if it has met the other keys in other patterns.
    // An object or a function is a validation rule, which plays no part in routing.
    const isRouted = (key) => !['undefined', 'object', 'function'].includes(typeof action.raw[key])
    return Object.keys(pattern).every(isRouted) ? action : undefined
  }

  #isOwn(action) {
    return Boolean(action) && !action.client && !remotes.has(action.func)
  }

  /**
   * Creates two special actions: `elsewhere` is in the router only while this member joins, and
   * `next` never is.
   */
  #addActions() {
    const member = this
    const make = (name, func) => {
      const action = {
        id: `grapevine/${name}`,
        name,
        func,
        pattern: '',
        client: true,
        plugin: {},
        rules: {},
        priorpath: '',
      }
      remotes.add(func)
      this.#seneca.private$.actdef[action.id] = action
      return action
    }
    // For messages without a matching action while this member joins.
    this.#elsewhere = make('elsewhere', function elsewhere(msg, reply, meta) {
      // Seneca starts its own plugins with local messages, and processes nothing else until then.
      if (meta.local)
        reply(meta.dflt ? null : coded('act_not_found', 'no local action found'), meta.dflt)
      else member.#hold(this, msg, reply, meta)
    })
    // The prior of local actions that have no local one. It passes the call on to the agent.
    this.#next = make('next', (msg, reply, meta) => this.#passOn(msg, reply, meta))
  }

  #watchSeneca() {
    const member = this
    const adopt = (action) => {
      if (!this.#isOwn(action)) return
      // An action of another member can disappear, so it must not be a prior. The agent selects the
      // next action.
      if (!action.priordef || remotes.has(action.priordef.func)) action.priordef = this.#next
    }
    for (const pattern of this.#seneca.list()) adopt(this.#exact(pattern))
    this.#seneca.private$.action_modifiers.push((action) => {
      adopt(action)
      if (this.#hasAgent) {
        this.#offer().catch((error) => this.#report(error))
      }
    })
    keepContexts(this.#seneca.private$.ge)
    const closing =
      parseInt(this.#seneca.version) >= 4 ? 'sys:seneca,cmd:close' : 'role:seneca,cmd:close'
    this.#seneca.add(closing, function close(msg, reply) {
      settle(member.close(), () => this.prior(msg, reply))
    })
    // Seneca only runs that action once it is idle, which a busy server never is.
    const { close } = this.#seneca
    this.#seneca.close = function (...args) {
      setTimeout(() => member.close(), IDLE_MS).unref()
      return close.apply(this, args)
    }
  }

  #passOn(msg, reply, meta) {
    const nothing = meta.dflt ?? null
    // Only the agent that has delivered the call knows which action is next.
    const call = msg.call$?.()
    if (!call || call.isAnswered || call.agent !== this.#agent) return reply(null, nothing)
    settle(this.#act(msg, meta, { prior: true }), (error, result) => {
      if (error?.code === 'act_not_found' && notRun.has(error)) reply(null, nothing)
      else reply(error, result)
    })
  }

  #hold(seneca, msg, reply, meta) {
    const { code, message } = this.#problem ?? {}
    if (code) return reply(Object.assign(coded(code, message), { seneca: true }))
    if (this.#calls.isDraining && !msg.call$ && !currentCall())
      return reply(Object.assign(coded('stopped', 'this member was closed'), { seneca: true }))
    if (this.#held.size >= MAX_WAITING)
      return reply(coded('overloaded', `${MAX_WAITING} calls are already waiting`))
    this.#heldOrStarting++
    const release = this.#calls.hold()
    this.#held.add({ seneca, msg, reply, meta, release, parent: currentCall() })
  }

  /** Returns held calls to Seneca: those whose action is offered now, or all after joining. */
  #releaseHeld() {
    const offered = [...this.#remote]
      .filter(([text]) => this.#others.has(text))
      .map(([, { action }]) => action)
    const isKnown = new Set(offered)
    for (const call of this.#held) {
      const { seneca, msg, reply, meta, release, parent } = call
      const action = this.#router.find(this.#seneca.util.clean(msg))
      if (this.#isJoining && !this.#problem && !isKnown.has(action) && !this.#isOwn(action))
        continue
      this.#held.delete(call)
      const timeout$ = timeLeft(meta)
      const message = { ...msg, timeout$, ...(meta.dflt && { default$: meta.dflt }) }
      // Without time left, Seneca reports the timeout.
      if (timeout$ > 0) runFor(parent, () => seneca.act(message, reply))
      // By then, Seneca has started the message.
      setImmediate(() => {
        this.#heldOrStarting--
        release()
      })
    }
  }

  #beginJoining() {
    this.#isJoining = true
    // The application may have a catch-all action of its own.
    if (!this.#router.find({})) this.#router.add({}, this.#elsewhere)
  }

  #endJoining() {
    this.#isJoining = false
    // The router cannot remove the empty pattern.
    if (this.#router.find({}) === this.#elsewhere) this.#router.add({}, null)
    this.#route()
  }
}

/** The functions of all actions that run on other members. */
const remotes = new WeakSet()

/** The errors of calls for which no action was run. */
const notRun = new WeakSet()

/** The incoming calls that Seneca has given up on. Their handlers may still be running. */
const timedOut = new WeakSet()

/** The executors that `keepContexts` has changed. */
const executors = new WeakSet()

/** The incoming `call` that is being handed to Seneca at this moment, and its callback `done`. */
let starting

/**
 * Seneca queues all messages, and runs them in the async context of whichever came first. This
 * makes each action run in the context of its own sender instead.
 */
function keepContexts(executor) {
  if (executors.has(executor)) return executor
  executors.add(executor)
  const { add, gate } = executor
  executor.gate = () => keepContexts(gate())
  executor.add = (work) => {
    const call = currentCall()
    const { fn, ontm } = work
    const run = starting ? guarded(starting, fn) : fn
    work.fn = (complete) => runFor(call, run, complete)
    if (ontm) work.ontm = (...args) => runFor(call, ontm, ...args)
    return add(work)
  }
  return executor
}

/** Wraps the Seneca task that runs the action for an incoming call. */
function guarded({ call, done }, task) {
  return (complete) => {
    // Other actions may have blocked the process while this one was queued.
    if (call.isExpired) {
      call.answer(TOO_LATE)
      done()
      return complete()
    }
    try {
      task(complete)
    } catch (error) {
      // Seneca itself throws if it cannot inspect what an action has thrown.
      done(error || new Error('the action has failed'))
      complete()
    }
  }
}

/** The incoming call on whose behalf a message is sent, if any. */
function parentOf(msg) {
  const call = msg.call$?.()
  if (!call) return currentCall()
  return !call.isAnswered || timedOut.has(call) ? call : undefined
}

/** An error with a code, and with the fields of `details` as its own, as Seneca expects it. */
function coded(code, message, details) {
  const error = new Error(message)
  const isObject = details !== null && typeof details === 'object' && !Array.isArray(details)
  for (const [key, value] of Object.entries(isObject ? details : {})) {
    // Seneca trusts fields such as `meta$`, and throws an uncaught exception if they are malformed.
    if (!key.endsWith('$') && !(key in error)) error[key] = value
  }
  error.code = code
  return error
}

/** The remaining time of a call, in milliseconds. */
function timeLeft({ start, timeout }) {
  return start + timeout - Date.now()
}

/** Calls `done` outside of the promise, so that an exception in it is not a rejection. */
function settle(promise, done) {
  promise.then(
    (result) => process.nextTick(done, null, result),
    (error) => process.nextTick(done, error),
  )
}

/** The error for the calling member: the handler's own error, with its fields as details. */
function describeFailure(error) {
  const origin = attempt(() => error.code === 'act_execute' && error.orig) || error
  const { code, message } = describe(origin)
  const isFromSeneca = message.startsWith('seneca: ') && QUOTING_CODES.has(code)
  if (isFromSeneca) return { code, message: `Seneca reported ${code}; see the provider's log` }
  const fields = attempt(() => Object.entries(origin).filter(([key]) => !ADDED_TO_ERRORS.has(key)))
  return describe({
    code,
    message,
    details: fields?.length ? Object.fromEntries(fields) : undefined,
  })
}

function setOf(words) {
  return new Set(words.trim().split(/\s+/))
}

/** The environment for a new agent, without variables that would change its addresses. */
function environment() {
  const env = { RUST_LOG: 'warn', ...process.env }
  for (const name of ['BIND', 'LISTEN']) delete env[`GRAPEVINE_${name}`]
  return env
}

module.exports = { Member }
