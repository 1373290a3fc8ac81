'use strict'
// Follows the cluster's patterns, and takes each of Seneca's messages to a local or remote action.

const { setTimeout: sleep } = require('node:timers/promises')
const { OutgoingCall } = require('./calls')
const { currentCall } = require('./context')
const { refused } = require('./errors')
const { clientBehind, isBuiltIn, isMarkedLocal } = require('./seneca-internals')
const { errorForSeneca, reviveEntities } = require('./seneca-values')
const { Deadline, Waiters, notSent } = require('./waiting')

const OBSERVED = 'seneca/observe/'
// How often to ask a joining agent whether its join is overdue.
const JOIN_CHECK_MS = 250
const NOT_JOINED =
  "this member hasn't joined its cluster, so messages and priors go to the actions that it knows, " +
  "and may miss other members' actions; check `seeds` and the network"
const BLOCKED_BY_DATA =
  "a hook has rewritten a message, whose prior depends on a key that is also in its caller's " +
  'data; send the new message with this.act() instead'
// The incoming call of a Seneca delegate, which the delegates of its nested messages inherit.
const INCOMING = Symbol('incoming')

/** The incoming calls that Seneca has given up on. Their handlers may still be running. */
const timedOut = new WeakSet()

class Router {
  #seneca
  #internals
  #routes
  #member
  // Whether the cluster's patterns have arrived, or are no longer waited for. Until then, every
  // message is held, because another member may have a more specific action.
  #knowsCluster = false
  #silenceTimer
  // During the `wait` period, messages without any action are held too.
  #isInWaitPeriod = true
  #waitTimer
  // The patterns that the cluster offers, by the agent's spelling.
  #parsed = new Map()
  #observed = new Set()
  // The actions that override a remote one, and whose priors have been checked.
  #checked = new WeakSet()
  #held = new Waiters()
  #heldCount = 0
  #refreshing = false
  #isStale = false
  #startedAt = Date.now()

  constructor(seneca, internals, routes, member) {
    this.#seneca = seneca
    this.#internals = internals
    this.#routes = routes
    this.#member = member
  }

  get hasHeldMessages() {
    return this.#heldCount > 0
  }

  /** Has the held messages check whether they still need to wait. */
  wake() {
    this.#held.wakeAll()
  }

  /** Stops waiting for the cluster if a new agent is silent for this long. */
  expectAnswerWithin(ms) {
    this.#silenceTimer = setTimeout(() => this.#doWithoutCluster(), ms).unref()
  }

  beginWait() {
    this.#isInWaitPeriod = true
  }

  endWaitIn(ms) {
    this.#waitTimer = setTimeout(() => this.#endWait(), ms).unref()
  }

  stopTimers() {
    clearTimeout(this.#waitTimer)
    clearTimeout(this.#silenceTimer)
  }

  /** Reads a pattern in the agent's spelling. */
  parse(text) {
    return this.#parsed.get(text) ?? this.#internals.parse(text)
  }

  /**
   * Reads the actions of other members, and reads them again if an event arrives in the meantime.
   */
  async refresh() {
    this.#isStale = true
    if (this.#refreshing) return
    this.#refreshing = true
    try {
      while (this.#isStale && !this.#member.isClosed) {
        this.#isStale = false
        // `start` must not wait for the seeds, and events report the actions that arrive later.
        const { services, joining = false } = await this.#member.agent.request('services', {
          partial: true,
        })
        const { found } = await this.#member.agent.request('find', { prefix: OBSERVED, partial: true })
        // A stopping agent no longer lists all actions, but their calls can wait for the next one.
        const { health, overdue } = await this.#member.agent.request('health')
        if (health === 'leaving' || health === 'stopped') return
        const texts = services.flatMap((service) => service.patterns)
        // Other processes that share a restarted agent may not have offered their actions yet.
        const isComplete = !joining && !this.#isInWaitPeriod
        this.#routes.setOffered(this.#parseAll(texts), { isComplete })
        if (isComplete) this.#observed.clear()
        for (const { key } of found) this.#observed.add(key.slice(OBSERVED.length))
        if (!joining) this.#knowsCluster = true
        else if (overdue) this.#doWithoutCluster()
        else this.#silenceTimer.refresh()
        this.#held.wakeAll()
      }
    } catch (error) {
      // `#setUp` reads them again after an agent restart.
      if (this.#member.hasAgent && !this.#member.isClosed && error.code !== 'stopped')
        this.#seneca.log.warn(`cannot read remote actions: ${error.message}`)
    } finally {
      this.#refreshing = false
    }
  }

  #parseAll(texts) {
    const before = this.#parsed
    this.#parsed = new Map()
    for (const text of new Set(texts)) {
      try {
        this.#parsed.set(text, before.get(text) ?? this.#internals.parse(text))
      } catch (error) {
        this.#seneca.log.warn(`ignoring the pattern ${text} of another member: ${error.message}`)
      }
    }
    return [...this.#parsed.values()]
  }

  async pollJoin(agent) {
    while (!this.#knowsCluster && !agent.problem) {
      await sleep(JOIN_CHECK_MS, undefined, { ref: false })
      await this.refresh()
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

  // Routing. A `message` consists of Seneca's `msg`, `meta` and `reply`, and the delegate `seneca`.

  /** The action for a message: the `local` one, unless another member's may be more specific. */
  choose(seneca, msg, local) {
    if (Object.hasOwn(seneca, INCOMING))
      return this.#routes.actionFor(seneca[INCOMING].route, msg, local)
    // In a nested call, it may be the caller's data that matches one of Seneca's own actions.
    if (staysLocal(seneca, msg, !isNested(seneca) && local?.pattern && local.raw)) return local
    const declared = this.#internals.declaredPins(msg)
    const action = declared.length > 0 ? local : this.#chooseUndeclared(msg, local)
    if (!action || this.#isUnambiguous(action, msg, { local, declared })) return action
    // @seneca/gateway allows a message by `msgcanon`. Not even a catch-all entry matches `null`.
    return { ...action, msgcanon: null }
  }

  #chooseUndeclared(msg, local) {
    const remote = this.#routes.remoteFor(msg, local)
    if (!remote && local?.pattern && isBuiltIn(local.raw) && hasOnlyKeysOf(msg, local.raw))
      return local
    if (local && !remote) this.#warnIfDiverted(local)
    const isUndecided = local ? this.#awaitsCluster : !this.#knowsCluster || this.#isInWaitPeriod
    if (!remote && !isUndecided) return local
    const like = remote ? { pattern: remote.name } : (local ?? { pattern: '' })
    const route = (message) => failOnError(this.#route(local, message), message)
    return { ...this.#internals.define(like, route), msgcanon: remote && { ...remote.fields } }
  }

  /** Whether the actions that a message can reach are known, and are all versions of this one. */
  #isUnambiguous(action, msg, matches) {
    const pattern = this.#routes.patternOf(action)
    if (!pattern || this.#awaitsCluster) return false
    const mayBeHeld = this.#awaitsOffers && clientBehind(action)?.pattern === action.pattern
    if (mayBeHeld && !this.#routes.clientRouteFor(pattern, msg).remote) return false
    return this.#routes.staysWithin(pattern, msg, matches)
  }

  get #awaitsCluster() {
    return !this.#knowsCluster && !this.#member.problem && !this.#member.isClosed
  }

  get #awaitsOffers() {
    return this.#isInWaitPeriod && !this.#member.problem && !this.#member.isClosed
  }

  async #route(local, message) {
    const withdrawn = []
    const find = () => this.#routes.remoteFor(message.msg, local, withdrawn)
    const isMissing = () => !(local ??= this.#internals.findLocal(message.msg)) && !find()
    const mustWait = () => (isMissing() && this.#awaitsOffers) || this.#awaitsCluster
    for (;;) {
      if (mustWait()) await this.#holdWhile(mustWait, message, { hasFallback: Boolean(local) })
      const remote = find()
      if (!remote) break
      this.#internals.rename(message, remote.name)
      this.#warnIfWrapped(remote, message.msg)
      try {
        return await this.#forward(remote, message)
      } catch (error) {
        if (error.code !== 'act_not_found' || !error.notRun) throw error
        withdrawn.push(remote)
      }
    }
    if (!local && this.#member.problem) throw this.#member.problem
    this.#internals.runLocally(local, message, Math.max(timeLeft(message.meta), 1))
  }

  /** Sends a message that Seneca has routed to a client of our type. It never runs here. */
  async sendForClient(pin, message) {
    const route = this.#continuedRoute(message)
    const find = () => this.#routes.clientRouteFor(pin, message.msg, route)
    const mustWait = () => this.#awaitsCluster || (this.#awaitsOffers && !find().remote)
    if (mustWait()) await this.#holdWhile(mustWait, message, { hasFallback: false })
    const { remote, skip } = find()
    if (remote) return this.#forward(remote, message, { skip, route })
    const text = `no other member has an action for this message under the pin ${pin.name}`
    throw this.#member.problem ?? refused('act_not_found', text)
  }

  /** Runs the remote action, if any, that the `last` action in a chain of local priors overrides. */
  passOn(last, message, { isStrict }) {
    const { seneca, msg, meta, reply } = message
    const nothing = meta.dflt ? { ...meta.dflt } : null
    if (staysLocal(seneca, msg, last.name && last.fields)) return reply(null, nothing)
    const route = this.#continuedRoute(message)
    // Under a declared pin, there are only the priors that Seneca knows.
    const applies = (pin) => pin.isRelatedTo(last) && (pin.covers(last) || !route?.needsData(pin))
    if (this.#internals.declaredPins(msg).some(applies)) return reply(null, nothing)
    const passOn = async () => {
      const find = () => this.#routes.priorFor(last, msg, { isStrict, route })
      // A client's hook is probably there for an action whose provider may still be starting.
      const expectsPrior = !meta.fatal && this.#member.pins.length === 0
      const isMissing = () => expectsPrior && this.#awaitsOffers && !this.#member.isClosing && !find().prior
      const mustWait = () => this.#awaitsCluster || isMissing()
      if (mustWait()) await this.#holdWhile(mustWait, message, { hasFallback: true })
      const { prior, skip, isBlocked } = find()
      if (isBlocked) throw refused('invalid_message', BLOCKED_BY_DATA)
      if (prior) await this.#forward(prior, message, { skip, route })
      else process.nextTick(reply, null, nothing)
    }
    failOnError(passOn(), message)
  }

  async #holdWhile(mustWait, { seneca, meta }, { hasFallback }) {
    if (this.#member.calls.isDraining && !seneca[INCOMING] && !currentCall() && !this.#awaitsCluster)
      throw refused('stopped', 'this member was closed')
    // A timeout during a plugin's `init` would end the process.
    const mayGoAhead = () => hasFallback && (meta.fatal || !this.#awaitsCluster)
    const halfTime = new Deadline(this.#startedAt + meta.timeout / 2 - Date.now())
    const deadline = new Deadline(timeLeft(meta))
    const release = this.#member.calls.hold()
    this.#heldCount++
    try {
      while (mustWait()) {
        if (await this.#held.wait(mayGoAhead() ? halfTime : deadline)) continue
        if (!mayGoAhead()) throw notSent()
        if (this.#awaitsCluster) this.#seneca.log.warn(NOT_JOINED)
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

  #warnIfDiverted(action) {
    if (!this.#routes.overrides(action) || this.#checked.has(action)) return
    this.#checked.add(action)
    const prior = this.#internals.generalPriorOf(action)
    if (!prior) return
    this.#seneca.log.warn(
      `the prior of ${action.pattern} is the local action ${prior.pattern}, not the other member's ` +
        'action that it overrides; to reach that one, add it with strict$: { add: true }',
    )
  }

  #warnIfWrapped(remote, msg) {
    for (const pin of this.#member.wrapped) {
      if (!pin.matches(msg)) continue
      this.#member.wrapped.delete(pin)
      this.#seneca.log.warn(
        `wrap('${pin.name}') only covers local actions, so messages for ${remote.name} skip it on ` +
          `their way to another member; call client({ type: 'grapevine', pin: '${pin.name}' }) ` +
          'before it, or wrap the action where it runs',
      )
    }
  }

  /** Has another member run `pattern` or a more specific one, and replies with the result. */
  async #forward(pattern, { seneca, msg, meta, reply }, { skip, route } = {}) {
    const request = this.#observed.has(pattern.name) ? 'tell_all' : 'act'
    if (request === 'tell_all') {
      // Every matching observer gets the message, but no other action that its data matches.
      const isUnrelated = (other) => !this.#observed.has(other.name) && !other.covers(pattern)
      skip = [...(skip ?? []), ...this.#routes.offeredFor(msg).filter(isUnrelated)]
    }
    const call = new OutgoingCall({
      timeout: timeLeft(meta),
      parent: parentOf(seneca),
      detached: Boolean(msg.detached$),
    })
    const fields = {
      at_least: pattern,
      skip: skip && distinct([...skip, ...(route?.passed ?? [])]),
      transaction: String(meta.tx),
      ...(route?.patternKeys && keepData(seneca.util.clean(msg), pattern, route)),
    }
    const result = await this.#member.calls.send(call, () => this.#member.send(request, call, msg, meta, fields))
    process.nextTick(reply, null, reviveEntities(this.#seneca, result, msg.ent))
  }

  /** What restricts a message that continues an incoming call as a prior, if it does. */
  #continuedRoute({ seneca }) {
    const { sender, received, route } = seneca[INCOMING] ?? {}
    if (!sender || !this.#internals.isPriorChain(sender, seneca)) return undefined
    // Go by the key, because a value that a hook has changed may only have been cleaned up.
    const isData = (key) => route.patternKeys?.includes(key) === false && key in received
    const needsData = ({ pairs }) => pairs.some(({ key }) => isData(key))
    return { ...route, isData, needsData }
  }
}

/** The incoming call on whose behalf a message is sent, if any. */
function parentOf(seneca) {
  const call = seneca[INCOMING]?.call
  if (!call) return currentCall()
  return !call.isAnswered || timedOut.has(call) ? call : undefined
}

/**
 * Whether a message must run in this process, and without waiting for the cluster. The `pattern` of
 * its local action, if any, says more about that than its own fields, which may come from a caller.
 */
function staysLocal(seneca, msg, pattern) {
  if (isMarkedLocal(seneca, msg)) return true
  return pattern ? isBuiltIn(pattern) : isBuiltIn(msg) && !isNested(seneca)
}

function hasOnlyKeysOf(msg, fields) {
  return Object.keys(msg).every((key) => key.endsWith('$') || key in fields)
}

function isNested(seneca) {
  return Boolean(seneca[INCOMING] ?? currentCall())
}

/** Splits a message for the `next` pattern, so that the data of an incoming call remains data. */
function keepData(msg, next, { patternKeys, isData }) {
  // A hook may have added a key in order to choose the next action.
  const added = Object.keys(next.fields).filter((key) => !isData(key))
  const named = [...patternKeys, ...added].map((key) => [key, msg[key]])
  return { message: Object.fromEntries(named), data: msg }
}

function distinct(patterns) {
  return [...new Map(patterns.map((pattern) => [pattern.name, pattern])).values()]
}

function failOnError(promise, { reply }) {
  promise.catch((error) => process.nextTick(reply, errorForSeneca(error)))
}

/** The remaining time of a call, in milliseconds. */
function timeLeft({ start, timeout }) {
  return start + timeout - Date.now()
}

module.exports = { INCOMING, OBSERVED, Router, failOnError, timedOut }
