'use strict'
// The agent behind a `Gossiper`: starts it, publishes the local keys, and replaces it if it exits.

const { scrypt } = require('node:crypto')
const { lookup } = require('node:dns/promises')
const { isIPv6 } = require('node:net')
const { setTimeout: sleep } = require('node:timers/promises')
const { promisify } = require('node:util')
const { Agent } = require('./agent')
const { refused } = require('./errors')
const { LinkedMap } = require('./linked-map')
const { findProgram } = require('./locate')
const { Mirror } = require('./mirror')
const { isDenied, notPermitted } = require('./permissions')
const { argumentsOf, environment, normalize } = require('./settings')
const { spawnAgent } = require('./transport')
const { checkVariables, isDeclined } = require('./unread-variables')
const { Json, fitIntegers } = require('./values')
const { Deadline } = require('./waiting')

// The original package stops immediately, and accepts values of any size from its peers.
const DEFAULTS = { leave_timeout: 1000, 'limits.value_bytes': 4 << 20 }
// What other kinds of member accept by default.
const VALUE_BYTES = 65_536
// The number of keys that are sent to the agent before waiting for its replies.
const WINDOW = 64
// A restarted agent also contacts this many of the peers that were alive, as it may have no seeds.
const REMEMBERED_PEERS = 8
// Give up if the agent exits this many times without ever running for STABLE_MS.
const MAX_RESTARTS = 5
const STABLE_MS = 10_000
const RESTART_DELAY_MS = 100
const TICK_MS = 1000
// The agent's refusal to admit other hosts, whose advice doesn't mention `presharedKey`.
const NEEDS_KEY = /without an encryption key/
// How to pass each setting that a variable may ask for.
const OPTION_NAMES = {
  seed: 'seeds',
  key_file: 'settings.key_file',
  data_dir: 'settings.data_dir',
  pin: 'settings.pin',
}
const HEARTBEAT = '__heartbeat__'
// Every member has to derive the same key, so changing any of this splits running clusters.
const SCRYPT = { salt: 'grapevine-cluster Gossiper', bytes: 32, cost: { N: 16384, r: 8, p: 1 } }

/** For each port, the latest `stop`. Programs reuse a port without waiting for its callback. */
const stops = new Map()

class GossiperAgent {
  /** True from `start` until `stop` or a failure. */
  isWanted = false
  #gossiper
  #options
  #firstSeeds
  #mirror
  #agent
  // Starts, stops and restarts run one after the other.
  #lastStep = Promise.resolve()
  // The local keys that the agent has yet to be told about, the oldest change first.
  #unsent = new LinkedMap()
  #inFlight = 0
  #restarts = 0
  #ticker
  #ticks = 0
  #bytesSent = new Map()

  constructor(gossiper, { program, seeds, settings }) {
    this.#gossiper = gossiper
    this.#options = { program, seeds, settings }
    this.#mirror = new Mirror(gossiper.peers, (...report) => this.report(...report))
  }

  /** The largest value that this member may set, which its peers have to accept. */
  get maxValueBytes() {
    const settings = normalize(this.#options.settings ?? {})
    return Number(settings['limits.value_bytes'] ?? VALUE_BYTES)
  }

  start() {
    const portIsFree = stops.get(this.#gossiper.port)
    this.isWanted = true
    return this.#enqueue(async () => {
      // An earlier step may have reset it.
      this.isWanted = true
      await portIsFree
      this.#restarts = 0
      if (this.#agent) return
      await this.#open().catch((error) => {
        this.#markStopped()
        throw error
      })
    })
  }

  stop() {
    const { port } = this.#gossiper
    this.isWanted = false
    const stopped = this.#enqueue(async () => {
      // These writes were accepted, so they have to go ahead of the leave.
      if (this.#agent) this.#send(Infinity)
      await this.#detach()?.close()
      this.#markStopped()
    })
    const all = Promise.all([stops.get(port), stopped]).then(() => {
      if (stops.get(port) === all) stops.delete(port)
    })
    if (port !== 0) stops.set(port, all)
    return stopped
  }

  /** Sends the current state of a local key to the agent, now or as soon as there is room. */
  publish(key) {
    if (!this.#agent) return
    this.#unsent.delete(key)
    this.#unsent.set(key, key)
    this.#send()
  }

  /** Contacts more seeds. A later agent finds them in the Gossiper's `seeds`. */
  join(seeds) {
    this.#enqueue(() => {
      const agent = this.#agent
      agent?.request('join', { seeds }).catch((error) => {
        if (this.#isRefusal(agent, error)) process.emitWarning(error)
      })
    })
  }

  /** Emits a member event, both on the member and on the Gossiper. */
  report(event, peer, ...details) {
    const gossiper = this.#gossiper
    if (event === 'new_peer') return this.#emit(event, peer)
    process.nextTick(() => peer.emit(event, ...details))
    const isOwnUpdate = event === 'update' && peer === gossiper.my_state
    if (!isOwnUpdate) this.#emit(event, peer.name, ...details)
  }

  // Listeners run on a stack of their own, so one that throws can't leave the mirror half updated.
  #emit(...event) {
    process.nextTick(() => this.#gossiper.emit(...event))
  }

  #enqueue(step) {
    const done = this.#lastStep.then(step)
    this.#lastStep = done.catch(() => {})
    return done
  }

  async #open() {
    const gossiper = this.#gossiper
    const { address } = await lookup(gossiper.address).catch((error) => {
      throw isDenied(error) ? notPermitted(`look up ${gossiper.address}`, '--allow-net') : error
    })
    const settings = { ...DEFAULTS, ...normalize(this.#options.settings ?? {}) }
    settings.bind = peerName(address, gossiper.port)
    this.#firstSeeds ??= [...gossiper.seeds]
    const known = [...gossiper.seeds, ...gossiper.livePeers().slice(0, REMEMBERED_PEERS)]
    // A data directory remembers the peers, and would insist on seeds at the program's next start.
    const hasDataDir = Boolean(settings.data_dir) && !isDeclined('data_dir', settings.data_dir)
    settings.seed = hasDataDir ? this.#firstSeeds : [...new Set(known)]
    // Only an empty list that was asked for overrides GRAPEVINE_SEED.
    if (!this.#options.seeds && settings.seed.length === 0) delete settings.seed
    const { presharedKey } = gossiper
    const keys = presharedKey === undefined ? {} : { key_file: true }
    checkVariables({ ...settings, ...keys }, OPTION_NAMES)
    const args = argumentsOf(settings)
    const key = await deriveKey(presharedKey)
    const transport = spawnAgent(findProgram(this.#options.program), args, environment(), key)
    const agent = new Agent(transport, (event) => this.#take(agent, event))
    try {
      this.#setIdentity(await agent.identity())
    } catch (error) {
      await agent.close()
      throw NEEDS_KEY.test(error.message) ? keyIsMissing(settings.bind) : error
    }
    this.#attach(agent)
  }

  #attach(agent) {
    const gossiper = this.#gossiper
    const startedAt = performance.now()
    this.#agent = agent
    gossiper.started = true
    for (const key of gossiper.my_state.getKeys()) this.publish(key)
    // An agent that is still joining doesn't know the peers yet, which doesn't mean they are gone.
    const subscribed = agent.request('events')
    const joined = agent.request('wait_joined').catch(() => {})
    this.#repair(agent, Promise.all([subscribed, joined]))
    agent.followIdentity((identity) => this.#setIdentity(identity))
    this.#ticker = setInterval(() => this.#tick(agent), TICK_MS)
    agent.ended.then((problem) => {
      if (this.#agent !== agent) return
      this.#detach()
      if (performance.now() - startedAt >= STABLE_MS) this.#restarts = 0
      this.#enqueue(() => this.#restart(problem))
    })
  }

  #detach() {
    const agent = this.#agent
    this.#agent = undefined
    this.#unsent = new LinkedMap()
    this.#bytesSent.clear()
    this.#mirror.cancelRepair()
    clearInterval(this.#ticker)
    return agent
  }

  // A program written for the original package doesn't expect that its node can die on its own.
  async #restart(problem) {
    while (this.#restarts < MAX_RESTARTS) {
      await sleep(RESTART_DELAY_MS * 2 ** this.#restarts++)
      if (!this.isWanted || this.#agent) return
      process.emitWarning(
        `${problem.message}; restarting it for the Gossiper ${this.#gossiper.peer_name}`,
      )
      try {
        return await this.#open()
      } catch (error) {
        problem = error
      }
    }
    this.#markStopped()
    this.#emit('error', problem)
  }

  #markStopped() {
    this.isWanted = false
    this.#gossiper.started = false
  }

  #setIdentity({ addr }) {
    const gossiper = this.#gossiper
    delete gossiper.peers[gossiper.peer_name]
    gossiper.peers[addr] = gossiper.my_state
    gossiper.peer_name = addr
    gossiper.my_state.rename(addr)
    gossiper.port ||= gossiper.my_state.port
  }

  #take(agent, event) {
    if (agent !== this.#agent || event.peer === this.#gossiper.peer_name) return
    if (event.event === 'missed') this.#repair(agent)
    else this.#mirror.take(event)
  }

  #repair(agent, ready) {
    this.#mirror
      .repair((name, fields) => agent.request(name, fields), ready)
      .catch((error) => {
        if (this.#isRefusal(agent, error)) this.#emit('error', error)
      })
  }

  #send(window = WINDOW) {
    const agent = this.#agent
    while (this.#unsent.size > 0 && this.#inFlight < window) {
      this.#inFlight++
      this.#sendKey(agent, this.#unsent.shift()).finally(() => {
        this.#inFlight--
        this.#send()
      })
    }
  }

  async #sendKey(agent, key) {
    const { entries } = this.#gossiper.my_state
    const entry = entries.get(key)
    const ttl = Math.ceil((entry?.deadline ?? 0) - performance.now())
    const name = forAgent(JSON.stringify(key))
    // A deletion can only fail if there is nothing to delete.
    if (!entry || ttl <= 0) return agent.request('delete', { key: name }).catch(() => {})
    try {
      const ttl_ms = ttl <= Number.MAX_SAFE_INTEGER ? ttl : undefined
      await agent.request('set', { key: name, value: forAgent(entry.json), ttl_ms })
    } catch (error) {
      if (!this.#isRefusal(agent, error)) return
      // Otherwise this member would keep one value, and its peers another.
      if (entries.get(key) === entry) {
        entries.delete(key)
        this.publish(key)
      }
      this.#emit(
        'error',
        refused(error.code, `cannot share the key ${key}, so it was removed: ${error.message}`),
      )
    }
  }

  /** Whether the agent has rejected a request, as opposed to having ended. */
  #isRefusal(agent, error) {
    return agent === this.#agent && error !== agent.problem && error.code !== 'stopped'
  }

  // The agent doesn't report rounds or heartbeats, so these events summarize the last second.
  async #tick(agent) {
    const gossiper = this.#gossiper
    this.#ticks++
    this.#emit('gossip start')
    if (gossiper.emitUpdateOnHeartBeat) {
      for (const name of gossiper.livePeers())
        this.#emit('update', name, HEARTBEAT, this.#ticks, null)
    }
    if (gossiper.listenerCount('gossip') === 0) return
    const reply = await agent.request('members', {}, new Deadline(TICK_MS)).catch(() => {})
    if (!reply || agent !== this.#agent) return
    const before = this.#bytesSent
    this.#bytesSent = new Map(reply.members.map(({ peer, bytes_sent }) => [peer, bytes_sent]))
    for (const name of gossiper.allPeers()) {
      if (this.#bytesSent.get(name) > (before.get(name) ?? 0))
        this.#emit('gossip', gossiper.peers[name])
    }
  }
}

function peerName(address, port) {
  return isIPv6(address) ? `[${address}]:${port}` : `${address}:${port}`
}

function keyIsMissing(address) {
  return refused(
    'config',
    `without an encryption key, any host that can reach the Gossiper at ${address} could join the ` +
      'cluster; run `npx grapevine keygen` and give its output to every member as `presharedKey`, ' +
      'or if you trust everyone on the network, pass `settings: { allow_plaintext: true }`',
  )
}

/** Derives the encryption key, in the form that `grapevine keygen` prints. */
async function deriveKey(presharedKey) {
  if (presharedKey === undefined) return undefined
  const key = await promisify(scrypt)(presharedKey, SCRYPT.salt, SCRYPT.bytes, SCRYPT.cost)
  return key.toString('base64')
}

/** The original package accepts lone surrogates, but the agent doesn't, so they become U+FFFD. */
function forAgent(json) {
  const replace = (escape) => (escape === '\\\\' ? escape : '\ufffd')
  const replaced = json.replace(/\\\\|\\ud[89a-f]../g, replace)
  // Keys that differed only in their surrogates have become equal, and parsing keeps one of them.
  return replaced === json ? new Json(fitIntegers(json)) : JSON.parse(replaced)
}

module.exports = { GossiperAgent, peerName }
