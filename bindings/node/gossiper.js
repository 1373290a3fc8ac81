'use strict'
// The interface of the original `grapevine` package. docs/guide/MIGRATING.md lists the differences.

const { EventEmitter } = require('node:events')
const { inherits } = require('node:util')
const { encodedBytes } = require('./encoded-size')
const { refused } = require('./errors')
const { GossiperAgent, peerName } = require('./gossiper-agent')
const { Peer } = require('./mirror')
const { checkSecurityOption, checkNoMore } = require('./settings')

const MAX_KEY_BYTES = 256
const RESERVED_PREFIX = 'grapevine/'
// `setTimeout` fires immediately if it is given a longer delay.
const MAX_TIMER_MS = 2 ** 31 - 1
const ADAPTER_OPTIONS = ['newServerAdapter', 'newSocketAdapter']
const TLS_OPTIONS = ['key', 'cert', 'ca', 'pfx']
// The original package accepts these, but they only matter with TLS.
const IGNORED_OPTIONS = ['rejectUnauthorized', 'secureProtocol']
const OPTIONS = [
  'address',
  'emitUpdateOnHeartBeat',
  'port',
  'presharedKey',
  'program',
  'secure',
  'seeds',
  'settings',
  'type',
]
const PROTOCOL_METHODS = [
  'gossip',
  'gossipToPeer',
  'handleMessage',
  'requestMessage',
  'firstResponseMessage',
  'secondResponseMessage',
]
const NO_ADAPTERS =
  'members talk over UDP, so there are no socket or server adapters; remove them, ' +
  'and set presharedKey if they were there for encryption'

const agents = new WeakMap()
const presharedKeys = new WeakMap()

// This isn't a `class`, because older applications inherit with `Gossiper.call(this, options)`.
function Gossiper(portOrOptions, ...extra) {
  checkNoMore(extra)
  EventEmitter.call(this)
  const options =
    typeof portOrOptions === 'number' ? { port: portOrOptions } : (portOrOptions ?? {})
  checkOptions(options)
  this.address = options.address || '127.0.0.1'
  this.port = options.port
  this.seeds = options.seeds || []
  this.secure = options.secure
  this.emitUpdateOnHeartBeat = options.emitUpdateOnHeartBeat || false
  this.beatHeart = true
  this.started = false
  this.peer_name = peerName(this.address, this.port)
  if (this.seeds.includes(this.peer_name)) throw new Error('cannot specify self as seed')
  this.my_state = new Peer(this.peer_name)
  this.my_state.updateLocal = (key, value, expires) => setLocal(this, String(key), value, expires)
  this.peers = { [this.peer_name]: this.my_state }
  agents.set(this, new GossiperAgent(this, options))
  if ('presharedKey' in options) this.presharedKey = options.presharedKey
}
inherits(Gossiper, EventEmitter)

Object.assign(Gossiper.prototype, {
  start(callback, ...extra) {
    if ([callback, ...extra].some((argument) => argument && typeof argument !== 'function'))
      throw new TypeError('start() takes only a callback; pass the options to the constructor')
    const succeed = () => {
      callback?.(undefined, this)
      this.emit('started', this)
    }
    const fail = (error) => (callback ? callback(error, this) : this.emit('error', error))
    const problem = problemBeforeStart(this)
    const started = problem ? Promise.reject(problem) : agents.get(this).start()
    // Outside of the promise, an exception in a callback is an ordinary uncaught exception.
    started.then(
      () => process.nextTick(succeed),
      (error) => process.nextTick(fail, error),
    )
  },

  stop(callback) {
    const stopped = agents.get(this).stop()
    if (callback) stopped.then(() => process.nextTick(callback))
  },

  setLocalState(key, value, expires) {
    this.my_state.updateLocal(key, value, expires)
  },

  getLocalState(key) {
    return this.my_state.getValue(key)
  },

  peerKeys(peer) {
    return findPeer(this, peer)?.getKeys() ?? []
  },

  peerValue(peer, key) {
    const found = findPeer(this, peer)
    if (key === undefined || key === null) throw new Error('must specify a key')
    return found?.getValue(key)
  },

  allPeers() {
    const names = Object.keys(this.peers).filter((name) => name !== this.peer_name)
    return names.sort()
  },

  livePeers() {
    return this.allPeers().filter((name) => this.peers[name].alive)
  },

  deadPeers() {
    return this.allPeers().filter((name) => !this.peers[name].alive)
  },

  handleNewPeers(peers) {
    const seeds = Object.keys(peers)
    this.seeds = [...new Set([...this.seeds, ...seeds])]
    if (seeds.length > 0) agents.get(this).join(seeds)
  },
})

for (const name of PROTOCOL_METHODS) {
  Gossiper.prototype[name] = () => {
    throw unsupported(`${name}()`, 'the agent runs the protocol by itself; remove the call')
  }
}

Object.defineProperties(Gossiper.prototype, {
  // An accessor also keeps the key out of `console.log(gossiper)`.
  presharedKey: {
    get() {
      return presharedKeys.get(this)
    },
    set(key) {
      if (agents.get(this).isWanted)
        throw refused('config', 'set presharedKey before start(), or stop() first')
      const isValid = (typeof key === 'string' || Buffer.isBuffer(key)) && key.length > 0
      if (!isValid) throw new TypeError('presharedKey must be a string or a Buffer, and not empty')
      presharedKeys.set(this, key)
    },
  },
  server: {
    get() {
      throw unsupported(
        'server',
        "there is no TCP server; use `started`, and the events 'started' and 'error'",
      )
    },
  },
})

/** Creates a Gossiper that encrypts with `options.presharedKey`, and passes it to `callback`. */
function simpleSecureGossiper(options, callback) {
  try {
    process.nextTick(callback, null, new Gossiper({ ...options, secure: true }))
  } catch (error) {
    process.nextTick(callback, error)
  }
}

function ServerAdapter() {
  throw unsupported('ServerAdapter', NO_ADAPTERS)
}

function SocketAdapter() {
  throw unsupported('SocketAdapter', NO_ADAPTERS)
}

function checkOptions(options) {
  const { port, seeds, type, settings } = options
  if (typeof port !== 'number') throw new Error('must specify a port')
  if (!Number.isInteger(port) || port < 0 || port > 65535)
    throw new RangeError('the port must be 0 to 65535')
  if (seeds && !Array.isArray(seeds))
    throw new TypeError("seeds must be an array, such as ['127.0.0.1:9000']")
  const adapter = ADAPTER_OPTIONS.find((name) => options[name])
  if (adapter) throw unsupported(`the option ${adapter}`, NO_ADAPTERS)
  if (/tls|ssl/i.test(type) || TLS_OPTIONS.some((name) => name in options)) {
    throw unsupported(
      'TLS',
      'remove type, key, cert, ca and pfx, and give every member the same presharedKey',
    )
  }
  const known = [...OPTIONS, ...ADAPTER_OPTIONS, ...TLS_OPTIONS, ...IGNORED_OPTIONS]
  const unknown = Object.keys(options).find((name) => !known.includes(name))
  if (unknown !== undefined) {
    const advice = `there are: ${OPTIONS.join(', ')}; a key file goes in settings.key_file`
    throw new TypeError(`unknown option ${unknown}; ${advice}`)
  }
  checkSecurityOption(settings ?? {}, 'key_file')
  for (const name of ['bind', 'seed', 'set']) {
    if (settings?.[name] === undefined) continue
    throw unsupported(
      `settings.${name}`,
      'use the options address, port and seeds, and setLocalState()',
    )
  }
}

/** Checks the properties that a program can still change after the constructor. */
function problemBeforeStart({ secure, presharedKey, beatHeart }) {
  if (secure && presharedKey === undefined) {
    const advice = 'give every member the same one, such as the output of `npx grapevine keygen`'
    return refused('config', `a secure Gossiper needs the presharedKey option; ${advice}`)
  }
  if (!beatHeart)
    return unsupported('beatHeart = false', 'call stop() to make a member look failed')
}

function setLocal(gossiper, key, value, expires) {
  // As in the original package, peers receive null for a value that JSON can't represent, such as
  // undefined.
  const json = JSON.stringify(value) ?? 'null'
  checkEntry(key, json, agents.get(gossiper).maxValueBytes)
  const { entries } = gossiper.my_state
  const previous = entries.get(key)
  clearTimeout(previous?.timer)
  const hasExpiry = typeof expires === 'number' && !Number.isNaN(expires)
  const deadline = hasExpiry ? performance.now() + (expires - Date.now()) : Infinity
  const entry = { value, json, expires, deadline, version: (previous?.version ?? 0) + 1 }
  entries.set(key, entry)
  if (deadline < Infinity) expireLater(gossiper, key, entry)
  agents.get(gossiper).publish(key)
  agents.get(gossiper).report('update', gossiper.my_state, key, value, expires)
}

function checkEntry(key, json, maxValueBytes) {
  const keyBytes = Buffer.byteLength(key)
  if (keyBytes > MAX_KEY_BYTES) {
    throw refused(
      'key_too_long',
      `the key is ${keyBytes} bytes long (the limit is ${MAX_KEY_BYTES}); shorten it`,
    )
  }
  if (key.startsWith(RESERVED_PREFIX)) {
    throw refused(
      'reserved_key',
      `keys that start with ${RESERVED_PREFIX} are reserved; rename ${key}`,
    )
  }
  const valueBytes = encodedBytes(json)
  if (valueBytes > maxValueBytes) {
    const size = `${valueBytes} bytes long when encoded (the limit is ${maxValueBytes})`
    const advice = "split it across several keys, or raise 'limits.value_bytes' on every member"
    throw refused('value_too_large', `the value of ${key} is ${size}; ${advice}`)
  }
}

// Peers need not be told, because they have received the TTL along with the value.
function expireLater(gossiper, key, entry) {
  const { my_state: own } = gossiper
  const expire = () => {
    if (own.entries.get(key) !== entry) return
    if (performance.now() < entry.deadline) return expireLater(gossiper, key, entry)
    own.entries.delete(key)
    agents.get(gossiper).report('expire', own, key, entry.value, entry.expires)
  }
  const delay = Math.min(Math.max(entry.deadline - performance.now(), 1), MAX_TIMER_MS)
  entry.timer = setTimeout(expire, delay).unref()
}

function findPeer({ peers }, name) {
  if (!name) throw new Error('must specify a peer')
  return Object.hasOwn(peers, name) ? peers[name] : undefined
}

function unsupported(what, advice) {
  return refused('unsupported', `Gossiper does not support ${what}: ${advice}`)
}

module.exports = { Gossiper, ServerAdapter, SocketAdapter, simpleSecureGossiper }
