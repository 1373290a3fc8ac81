'use strict'
// The class of the original `grapevine` package, with real agents.

const assert = require('node:assert/strict')
const { spawn } = require('node:child_process')
const { scryptSync } = require('node:crypto')
const { createSocket } = require('node:dgram')
const { once } = require('node:events')
const { readFileSync, readdirSync, rmSync, writeFileSync } = require('node:fs')
const { networkInterfaces } = require('node:os')
const { join } = require('node:path')
const { test } = require('node:test')
const { setTimeout: sleep } = require('node:timers/promises')
const { inherits, inspect, isDeepStrictEqual, promisify } = require('node:util')
const { Gossiper, ServerAdapter, SocketAdapter, simpleSecureGossiper } = require('..')
const { PROGRAM, defer, folder, until } = require('./support')

// Fast gossip, but no false failures on a busy machine.
const FAST = { interval: 100, 'detector.tolerance': 300, 'detector.isolation': 300, log: 'error' }
const EVENTS = ['new_peer', 'peer_alive', 'peer_failed', 'update', 'expire']

const start = (gossiper) => promisify(gossiper.start).call(gossiper)
const stop = (gossiper) => promisify(gossiper.stop).call(gossiper)

/** A Gossiper that isn't started yet. Its field `seen` has the arguments of its events, by name. */
function create(t, options = {}) {
  const gossiper = new Gossiper({ port: 0, ...options, settings: { ...FAST, ...options.settings } })
  gossiper.seen = Object.fromEntries(EVENTS.map((name) => [name, []]))
  for (const name of EVENTS) gossiper.on(name, (...details) => gossiper.seen[name].push(details))
  defer(t, () => stop(gossiper))
  return gossiper
}

/** Starts a Gossiper for each set of options, and waits for them to meet. The first is the seed. */
async function cluster(t, first, ...others) {
  const seed = await start(create(t, first))
  const joining = others.map((options) => start(create(t, { seeds: [seed.peer_name], ...options })))
  const all = [seed, ...(await Promise.all(joining))]
  await until('all have met', () =>
    all.every((member) => member.livePeers().length === others.length),
  )
  return all
}

function untilValue(reader, owner, key, value) {
  return until(`${key} arrives`, () =>
    isDeepStrictEqual(reader.peerValue(owner.peer_name, key), value),
  )
}

/** A wrapper that runs the agent and records its process ID, arguments and environment. */
function observedProgram() {
  const program = join(folder(), 'agent')
  const script = `#!/bin/sh
    echo $$ >"$0.pid"
    echo "$@" >"$0.args"
    env >"$0.env"
    exec '${PROGRAM}' "$@"`
  writeFileSync(program, script, { mode: 0o755 })
  const read = (what) => readFileSync(`${program}.${what}`, 'utf8')
  return { program, read, kill: () => process.kill(Number(read('pid')), 'SIGKILL') }
}

async function bindUdp(port) {
  const socket = createSocket('udp4')
  socket.bind(port, '127.0.0.1')
  try {
    await once(socket, 'listening')
    return socket
  } catch {
    socket.close()
  }
}

test('local state works without a start, also in an old-style subclass', async () => {
  function Subclass() {
    Gossiper.call(this, 1234)
  }
  inherits(Subclass, Gossiper)
  const gossiper = new Subclass()
  const value = { x: 1 }
  gossiper.setLocalState(7, value)
  assert.equal(gossiper.peer_name, '127.0.0.1:1234')
  assert.equal(gossiper.getLocalState('7'), value)
  assert.equal(gossiper.peerValue(gossiper.peer_name, 7), value)
  assert.deepEqual(gossiper.allPeers(), [])
  assert.deepEqual(gossiper.peerKeys('constructor'), [])
  assert.equal(gossiper.getLocalState('constructor'), undefined)
  assert.throws(() => gossiper.peerKeys(), /must specify a peer/)
  assert.throws(() => new Gossiper({}), /must specify a port/)
  await stop(gossiper)
})

test('what is not supported fails with advice', async (t) => {
  assert.throws(
    () => new Gossiper({ port: 1, newSocketAdapter() {} }),
    /newSocketAdapter.*remove them/,
  )
  assert.throws(() => new Gossiper({ port: 1, type: 'tls' }), /TLS.*presharedKey/)
  assert.throws(
    () => new Gossiper({ port: 1, settings: { bind: '::' } }),
    /use the options address/,
  )
  assert.throws(() => new ServerAdapter(), { code: 'unsupported' })
  assert.throws(() => new SocketAdapter(), { code: 'unsupported' })
  assert.throws(() => create(t).server, { code: 'unsupported' })
  assert.throws(() => create(t).gossip(), { code: 'unsupported' })
  await assert.rejects(start(create(t, { secure: true })), /needs the presharedKey option/)
  await assert.rejects(start(Object.assign(create(t), { beatHeart: false })), /call stop/)
})

test('three peers list each other, and report each update once', async (t) => {
  const all = await cluster(t, {}, {}, {})
  const [seed, owner, other] = all
  for (const member of all) {
    const names = all.filter((peer) => peer !== member).map((peer) => peer.peer_name)
    assert.deepEqual(member.allPeers(), names.sort())
    assert.deepEqual(
      member.seen.new_peer.map(([peer]) => `${peer.address}:${peer.port}`).sort(),
      names,
    )
  }
  owner.setLocalState('test', { x: 1 })
  for (const reader of [seed, other]) await untilValue(reader, owner, 'test', { x: 1 })
  owner.setLocalState('last', true)
  for (const reader of [seed, other]) {
    await untilValue(reader, owner, 'last', true)
    assert.deepEqual(reader.peerKeys(owner.peer_name), ['test', 'last'])
    assert.deepEqual(reader.seen.update, [
      [owner.peer_name, 'test', { x: 1 }, null],
      [owner.peer_name, 'last', true, null],
    ])
    assert.deepEqual(reader.seen.peer_alive, [])
  }
  assert.deepEqual(owner.seen.update, [])
})

test('keys set before and during the start arrive after new_peer', async (t) => {
  const [seed] = await cluster(t, {})
  const heard = []
  seed.on('new_peer', (peer) => peer.on('update', (key) => heard.push(key)))
  const owner = create(t, { seeds: [`localhost:${seed.port}`], address: '0.0.0.0', settings: { allow_plaintext: true } })
  owner.setLocalState('before', 1)
  owner.start()
  owner.setLocalState('during', 2)
  assert.deepEqual(await once(owner, 'started'), [owner])
  await untilValue(seed, owner, 'during', 2)
  await until('both have met', () => owner.allPeers().length > 0 && heard.length === 2)
  assert.deepEqual(owner.allPeers(), [seed.peer_name])
  assert.deepEqual(seed.allPeers(), [owner.peer_name])
})

test('a key expires once on each peer, including its owner', async (t) => {
  const all = await cluster(t, {}, {}, {})
  const [owner] = all
  owner.setLocalState('renewed', 1, Date.now() + 1000)
  owner.setLocalState('renewed', 2, Date.now() + 2 ** 40)
  owner.setLocalState('x', 'old')
  for (const member of all) await untilValue(member, owner, 'x', 'old')
  const expires = Date.now() + 1500
  owner.setLocalState('x', 'y', expires)
  await until('it expires', () => all.every((member) => member.seen.expire.length > 0))
  assert(Date.now() >= expires - 50)
  assert.deepEqual(owner.seen.expire, [[owner.peer_name, 'x', 'y', expires]])
  for (const member of all) {
    assert.deepEqual(member.peerKeys(owner.peer_name), ['renewed'])
    assert.equal(member.seen.expire.length, 1)
  }
  owner.setLocalState('renewed', 3, Date.now() - 1)
  await until('a past expiry removes it', () =>
    all.every((member) => member.seen.expire.length === 2),
  )
})

test('a stopped seed fails, and is alive again after a start', async (t) => {
  const [seed, ...others] = await cluster(t, {}, {}, {})
  seed.setLocalState('kept', 1)
  for (const other of others) await untilValue(other, seed, 'kept', 1)
  await stop(seed)
  assert.equal(seed.started, false)
  for (const other of others) {
    await until('it fails', () => other.seen.peer_failed.length > 0)
    assert.deepEqual(other.deadPeers(), [seed.peer_name])
    assert.equal(other.peerValue(seed.peer_name, 'kept'), 1)
  }
  seed.setLocalState('new', 2)
  await start(seed)
  for (const other of others) {
    await untilValue(other, seed, 'new', 2)
    await until('it is alive', () => other.seen.peer_alive.length > 0)
    assert.deepEqual(other.seen.peer_failed, [[seed.peer_name]])
    assert.deepEqual(other.seen.peer_alive, [[seed.peer_name]])
    assert.deepEqual(other.seen.expire, [])
  }
})

test('a new Gossiper can take over a port at once, and replaces the old state', async (t) => {
  const [old, reader] = await cluster(t, {}, {})
  old.setLocalState('gone', 1)
  old.setLocalState('changed', 1)
  await untilValue(reader, old, 'changed', 1)
  old.stop()
  const successor = create(t, { port: old.port })
  successor.setLocalState('changed', 2)
  await start(successor)
  await untilValue(reader, successor, 'changed', 2)
  await untilValue(reader, successor, 'gone', undefined)
  assert.deepEqual(reader.seen.expire, [[old.peer_name, 'gone', 1, null]])
})

test('starts and stops take effect in order', async (t) => {
  const gossiper = create(t)
  await Promise.all([start(gossiper), stop(gossiper), start(gossiper), start(gossiper)])
  assert.equal(gossiper.started, true)
  await Promise.all([stop(gossiper), start(gossiper), stop(gossiper), stop(gossiper)])
  assert.equal(gossiper.started, false)
  const socket = await bindUdp(gossiper.port)
  assert(socket, 'the port is free')
  socket.close()
})

test('an address in use is an error, and a later start works', async (t) => {
  const socket = await bindUdp(0)
  const gossiper = create(t, { port: socket.address().port })
  try {
    await assert.rejects(start(gossiper), /in use/)
    gossiper.start()
    assert.match((await once(gossiper, 'error'))[0].message, /in use/)
    assert.equal(gossiper.started, false)
  } finally {
    socket.close()
  }
  await start(gossiper)
})

test('a crashed agent is replaced, and it is an error if that fails', async (t) => {
  const { program, kill } = observedProgram()
  const [victim, other] = await cluster(t, { program }, {})
  victim.setLocalState('before', 1)
  await untilValue(other, victim, 'before', 1)
  kill()
  victim.setLocalState('after', 2)
  other.setLocalState('meanwhile', 3)
  await untilValue(other, victim, 'after', 2)
  await untilValue(victim, other, 'meanwhile', 3)
  assert.equal(other.peerValue(victim.peer_name, 'before'), 1)
  assert.equal(victim.seen.new_peer.length, 1)

  rmSync(program)
  kill()
  assert.equal((await once(victim, 'error'))[0].code, 'no_agent')
  assert.equal(victim.started, false)
})

test('odd keys and values arrive, or fail loudly', async (t) => {
  const [owner, reader] = await cluster(t, { settings: { 'limits.value_bytes': 2 << 20 } }, {})
  const odd = JSON.parse('{"__proto__": {"polluted": true}}')
  const large = Array(200_000).fill(0.1)
  owner.setLocalState('__proto__', odd)
  owner.setLocalState('nothing', undefined)
  owner.setLocalState('large', large)
  await untilValue(reader, owner, '__proto__', odd)
  await untilValue(reader, owner, 'nothing', null)
  await until('the large value arrives', () => reader.peerValue(owner.peer_name, 'large'))
  assert.deepEqual(reader.peerValue(owner.peer_name, 'large'), large)
  assert.equal({}.polluted, undefined)

  assert.throws(() => owner.setLocalState('large', 'x'.repeat(2 << 20)), {
    code: 'value_too_large',
  })
  assert.throws(() => owner.setLocalState('k'.repeat(257), 1), { code: 'key_too_long' })
  assert.throws(() => owner.setLocalState('grapevine/name', 1), { code: 'reserved_key' })
  owner.setLocalState('nothing', JSON.parse('['.repeat(100) + ']'.repeat(100)))
  assert.match((await once(owner, 'error'))[0].message, /cannot share the key nothing/)
  for (const member of [owner, reader]) await untilValue(member, owner, 'nothing', undefined)
})

test('a pre-shared key encrypts, and is not visible to other users', async (t) => {
  const presharedKey = 'correct horse battery staple'
  const { program, read } = observedProgram()
  const [owner] = await cluster(t, { secure: true, presharedKey, program })
  const options = { port: 0, seeds: [owner.peer_name], presharedKey, settings: FAST }
  const reader = await promisify(simpleSecureGossiper)(options)
  defer(t, () => stop(reader))
  const strangers = [{}, { presharedKey: 'wrong' }].map((key) =>
    create(t, { seeds: options.seeds, ...key }),
  )
  await Promise.all(strangers.map(start))
  await start(reader)
  owner.setLocalState('a', 'b')
  await untilValue(reader, owner, 'a', 'b')
  await until('the owner has a peer', () => owner.allPeers().length > 0)
  assert.deepEqual(owner.allPeers(), [reader.peer_name])
  for (const stranger of strangers) assert.deepEqual(stranger.allPeers(), [])
  assert.throws(() => (owner.presharedKey = 'late'), /before start/)

  const key = scryptSync(presharedKey, 'grapevine-cluster Gossiper', 32).toString('base64')
  const visible = read('args') + read('env') + inspect(owner)
  for (const secret of [presharedKey, key]) assert(!visible.includes(secret))
  assert.doesNotMatch(read('args'), /--key-file/)

  const key_file = join(folder(), 'keys')
  writeFileSync(key_file, key, { mode: 0o600 })
  const withFile = await start(create(t, { seeds: options.seeds, settings: { key_file } }))
  await untilValue(withFile, owner, 'a', 'b')
})

test('a pre-shared key is in no file, and reaches a restarted agent too', async (t) => {
  const presharedKey = 'correct horse battery staple'
  const { program, read, kill } = observedProgram()
  const temporary = folder()
  const { TMPDIR } = process.env
  process.env.TMPDIR = temporary
  t.after(() => (TMPDIR === undefined ? delete process.env.TMPDIR : (process.env.TMPDIR = TMPDIR)))
  // A command moves the options to standard input, ahead of the key.
  const settings = { on_event: 'true' }
  const [reader, owner] = await cluster(t, { presharedKey }, { presharedKey, program, settings })
  const first = read('pid')
  kill()
  await until('the agent is replaced', () => read('pid') !== first)
  owner.setLocalState('a', 'b')
  await untilValue(reader, owner, 'a', 'b')
  assert.deepEqual(readdirSync(temporary), [])
})

const addresses = Object.values(networkInterfaces()).flat()
test(
  'IPv6 peers are named with brackets',
  { skip: !addresses.some(({ address }) => address === '::1') },
  async (t) => {
    const [seed, other] = await cluster(t, { address: '::1' }, { address: '::1' })
    assert.deepEqual(other.allPeers(), [`[::1]:${seed.port}`])
    assert.equal(other.peers[seed.peer_name].address, '::1')
  },
)

test('handleNewPeers joins, and rounds and heartbeats are reported on request', async (t) => {
  const [seed] = await cluster(t, {})
  const [other] = await cluster(t, { emitUpdateOnHeartBeat: true })
  other.handleNewPeers({ [seed.peer_name]: undefined })
  assert.equal((await once(other, 'gossip'))[0].port, seed.port)
  assert.deepEqual((await once(other, 'update')).slice(0, 2), [seed.peer_name, '__heartbeat__'])
  assert.deepEqual(seed.seen.update, [])
})

test('a first member with a data directory needs no seeds after its agent has crashed', async (t) => {
  const { program, read, kill } = observedProgram()
  const settings = { data_dir: join(folder(), 'data') }
  const [first] = await cluster(t, { program, settings }, {})
  const crashed = read('pid')
  kill()
  await until('the agent is back', () => read('pid').trim() && read('pid') !== crashed)
  await until('it has its arguments', () => read('args').includes(`:${first.port}`))
  assert.doesNotMatch(read('args'), /--seed/)
})

for (const ending of [
  'gossiper.stop()',
  'process.exit()',
  "process.kill(process.pid, 'SIGKILL')",
]) {
  test(`the process and its agent end after ${ending}`, async (t) => {
    const script = `
      const gossiper = new (require(${JSON.stringify(join(__dirname, '..'))}).Gossiper)(0)
      gossiper.setLocalState('key', 1, Date.now() + 3600000)
      gossiper.start(() => process.stdout.write(String(gossiper.port), () => ${ending}))`
    const child = spawn(process.execPath, ['-e', script], { stdio: ['ignore', 'pipe', 'inherit'] })
    defer(t, () => child.kill('SIGKILL'))
    const [port] = await once(child.stdout, 'data')
    await until('the process ends', () => child.exitCode !== null || child.signalCode !== null)
    await until('the port is free', async () => (await bindUdp(Number(port)))?.close())
  })
}

// With room for only two events, every burst makes the agents report `missed`.
test('reads and events follow a model through bursts, restarts and crashes', async (t) => {
  const seed = Number(process.env.SEED ?? 1)
  let state = seed
  const random = (limit) => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0
    return Math.floor((state / 2 ** 32) * limit)
  }
  const programs = [observedProgram(), observedProgram(), observedProgram()]
  const options = programs.map(({ program }) => ({ program, settings: { 'limits.events': 2 } }))
  const members = await cluster(t, ...options)
  const names = members.map((member) => member.peer_name)
  const models = members.map(() => new Map())
  // What a program would know that only listens to events.
  const follow = (member) => {
    member.heard = new Map(names.map((name) => [name, new Map()]))
    member.on('update', (peer, key, value) => member.heard.get(peer).set(key, value))
    member.on('expire', (peer, key) => member.heard.get(peer).delete(key))
    return member
  }
  for (const member of members) follow(member)
  const agrees = (reader, name, model) => {
    const read = new Map(reader.peerKeys(name).map((key) => [key, reader.peerValue(name, key)]))
    if (name === reader.peer_name) return isDeepStrictEqual(read, model)
    const isAlive = reader.livePeers().includes(name)
    return (
      isAlive && isDeepStrictEqual(read, model) && isDeepStrictEqual(reader.heard.get(name), model)
    )
  }

  let value = 0
  for (let round = 0; round < 5; round++) {
    const disturbed = random(3)
    for (let step = 0; step < 6; step++) {
      const index = random(3)
      for (let count = random(400); count > 0; count--) {
        const key = `key ${random(200)}`
        const expires = random(3) === 0 ? Date.now() + random(200) - 50 : undefined
        members[index].setLocalState(key, ++value, expires)
        if (expires === undefined) models[index].set(key, value)
        else models[index].delete(key)
      }
      await sleep(random(30))
      if (step !== 3) continue
      const member = members[disturbed]
      const fault = ['none', 'crash', 'restart', 'replace'][random(4)]
      if (fault === 'crash') programs[disturbed].kill()
      if (fault === 'restart' || fault === 'replace') member.stop()
      if (fault === 'restart') member.start()
      if (fault === 'replace') {
        const seeds = names.filter((name) => name !== member.peer_name)
        members[disturbed] = follow(create(t, { ...options[disturbed], port: member.port, seeds }))
        members[disturbed].start()
        models[disturbed].clear()
      }
    }
    // Only a running agent can pass this on, so the next round won't kill one that is gone.
    for (const [index, member] of members.entries()) {
      member.setLocalState('round', round)
      models[index].set('round', round)
    }
    await until(`all agree with the model in round ${round} of SEED=${seed}`, () => {
      return members.every((reader) =>
        names.every((name, index) => agrees(reader, name, models[index])),
      )
    })
  }
})

test('keys that are set right before a stop still reach the peers', async (t) => {
  const [reader, writer] = await cluster(t, {}, { settings: { leave_timeout: 30_000 } })
  for (let n = 1; n <= 100; n++) writer.setLocalState(`key${n}`, n)
  await stop(writer)
  await until('the last one arrives', () => reader.seen.update.some(([, key]) => key === 'key100'))
})
