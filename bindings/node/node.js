'use strict'
// A member of a cluster: an own agent in a child process, or the running agent of this host.

const { mkdtempSync, rmSync } = require('node:fs')
const { tmpdir } = require('node:os')
const { join, resolve } = require('node:path')
const { setTimeout: sleep } = require('node:timers/promises')
const { inspect } = require('node:util')
const { connectAgent, spawnAgent } = require('./agent')
const { GrapevineError, checkOptions, milliseconds, refused } = require('./errors')
const { OwnKeys } = require('./keys')
const { Link } = require('./link')
const { defaultControl, findProgram } = require('./locate')
const { parsePattern } = require('./pattern')
const { argumentsOf, environment } = require('./settings')
const { EventQueue, Stream, View } = require('./streams')
const { CALLS, CALLS_OF_HANDLER, Slots, countdown, isOverloaded, notSent, repeat } = require('./waiting')

const START_MS = 60_000
const ATTACH_MS = 10_000
const WAIT_MS = 10_000
const CALL_MS = 22_222
// After a restart of the agent, calls wait this long for their action to be offered again.
const SETTLE_MS = 5000
// Requests wait this long for a restarted agent to join, or half of their time-out.
const REJOIN_MS = 2000
const HEALTH_CHECK_MS = 50
const FILTER_OPTIONS = ['zone', 'withKeys', 'withValues', 'withoutSelf']
const ACT_OPTIONS = ['timeout', 'idempotent', 'shard', 'to', 'custom', 'prior', 'context']
const TELL_OPTIONS = ['timeout', 'idempotent', 'custom', 'prior', 'context']

/** For each call that a handler has received: its connection, its number, and its slots. */
const contexts = new WeakMap()
/** The folders with the control sockets of own agents. */
const folders = new Set()
process.on('exit', () => folders.forEach(removeFolder))

class Node {
  /** The gossip address of the member, as a seed for others. It can change until the member has joined. */
  addr
  /** The name of the member, or its address if it has none. */
  name
  #link
  #connect
  #timeout
  #isAttached
  #keys
  // The pattern and the handler of each action, by the id of the pattern.
  #actions = new Map()
  #slots = new Slots(CALLS)
  #streams = new Set()
  #reconnectedAt = -Infinity
  #leaving

  /** Use `start` or `attach`. */
  constructor({ open, connect, timeout, isAttached }) {
    this.#connect = connect
    this.#timeout = timeout
    this.#isAttached = isAttached
    this.#keys = isAttached ? new OwnKeys() : undefined
    this.#link = new Link({
      open,
      setUp: (agent) => this.#setUp(agent),
      onEvent: (event, agent) => event.event === 'call' && this.#answer(event, agent),
      // Waiting does not help a user who may not use the socket.
      reconnects: ({ details }) => isAttached && (this.addr !== undefined || details?.cause !== 'EACCES'),
    })
  }

  static async open(options) {
    const node = new Node(options)
    try {
      await node.#link.connected(options.timeout)
    } catch (error) {
      await node.#link.close()
      throw error
    }
    return node
  }

  // Members

  async waitJoined(options = {}) {
    return this.#waitForJoin('wait_joined', { timeout_ms: waitTime(options) })
  }

  async join(seeds, options = {}) {
    const list = [].concat(seeds ?? [])
    if (list.length === 0 || list.some((seed) => typeof seed !== 'string')) {
      throw new TypeError("join needs at least one seed, as a string; waitJoined waits for the node's own join")
    }
    return this.#waitForJoin('join', { seeds: list, timeout_ms: waitTime(options) })
  }

  async #waitForJoin(name, fields) {
    const { alive } = await this.#request(name, fields)
    // The address is final now. If the agent has just ended, the next connection asks for it.
    Object.assign(this, await this.#link.agent?.identity().catch(() => {}))
    return alive
  }

  async members(options = {}) {
    const { keys } = checkOptions(options, ['states', ...FILTER_OPTIONS, 'keys'])
    return (await this.#request('members', { filter: filterOf(options), keys })).members
  }

  async owners(key, options = {}) {
    const { count, spread } = checkOptions(options, ['count', 'spread', ...FILTER_OPTIONS])
    return (await this.#request('owners', { key, count, spread, filter: filterOf(options) })).members
  }

  async ping(member, options = {}) {
    const timeout = milliseconds('timeout', checkOptions(options, ['timeout']).timeout)
    return (await this.#request('ping', { peer: member, timeout_ms: timeout })).round_trip_ms
  }

  // Keys

  async set(key, value, options = {}) {
    const ttl = milliseconds('ttl', checkOptions(options, ['ttl']).ttl)
    const json = jsonOf(key, value)
    const { version } = await this.#request('set', { key, value: JSON.parse(json), ttl_ms: ttl })
    this.#keys?.set(key, json, ttl)
    return version
  }

  async update(changes) {
    const { set = {}, delete: deleted = [] } = checkOptions(changes, ['set', 'delete'])
    const entries = entriesOf('set', set).map(([key, value]) => [key, jsonOf(key, value)])
    const copy = Object.fromEntries(entries.map(([key, json]) => [key, JSON.parse(json)]))
    await this.#request('update', { set: copy, delete: deleted })
    const update = Symbol()
    for (const [key, json] of entries) this.#keys?.set(key, json, undefined, update)
    for (const key of deleted) this.#keys?.delete(key)
  }

  async delete(key) {
    await this.#request('delete', { key }).catch(unless('not_found'))
    this.#keys?.delete(key)
  }

  async get(key, options = {}) {
    const { member } = checkOptions(options, ['member'])
    return (await this.#request('get', { key, peer: member }).catch(unless('not_found')))?.value
  }

  async find(prefix = '') {
    return (await this.#request('find', { prefix })).found
  }

  async findKey(key) {
    if (typeof key !== 'string') throw new TypeError('the key must be a string')
    return (await this.#request('find', { key })).found
  }

  watch(prefix = '') {
    const joined = async (agent) => {
      // The keys of this node are set again before its own link is ready.
      await this.#link.connected(this.#timeout).catch(() => {})
      await untilJoined(agent, Infinity)
    }
    return this.#stream(prefix, new View(prefix, joined))
  }

  subscribe(prefix = '') {
    return this.#stream(prefix, new EventQueue(prefix, (agent) => untilJoined(agent, Infinity)))
  }

  // Calls

  async act(message, data, options = {}) {
    const reply = await this.#call('act', message, data, checkOptions(options, ACT_OPTIONS))
    return reply.result
  }

  async tellAll(message, data, options = {}) {
    const reply = await this.#call('tell_all', message, data, checkOptions(options, TELL_OPTIONS))
    return reply.sent
  }

  async #call(name, message, data, { timeout, context, custom, ...fields }) {
    if (typeof fields.shard === 'number') fields.shard = String(fields.shard)
    if (context !== undefined && !contexts.has(context)) {
      throw new TypeError('context must be the second argument of a handler')
    }
    const handled = contexts.get(context)
    const timeLeft = countdown(milliseconds('timeout', timeout) ?? CALL_MS)
    const fieldsFor = (agent) => {
      // The agent knows a call only until it is answered, and a restarted agent not at all.
      const for_call = handled?.agent === agent ? handled.number : undefined
      if (fields.prior && for_call === undefined) {
        throw refused('invalid_message', 'prior needs the context of a call that is not answered yet')
      }
      if (timeLeft() === 0) throw notSent()
      return {
        ...fields,
        message,
        data: data ?? undefined,
        for_call,
        custom: custom ?? (for_call === undefined ? context?.custom : undefined),
        // Without the option, the agent's setting `service.timeout` applies.
        timeout_ms: timeout === undefined ? undefined : timeLeft(),
      }
    }
    const send = () => {
      return this.#link.request(name, fieldsFor, Math.min(this.#timeout, timeLeft()), fields.idempotent === true)
    }
    const mayRepeat = (error) => isOverloaded(error) || (!fields.prior && this.#mayBeOfferedSoon(error))
    const slots = handled?.agent ? handled.slots : this.#slots
    return slots.run(timeLeft(), () => repeat(send, timeLeft, mayRepeat))
  }

  async waitFor(message, options = {}) {
    const timeLeft = countdown(waitTime(options))
    const send = () => this.#request('wait_for', () => ({ message, timeout_ms: timeLeft() }))
    return (await repeat(send, timeLeft, isOverloaded)).found
  }

  async serve(pattern, handler) {
    if (typeof handler !== 'function') throw new TypeError('the handler must be a function')
    const { id, fields } = parsePattern(pattern)
    const agent = await this.#link.connected(this.#timeout)
    if (this.#leaving) throw refused('stopped', 'the node was closed')
    if (this.#actions.has(id)) throw refused('already_served', `this node serves ${JSON.stringify(fields)} already`)
    this.#actions.set(id, { fields, handler })
    try {
      await agent.serve(fields).catch((error) => {
        // The next connection serves all patterns.
        if (error !== agent.problem && error.code !== 'stopped') throw error
        return this.#link.connected(this.#timeout, agent)
      })
    } catch (error) {
      this.#actions.delete(id)
      throw error
    }
  }

  // Monitoring

  async stats() {
    return (await this.#request('stats')).stats
  }

  async health() {
    const { health, ready } = await this.#request('health')
    return { health, ready }
  }

  async metrics() {
    return (await this.#request('metrics')).metrics
  }

  // The end

  leave() {
    return (this.#leaving ??= this.#leave())
  }

  close() {
    return this.leave()
  }

  async #leave() {
    await Promise.all([...this.#streams].map((stream) => stream.return()))
    const agent = this.#link.agent
    // An own agent waits for running handlers when it leaves. They can still make requests.
    if (this.#isAttached) await agent?.withdraw()
    else await agent?.close()
    await this.#link.close()
  }

  #request(name, fields) {
    return this.#link.request(name, fields, this.#timeout)
  }

  async #setUp(agent) {
    // An own agent writes all events to its output. A prefix without keys leaves out most of them.
    if (!this.#isAttached) await agent.request('subscribe', { prefix: 'grapevine/none' })
    const identity = await agent.identity()
    if (this.addr !== undefined) await this.#restore(agent)
    Object.assign(this, identity)
    agent.followIdentity((current) => Object.assign(this, current))
  }

  async #restore(agent) {
    const warn = (error) => {
      if (error === agent.problem || error.code === 'stopped') throw error
      process.emitWarning(`cannot restore a key or pattern at the restarted Grapevine agent: ${error.message}`)
    }
    await this.#keys.restore(agent, warn)
    // Without a ready link, `leave` could not wait for handlers. So serve as the last step.
    await untilJoined(agent, Math.min(REJOIN_MS, this.#timeout / 2))
    if (this.#leaving) return
    await Promise.all([...this.#actions.values()].map(({ fields }) => agent.serve(fields).catch(warn)))
    this.#reconnectedAt = performance.now()
  }

  #mayBeOfferedSoon({ code, notRun }) {
    return code === 'act_not_found' && notRun && performance.now() - this.#reconnectedAt < SETTLE_MS
  }

  #stream(prefix, source) {
    if (typeof prefix !== 'string') throw new TypeError('the prefix must be a string')
    if (this.#leaving) throw refused('stopped', 'the node was closed')
    const stream = new Stream(source, { open: this.#connect, reconnects: () => this.#isAttached })
    this.#streams.add(stream)
    stream.ended.then(() => this.#streams.delete(stream))
    return stream
  }

  async #answer({ call: number, pattern, message, custom, transaction, timeout_ms }, agent) {
    const call = { pattern, custom, transaction, timeout: timeout_ms }
    const handled = { agent, number, slots: new Slots(CALLS_OF_HANDLER) }
    contexts.set(call, handled)
    let answer
    try {
      const action = this.#actions.get(parsePattern(pattern).id)
      if (!action) throw refused('act_not_found', `no handler for ${pattern}`)
      answer = { result: (await action.handler.call(undefined, message, call)) ?? null }
    } catch (error) {
      answer = { error: describe(error) }
    }
    handled.agent = undefined
    await agent.answer(number, answer)
  }
}

/** Starts an own node. Resolves once its sockets are bound; it may not have joined yet. */
async function start({ program, ...settings } = {}) {
  const { control: chosen, ...others } = settings
  const args = argumentsOf(others)
  const folder = chosen ? undefined : mkdtempSync(join(tmpdir(), 'grapevine-node-'))
  if (folder) folders.add(folder)
  const control = resolve(chosen || join(folder, 'control.sock'))
  const open = () => {
    const transport = spawnAgent(findProgram(program), [`--control=${control}`, ...args], environment())
    if (folder) transport.ended.then(() => removeFolder(folder))
    return transport
  }
  try {
    return await Node.open({ open, connect: () => connectAgent(control), timeout: START_MS, isAttached: false })
  } catch (error) {
    // The program ends with status 2 if its options are invalid.
    throw error.details?.status === 2 ? refused('config', error.message) : error
  }
}

/** Attaches to the agent of this host. Waits for it up to `timeout`. */
async function attach(options = {}) {
  const { control = process.env.GRAPEVINE_CONTROL, timeout = ATTACH_MS } = checkOptions(options, ['control', 'timeout'])
  // The path must stay valid if the process changes its working directory.
  let path = control ? resolve(control) : undefined
  let node
  const open = async () => {
    // Once attached, stay with this agent: another one may belong to another cluster.
    if (!control && !node) path = await defaultControl()
    if (path) return connectAgent(path)
    throw refused('no_agent', 'no Grapevine agent runs; start `grapevine agent`, or set GRAPEVINE_CONTROL')
  }
  node = await Node.open({ open, connect: open, timeout: milliseconds('timeout', timeout), isAttached: true })
  return node
}

async function untilJoined(agent, ms) {
  const timeLeft = countdown(ms)
  while ((await agent.request('health')).health === 'joining' && timeLeft() > 0) await sleep(HEALTH_CHECK_MS)
}

/** The timeout in the options of a method that waits. */
function waitTime(options) {
  return milliseconds('timeout', checkOptions(options, ['timeout']).timeout) ?? WAIT_MS
}

/** The `filter` of a request, from the options of `members` or `owners`. */
function filterOf({ states, zone, withKeys, withValues, withoutSelf }) {
  // JSON would drop an undefined value, and the filter would then select too many members.
  for (const [key, value] of entriesOf('withValues', withValues ?? {})) jsonOf(key, value)
  const list = (items) => (typeof items === 'string' ? [items] : items)
  return { states: list(states), zone, with_keys: list(withKeys), with_values: withValues, without_self: withoutSelf }
}

/** The entries of a plain object. JSON would turn anything else, such as a Map, into an empty one. */
function entriesOf(name, object) {
  if (Object.prototype.toString.call(object) !== '[object Object]') {
    throw new TypeError(`${name} must be a plain object; for a Map, use Object.fromEntries`)
  }
  return Object.entries(object)
}

function removeFolder(folder) {
  folders.delete(folder)
  rmSync(folder, { recursive: true, force: true })
}

function jsonOf(key, value) {
  const json = JSON.stringify(value)
  if (json === undefined) throw new TypeError(`the value of ${key} cannot be written as JSON`)
  return json
}

/** A handler for rejections that ignores errors with this code. */
function unless(code) {
  return (error) => {
    if (error.code !== code) throw error
  }
}

/** The error of a handler, for its caller. */
function describe(error) {
  const { code, message, details, notRun } = Object(error)
  return {
    code: typeof code === 'string' ? code : 'act_execute',
    message: typeof message === 'string' ? message : inspect(error),
    details,
    // If a call of the handler was not run, the handler itself has run all the same.
    ...(notRun === true && !(error instanceof GrapevineError) && { not_run: true }),
  }
}

module.exports = { Node, attach, start }
