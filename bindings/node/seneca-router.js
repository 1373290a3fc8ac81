'use strict'
// Takes each of Seneca's messages to its local or remote action, or refuses it.

const { OutgoingCall } = require('./calls')
const { currentCall } = require('./context')
const { refused } = require('./errors')
const { timeLeft } = require('./seneca-directory')
const { isBuiltIn, isForStore, isMarkedLocal } = require('./seneca-internals')
const { Search } = require('./seneca-search')
const { errorForSeneca, reviveEntities } = require('./seneca-values')

/** @typedef {InstanceType<typeof import('./seneca-patterns').Pattern>} Pattern */
/** @typedef {InstanceType<typeof import('./seneca-internals').Internals>} Internals */
/** @typedef {InstanceType<typeof import('./seneca-routes').Routes>} Routes */
/** @typedef {InstanceType<typeof import('./seneca-directory').Directory>} Directory */
/** @typedef {any} Seneca An instance or a delegate, which have no types. */
/** @typedef {any} Fields The fields of a message, of its `meta`, or of a request. */
/** @typedef {Record<string, any>} Action One of Seneca's action definitions. */
/** @typedef {{ seneca: Seneca, msg: Fields, meta: Fields, reply: (...args: any[]) => void }} Message */
/** @typedef {import('./seneca-search').Target} Target */
/** @typedef {import('./seneca-search').Among} Among */

/**
 * What restricts a message that came from another member, or that a gateway has checked.
 * @typedef {object} Route
 * @property {Pattern} chosen The pattern that the agent has chosen, or the gateway has judged.
 * @property {Pattern[]} passed The patterns that have had their turn.
 * @property {string[]} [patternKeys] The keys that aren't data, if the message has any data.
 * @property {Fields} received
 * @property {string} [entry] For a checked message, the pattern of the action that `find` gave.
 * @property {(key: string) => boolean} isData
 * @property {(pattern: Pattern) => boolean} needsData
 */

/**
 * What the router and the directory need from their member.
 * @typedef {object} Member
 * @property {Pattern[]} pins
 * @property {InstanceType<typeof import('./calls').Calls>} calls
 * @property {{ pins: Pattern[] }[]} wraps
 * @property {(request: string, call: OutgoingCall, msg: Fields, meta: Fields, fields: Fields) => Promise<unknown>} send
 * @property {(pattern: Pattern) => void} addPrior Has the agent record where a hook's prior leads.
 * @property {InstanceType<typeof import('./agent').Agent>} agent
 * @property {boolean} hasAgent
 * @property {Error | undefined} problem
 * @property {boolean} isClosing
 * @property {boolean} isClosed
 */

const BLOCKED_BY_DATA =
  "a hook has rewritten a message, whose prior depends on a key that is also in its caller's " +
  'data; send the new message with this.act() instead'
const NO_STORE =
  'no store has taken this message for an entity; load a store in this process, or start the ' +
  "member that has it, and check that its pin includes the store's actions"
const NOT_CHECKED =
  'this message was checked with seneca.find(), as a gateway does, but would now run another ' +
  "action; send it again, and if that fails too, declare a client with that action's own pattern"
const UNEXPOSED =
  '; a client only finds that worker if other members can call it, so also give your agent ' +
  '--listen, and a --pin for the worker if it has pins'
// The message that a delegate was made for, after the application has checked it with `find`.
const CHECKED = Symbol('checked')
// The incoming call of a Seneca delegate, which the delegates of its nested messages inherit.
const INCOMING = Symbol('incoming')

/** The incoming calls that Seneca has given up on. Their handlers may still be running. */
const timedOut = new WeakSet()

class Router {
  #seneca
  #internals
  #routes
  #member
  #directory

  /**
   * @param {Seneca} seneca
   * @param {Internals} internals
   * @param {Routes} routes
   * @param {Member} member
   * @param {Directory} directory
   */
  constructor(seneca, internals, routes, member, directory) {
    this.#seneca = seneca
    this.#internals = internals
    this.#routes = routes
    this.#member = member
    this.#directory = directory
  }

  /**
   * The action for a message: the `local` one, unless another member's may be more specific.
   * @param {Seneca} seneca
   * @param {Fields} msg
   * @param {Action | undefined} local
   */
  choose(seneca, msg, local) {
    if (seneca[INCOMING]?.sender === seneca)
      return this.#routes.actionFor(seneca[INCOMING].route, msg, local)
    const action = this.#staysLocal(seneca, msg, local) ? local : this.#chooseAnywhere(msg, local)
    const isAsChecked =
      !Object.hasOwn(seneca, CHECKED) || action?.pattern === seneca[CHECKED].route.entry
    if (!action || isAsChecked) return action
    return this.#define(action, () => Promise.reject(refused('act_not_found', NOT_CHECKED)))
  }

  /**
   * Answers the application's `find`. @seneca/gateway allows a message by the `msgcanon` of that
   * `action`, and sends it later. `bind` makes the delegate that holds the message to this answer.
   * @param {Seneca} seneca
   * @param {Fields} msg
   * @param {Action | undefined} local
   */
  inspect(seneca, msg, local) {
    if (this.#staysLocal(seneca, msg, local)) return { action: local }
    const action = this.#chooseAnywhere(msg, local)
    if (!action) return { action }
    const declared = this.#internals.declaredPins(msg)
    const chosen =
      !this.#directory.awaitsCluster && this.#routes.judgedBy(action, msg, { local, declared })
    // Not even a catch-all entry of the allow list matches `null`.
    if (!chosen) return { action: { ...action, msgcanon: null } }
    const patternKeys = Object.keys(chosen.fields)
    const route = { chosen, passed: [], patternKeys, entry: action.pattern }
    const bind = () => {
      const sender = seneca.delegate()
      return Object.assign(sender, { [CHECKED]: { sender, received: msg, route } })
    }
    const isDescribed = action === local && chosen.name === action.pattern
    return { action: isDescribed ? action : { ...action, msgcanon: { ...chosen.fields } }, bind }
  }

  /**
   * @param {Seneca} seneca
   * @param {Fields} msg
   * @param {Action | undefined} local
   */
  #staysLocal(seneca, msg, local) {
    // In a nested call, it may be the caller's data that matches one of Seneca's own actions.
    return staysLocal(seneca, msg, !isNested(seneca) && local?.pattern && local.raw)
  }

  /**
   * @param {Fields} msg
   * @param {Action | undefined} local
   * @returns {Action | undefined}
   */
  #chooseAnywhere(msg, local) {
    if (this.#internals.declaredPins(msg).length > 0) return local
    const remote =
      this.#routes.remoteFor(msg, local) ??
      (local ? undefined : this.#routes.departed.matching(msg)[0])
    if (!remote && local?.pattern && isBuiltIn(local.raw) && hasOnlyKeysOf(msg, local.raw))
      return local
    const isUndecided = local ? this.#directory.awaitsCluster : !this.#directory.isSettled
    if (!remote && !isUndecided) return local
    const like = remote ? { pattern: remote.name } : (local ?? { pattern: '' })
    return this.#define(like, (message) => this.#route(local, message))
  }

  /**
   * @param {Action} like
   * @param {(message: Message) => Promise<unknown>} run
   */
  #define(like, run) {
    const { pattern, plugin } = like
    const start = (/** @type {Message} */ message) => failOnError(run(message), message)
    return this.#internals.define({ pattern, plugin }, start)
  }

  /**
   * @param {Action | undefined} local
   * @param {Message} message
   */
  async #route(local, message) {
    const route = this.#continuedRoute(message)
    const find = (/** @type {Among} */ among) => {
      const remote = this.#routes.remoteFor(message.msg, local, among)
      return remote ? { remote } : { local }
    }
    const prepare = async (/** @type {Search} */ search) => {
      const isMissing = () =>
        !(local ??= this.#internals.findLocal(message.msg)) && !search.best.remote
      const mustWait = () =>
        (isMissing() && this.#directory.awaitsOffers) || this.#directory.awaitsCluster
      if (mustWait()) await this.#holdWhile(mustWait, message, { hasFallback: Boolean(local) })
      const { remote } = search.best
      if (remote) this.#internals.rename(message, remote.name)
    }
    const parents = this.#internals.parentPatterns(message.meta)
    const target = await this.#forwardToBest(message, route, find, prepare, parents)
    if (target.remote) return
    if (!local && this.#member.problem) throw this.#member.problem
    if (local && route?.entry !== undefined && local.pattern !== route.entry) {
      const isExposed = target.standsFor && this.#routes.patternOf(local)?.covers(route.chosen)
      if (!isExposed) throw refused('act_not_found', NOT_CHECKED)
    }
    this.#internals.runLocally(local, message, Math.max(timeLeft(message.meta), 1))
  }

  /**
   * Sends a message that Seneca has routed to a client of our type. It never runs here.
   * @param {Pattern} pin
   * @param {Message} message
   */
  async sendForClient(pin, message) {
    const route = this.#continuedRoute(message)
    const find = (/** @type {Among} */ among) =>
      this.#routes.clientRouteFor(pin, message.msg, { route, among })
    const target = await this.#forwardToBest(message, route, find, async (search) => {
      const mustWait = () =>
        this.#directory.awaitsCluster || (this.#directory.awaitsOffers && !search.best.remote)
      if (mustWait()) await this.#holdWhile(mustWait, message, { hasFallback: false })
    })
    if (target.remote) return
    const text = `no other member has an action for this message under the pin ${pin.name}`
    throw this.#member.problem ?? refused('act_not_found', text)
  }

  /**
   * Runs the remote action, if any, that the `last` action in a chain of local priors overrides.
   * @param {Pattern} last
   * @param {Message} message
   * @param {{ isStrict: boolean }} options
   */
  passOn(last, message, { isStrict }) {
    const { seneca, msg, meta } = message
    if (staysLocal(seneca, msg, last.name && last.fields)) return endChain(message)
    const route = this.#continuedRoute(message)
    // Under a declared pin, there are only the priors that Seneca knows.
    const applies = (/** @type {Pattern} */ pin) =>
      pin.isRelatedTo(last) && (pin.covers(last) || !route?.needsData(pin))
    if (this.#internals.declaredPins(msg).some(applies)) return endChain(message)
    const find = (/** @type {Among} */ among) =>
      this.#routes.priorFor(last, msg, { isStrict, route, among })
    const forwarding = this.#forwardToBest(message, route, find, async (search) => {
      // A client's hook is probably there for an action whose provider may still be starting.
      const expectsPrior = !meta.fatal && this.#member.pins.length === 0
      const mayAppear = () =>
        expectsPrior && this.#directory.awaitsOffers && !this.#member.isClosing
      const mustWait = () => this.#directory.awaitsCluster || (mayAppear() && !search.best.remote)
      if (mustWait()) await this.#holdWhile(mustWait, message, { hasFallback: true })
      const { remote, isBlocked } = search.best
      if (isBlocked) throw refused('invalid_message', BLOCKED_BY_DATA)
      // Only the loss of the last fallback, if there is one, would leave the hook with `null`.
      if (remote) this.#member.addPrior(search.fallbacksFor(remote).at(-1)?.remote ?? remote)
    })
    const end = () => process.nextTick(endChain, message)
    failOnError(forwarding.then(({ remote }) => remote || end()), message)
  }

  /**
   * Lets a message `proceed` from a `hook` to its more general local `prior`, unless another
   * member's action lies between them. Going there instead could skip a local guard.
   * @param {Pattern} hook
   * @param {Message} message
   * @param {Pattern} prior
   * @param {() => void} proceed
   */
  guardPrior(hook, message, prior, proceed) {
    const { seneca, msg } = message
    if (staysLocal(seneca, msg, hook.name && hook.fields)) return proceed()
    const remote = this.#routes.remoteBetween(hook, prior, msg, this.#continuedRoute(message))
    if (!remote) return proceed()
    const text =
      `the prior of ${hook.name} is the local action ${prior.name}, which would hide another ` +
      `member's ${remote.name}; call client({ type: 'grapevine', pin: '${remote.name}' }) ` +
      `just before you add ${hook.name}`
    failOnError(Promise.reject(this.#needsClient(remote, text)), message)
  }

  /**
   * The error for a message that can only go to `remote` through a declared client.
   * @param {Pattern} remote
   * @param {string} text
   */
  #needsClient(remote, text) {
    return refused('invalid_message', this.#routes.isUnexposed(remote) ? text + UNEXPOSED : text)
  }

  /**
   * Forwards a message to what `find` returns or to its fallback, and resolves to that target. If
   * it has no `remote` pattern, nothing was forwarded. `prepare` runs before each attempt.
   * @param {Message} message
   * @param {Route | undefined} route
   * @param {(among: Among) => Target} find
   * @param {(search: Search) => Promise<void>} prepare
   * @param {string[]} [parents] The patterns of local actions that must not be the fallback.
   */
  async #forwardToBest(message, route, find, prepare, parents = []) {
    const madeBy = [...parents, ...(message.seneca[INCOMING]?.route.madeBy ?? [])]
    const search = new Search(this.#routes, this.#directory, message.msg, find, madeBy)
    try {
      return await this.#tryInTurn(search, message, route, prepare)
    } catch (error) {
      throw search.mostTruthful(error)
    }
  }

  /**
   * @param {Search} search
   * @param {Message} message
   * @param {Route | undefined} route
   * @param {(search: Search) => Promise<void>} prepare
   */
  async #tryInTurn(search, message, route, prepare) {
    for (;;) {
      await prepare(search)
      const target = search.next()
      const { remote, standsFor } = target
      // A fallback only gets the messages that could have gone to the action it stands in for.
      if (standsFor) this.#checkPermitted({ remote: standsFor }, message, route)
      if (!remote) return target
      this.#checkPermitted({ remote, standsFor }, message, route)
      try {
        await this.#forward(remote, message, { ...target, route })
        return target
      } catch (error) {
        await search.recover(remote, target, error)
      }
    }
  }

  /**
   * @param {{ remote: Pattern, standsFor?: Pattern }} target
   * @param {Message} message
   * @param {Route | undefined} route
   */
  #checkPermitted({ remote, standsFor }, message, route) {
    this.#checkWraps(remote, message)
    if (!route || this.#isAsChecked(remote, route)) return
    // Allowing an action exposes its more general versions.
    if (!standsFor || !remote.covers(route.chosen)) throw refused('act_not_found', NOT_CHECKED)
  }

  /**
   * Refuses to send a message to a `remote` action past a wrapper that is meant for it.
   * @param {Pattern} remote
   * @param {Message} message
   */
  #checkWraps(remote, { seneca, msg }) {
    for (const wrap of this.#member.wraps) {
      const pin = wrap.pins.find((it) => it.matches(msg) && it.isRelatedTo(remote))
      if (!pin || this.#internals.hasPassed(wrap, seneca)) continue
      throw this.#needsClient(
        remote,
        `this message for another member's ${remote.name} would skip wrap('${pin.name}'); call ` +
          `client({ type: 'grapevine', pin: '${pin.name}' }) and your other clients before the wrap`,
      )
    }
  }

  /**
   * Whether a message that a gateway may have checked can go to a `remote` action: the one that was
   * judged, a prior of it, or one that a hook has chosen without the help of the request's fields.
   * @param {Pattern} remote
   * @param {Route} route
   */
  #isAsChecked(remote, { entry, chosen, received, needsData }) {
    if (entry === undefined || remote.name === chosen.name) return true
    if (remote.covers(chosen)) return this.#routes.isLocal(chosen)
    return !remote.matches(received) && !needsData(remote)
  }

  /**
   * @param {() => boolean} mustWait
   * @param {Message} message
   * @param {{ hasFallback: boolean }} options
   */
  #holdWhile(mustWait, { seneca, meta }, { hasFallback }) {
    return this.#directory.holdWhile(mustWait, meta, { hasFallback, isNested: isNested(seneca) })
  }

  /**
   * Has another member run `pattern` or a more specific one, and replies with the result.
   * @param {Pattern} pattern
   * @param {Message} message
   * @param {Target & { route?: Route }} options
   */
  async #forward(pattern, { seneca, msg, meta, reply }, { skip, route, ...target }) {
    const request = this.#directory.isObserved(pattern) ? 'tell_all' : 'act'
    if (request === 'tell_all') {
      // Every matching observer gets the message, but no other action that its data matches.
      const isUnrelated = (/** @type {Pattern} */ other) =>
        !this.#directory.isObserved(other) && !other.covers(pattern)
      skip = [...(skip ?? []), ...this.#routes.offeredFor(msg).filter(isUnrelated)]
    }
    const call = new OutgoingCall({
      timeout: timeLeft(meta),
      signal: undefined,
      parent: parentOf(seneca),
      detached: Boolean(msg.detached$),
    })
    const fields = {
      at_least: pattern,
      // A more specific action that this process hasn't heard of yet may be a denied one.
      exact: route?.entry !== undefined || target.isDeparted ? true : undefined,
      has_fallback: target.hasFallback,
      as_fallback: target.standsFor && true,
      skip: skip && distinct([...skip, ...(route?.passed ?? [])]),
      transaction: String(meta.tx),
      ...(route?.patternKeys && keepData(seneca.util.clean(msg), pattern, route)),
    }
    const send = () => this.#member.send(request, call, msg, meta, fields)
    const result = await this.#member.calls.send(call, send)
    process.nextTick(reply, null, reviveEntities(this.#seneca, result, msg.ent))
  }

  /**
   * What restricts a message that is a checked one, or continues one or an incoming call.
   * @param {Message} message
   * @returns {Route | undefined}
   */
  #continuedRoute({ seneca }) {
    const origin = [seneca[CHECKED], seneca[INCOMING]].find(
      (it) => it?.sender && this.#internals.isPriorChain(it.sender, seneca),
    )
    if (!origin) return undefined
    const { received, route } = origin
    // Go by the key, because a value that a hook has changed may only have been cleaned up.
    const isData = (/** @type {string} */ key) =>
      route.patternKeys?.includes(key) === false && key in received
    const needsData = (/** @type {Pattern} */ { fields }) => Object.keys(fields).some(isData)
    return { ...route, received, isData, needsData }
  }
}

/**
 * Answers a prior that has no action. The empty result would look like a store's success.
 * @param {Message} message
 */
function endChain({ msg, meta, reply }) {
  if (meta.dflt) reply(null, { ...meta.dflt })
  else if (isForStore(msg)) reply(errorForSeneca(refused('act_not_found', NO_STORE)))
  else reply(null, null)
}

/**
 * The incoming call on whose behalf a message is sent, if any.
 * @param {Seneca} seneca
 */
function parentOf(seneca) {
  const call = seneca[INCOMING]?.call
  if (!call) return currentCall()
  return !call.isAnswered || timedOut.has(call) ? call : undefined
}

/**
 * Whether a message must run in this process, and without waiting for the cluster. The `pattern` of
 * its local action, if any, says more about that than its own fields, which may come from a caller.
 * @param {Seneca} seneca
 * @param {Fields} msg
 * @param {any} pattern
 */
function staysLocal(seneca, msg, pattern) {
  if (isMarkedLocal(seneca, msg)) return true
  return pattern ? isBuiltIn(pattern) : isBuiltIn(msg) && !isNested(seneca)
}

/**
 * @param {Fields} msg
 * @param {Fields} fields
 */
function hasOnlyKeysOf(msg, fields) {
  return Object.keys(msg).every((key) => key.endsWith('$') || key in fields)
}

/** @param {Seneca} seneca */
function isNested(seneca) {
  return Boolean(seneca[INCOMING] ?? currentCall())
}

/**
 * Splits a message for the `next` pattern, so that the data of an incoming call remains data.
 * @param {Fields} msg
 * @param {Pattern} next
 * @param {Route} route
 */
function keepData(msg, next, { patternKeys = [], isData }) {
  // A hook may have added a key in order to choose the next action.
  const added = Object.keys(next.fields).filter((key) => !isData(key))
  const named = [...patternKeys, ...added].map((key) => [key, msg[key]])
  return { message: Object.fromEntries(named), data: msg }
}

/** @param {Pattern[]} patterns */
function distinct(patterns) {
  return [...new Map(patterns.map((pattern) => [pattern.name, pattern])).values()]
}

/**
 * @param {Promise<unknown>} promise
 * @param {Message} message
 */
function failOnError(promise, { reply }) {
  promise.catch((error) => process.nextTick(reply, errorForSeneca(error)))
}

module.exports = { INCOMING, Router, failOnError, timedOut }
