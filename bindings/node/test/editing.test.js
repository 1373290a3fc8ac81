'use strict'
// Deadlines, conditions and notes of shared writes.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { setTimeout: sleep } = require('node:timers/promises')
const { TIMEOUT_MS, attach, collect, defer, fakeAgent, freeze, start, startAgent, until } = require('./support')

const NOT_MADE = { notRun: true, message: /^nothing was written(?!.*nothing was written)/ }
const UNKNOWN = { notRun: false, message: /may have been made/ }

/** Waits until the agent has read everything that the node has sent. */
function caughtUp(node) {
  return until('the agent answers', () => node.health().catch(() => false))
}

test('a write has its deadline 500 ms after its timeout, and fails 500 ms after that', async (t) => {
  const agent = await fakeAgent(t, { answer: () => undefined })
  const node = await attach(t, { control: agent.control })
  const before = Date.now()
  const write = node.shared.set('k', 1, { timeout: 200 })
  const after = Date.now()
  await assert.rejects(write, { code: 'no_agent', ...UNKNOWN })
  const [{ timeout_ms, deadline_ms }] = agent.writes
  const sentAt = deadline_ms - timeout_ms - 500
  assert(timeout_ms <= 200 && sentAt >= before && sentAt <= after)
  // A timer counts from the start of the event loop's turn.
  assert(Date.now() >= deadline_ms + 400)
})

test('a burst of writes waits for the agent before it gets its deadlines', async (t) => {
  const agent = await fakeAgent(t)
  const node = await attach(t, { control: agent.control })
  agent.socket.pause()
  const keys = Array.from({ length: 500 }, (_, number) => `${number}`)
  const writes = keys.map((key) => node.shared.set(key, 1, { timeout: TIMEOUT_MS }))
  await sleep(50)
  const resumedAt = Date.now()
  agent.socket.resume()
  await Promise.all(writes)
  assert.deepEqual(agent.writes.map(({ key }) => key), keys)
  const early = agent.writes.filter((it) => it.deadline_ms - it.timeout_ms - 500 < resumedAt)
  assert.equal(early.length, 128)
})

test('a backlog of writes to a frozen agent fails as soon as the writes that were sent', async (t) => {
  const agent = await startAgent(t)
  const node = await attach(t, { control: agent.control })
  const thaw = await freeze(t, agent)
  const writes = Array.from({ length: 200 }, (_, n) => node.shared.set(`${n}`, 1, { timeout: 200 }))
  const sent = writes.slice(0, 128).map((write) => assert.rejects(write, { code: 'no_agent', ...UNKNOWN }))
  const unsent = writes.slice(128).map((write) => assert.rejects(write, { code: 'no_agent', ...NOT_MADE }))
  await Promise.all(sent)
  // Timers run in order, so this lets those that are already due go first.
  await sleep(100)
  thaw()
  await Promise.all(unsent)
  await caughtUp(node)
  assert.deepEqual(await node.shared.list(), [])
})

test('a backlog of writes outlasts its timeout while the agent keeps talking', async (t) => {
  const agent = await fakeAgent(t)
  const node = await attach(t, { control: agent.control })
  agent.socket.pause()
  const talk = setInterval(() => agent.socket.write('{}\n'), 10)
  defer(t, () => clearInterval(talk))
  const writes = Array.from({ length: 200 }, (_, n) => node.shared.set(`${n}`, 1, { timeout: 200 }))
  const unsent = Promise.all(writes.slice(128))
  await Promise.allSettled(writes.slice(0, 128))
  await sleep(1000)
  agent.socket.resume()
  await unsent
})

const WAYS_TO_GIVE_UP = {
  'its timeout': { patience: TIMEOUT_MS, timeout: 100 },
  'a timeout that outlasts its patience': { patience: 2000, timeout: 5000 },
}

for (const [way, { patience, timeout }] of Object.entries(WAYS_TO_GIVE_UP)) {
  test(`a write that has failed because of ${way} doesn't start when the agent thaws`, async (t) => {
    t.mock.method(process, 'emitWarning', () => {})
    const agent = await startAgent(t)
    const node = await attach(t, { control: agent.control, timeout: patience })
    await node.shared.set('kept', 1)
    const thaw = await freeze(t, agent)
    const writes = [node.shared.set('new', 1, { timeout }), node.shared.delete('kept', { timeout })]
    await Promise.all(writes.map((write) => assert.rejects(write, { code: 'no_agent', ...UNKNOWN })))
    thaw()
    await caughtUp(node)
    assert.deepEqual((await node.shared.list()).map(({ key }) => key), ['kept'])
  })
}

test('a write waits for the join for its whole timeout, unless it is aborted', async (t) => {
  const outages = t.mock.method(process, 'emitWarning', () => {}).mock
  const other = await start(t)
  const { control } = await startAgent(t, { args: ['--seed=127.0.0.1:1'] })
  const node = await attach(t, { control, timeout: 2000 })
  const controller = new AbortController()
  const aborted = node.shared.set('aborted', 1, { timeout: TIMEOUT_MS, signal: controller.signal })
  const patient = node.shared.set('patient', 1, { timeout: TIMEOUT_MS })
  await assert.rejects(node.shared.set('hasty', 1, { timeout: 100 }), { code: 'not_joined', ...NOT_MADE })
  controller.abort()
  await assert.rejects(aborted, { name: 'AbortError', ...UNKNOWN })
  await until("the node's patience has run out", () => outages.callCount() > 0)
  await node.join(other.addr, { timeout: TIMEOUT_MS })
  await patient
  assert.deepEqual((await node.shared.list()).map(({ key }) => key), ['patient'])
})

test('the deadline ignores a fake clock', async (t) => {
  const agent = await fakeAgent(t)
  const node = await attach(t, { control: agent.control })
  const before = Date.now()
  const clock = t.mock.method(Date, 'now', () => 0)
  await node.shared.set('k', 1, { timeout: 0 })
  clock.mock.restore()
  assert(agent.writes[0].deadline_ms > before)
})

test('an error says whether the write was made', async (t) => {
  const { control } = await fakeAgent(t, { answer: ({ value }) => ({ error: value }) })
  const { shared } = await attach(t, { control })
  await assert.rejects(shared.set('k', { code: 'timed_out', not_run: true }), NOT_MADE)
  await assert.rejects(shared.set('k', 1, { signal: AbortSignal.abort() }), NOT_MADE)
  await assert.rejects(shared.set('k', { code: 'stopped' }), UNKNOWN)
  for (const code of ['not_replicated', 'not_saved', 'overwritten']) {
    const error = { code, message: 'the write was made' }
    await assert.rejects(shared.set('k', error), { ...error, notRun: false })
  }
})

test('a seed that has started alone refuses ifAbsent without waiting', async (t) => {
  const { peer, stop } = await startAgent(t)
  await stop()
  const { control } = await startAgent(t, { args: [`--bind=${peer}`, `--seed=${peer}`, '--seed=127.0.0.1:1'] })
  const { shared } = await attach(t, { control })
  const refusal = { code: 'not_joined', notRun: true, message: /started alone/ }
  await assert.rejects(shared.set('k', 1, { ifAbsent: true, timeout: Infinity }), refusal)
  await shared.set('k', 1)
})

test('a condition that is misspelled or has no version is refused', async (t) => {
  const { shared } = await start(t)
  const { version } = await shared.set('k', 1, { ifVersion: undefined, ifAbsent: true })
  for (const options of [
    { if_version: version },
    { if_absent: true },
    { ifVersion: undefined },
    { ifVersion: undefined, ifAbsent: false },
    { ifVersion: null },
    { ifVersion: 1 },
    { ifVersion: version, ifAbsent: true },
    { ifAbsent: 'yes' },
    { note: 1 },
  ]) {
    await assert.rejects(shared.set('k', 2, options), TypeError)
    await assert.rejects(shared.delete('k', options), TypeError)
  }
  await assert.rejects(shared.set('k', 2, { note: 'é'.repeat(65) }), { code: 'note_too_long', ...NOT_MADE })
  assert.equal((await shared.entry('k')).version, version)
})

test('a handler can return the result of a write', async (t) => {
  const node = await start(t)
  await node.serve('cmd:set', () => node.shared.set('k', 1))
  assert.equal((await node.act('cmd:set')).version, (await node.shared.entry('k')).version)
})

test('a watch has notes, and tells a deletion from an expiry', async (t) => {
  const { shared } = await start(t, { name: 'alder' })
  const { version } = await shared.set('deleted', 1, { note: 'trial' })
  await shared.set('expired', 1)
  const watch = shared.watch()
  const entry = (await watch.initial()).find(({ key }) => key === 'deleted')
  assert.deepEqual([entry.version, entry.note], [version, 'trial'])
  const changes = collect(watch)
  await shared.delete('deleted', { ifVersion: version, note: 'done' })
  await shared.set('expired', 1, { ttl: 50 })
  const removalOf = (key) => changes.find((it) => it.key === key && it.removal)?.removal
  await until('both are removed', () => removalOf('deleted') && removalOf('expired'))
  const { written_ms, ...deletion } = removalOf('deleted')
  assert.deepEqual(deletion, { cause: 'deleted', writer: 'alder', note: 'done' })
  assert(written_ms >= entry.written_ms)
  assert.deepEqual(removalOf('expired'), { cause: 'expired' })
})

test('the copy has the latest version, also after a write of the same value', async (t) => {
  const agent = await startAgent(t)
  const { shared } = await attach(t, { control: agent.control })
  await shared.set('k', 1)
  await shared.get('k')
  const { version } = await shared.set('k', 1, { note: 'again' })
  const thaw = await freeze(t, agent)
  const entry = await shared.entry('k')
  thaw()
  assert.deepEqual([entry.version, entry.note], [version, 'again'])
  await shared.set('k', 2, { ifVersion: entry.version })
})
