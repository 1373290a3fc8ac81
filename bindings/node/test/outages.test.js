'use strict'
// Applications whose agent stays away, and agents whose application ends.

const assert = require('node:assert/strict')
const { execFile } = require('node:child_process')
const { once } = require('node:events')
const { join } = require('node:path')
const { test } = require('node:test')
const { PROGRAM, TIMEOUT_MS, attach, collect, fakeAgent, folder, freeze, gate, start, startAgent, until } = require('./support')

const OUTAGES = {
  killed: (t, { stop }) => stop(),
  frozen: freeze,
  'restarted without its peers': async (t, { stop, control }) => {
    await stop()
    await startAgent(t, { control, args: ['--seed=127.0.0.1:1'] })
  },
}

for (const [outage, begin] of Object.entries(OUTAGES)) {
  test(`flags outlive an agent that is ${outage}, and the outage is reported once`, async (t) => {
    const warn = t.mock.method(process, 'emitWarning', () => {})
    const agent = await startAgent(t)
    const node = await attach(t, { control: agent.control, timeout: 3000 })
    const messages = collect(await node.topic('t').subscribe())
    await node.shared.set('deleted', 1)
    await node.shared.set('renewed', 1, { ttl: 2000 })
    await node.shared.list()
    await node.shared.set('renewed', 1, { ttl: 600_000 })
    await node.shared.set('brief', 1, { ttl: 2000 })
    await node.shared.delete('deleted')
    await node.shared.set('unread', [1])
    await begin(t, agent)
    ;(await node.shared.get('unread')).pop()
    assert.deepEqual(await node.shared.get('unread'), [1])
    assert.equal(await node.shared.get('deleted'), undefined)
    await until('the subscriber is told', () => messages.length > 0)
    assert.deepEqual((await node.shared.list()).map(({ key }) => key), ['renewed', 'unread'])
    const signal = AbortSignal.timeout(TIMEOUT_MS)
    for (let n = 0; n < 50; n++) {
      const published = node.topic('t').publish(n, { timeout: 2000, signal })
      await assert.rejects(published, { code: /no_agent|not_joined/ })
    }
    assert.deepEqual(messages, [{ event: 'missed', count: 0 }])
    assert.equal(warn.mock.callCount(), 1)
  })
}

test('the copy has only the families of keys that were read', async (t) => {
  t.mock.method(process, 'emitWarning', () => {})
  const { control, stop } = await startAgent(t)
  const { shared } = await attach(t, { control, timeout: 3000 })
  for (const key of ['flags/a', 'flags/b', 'limits/a', 'jobs/a']) await shared.set(key, 1)
  await Promise.all([shared.get('flags/a'), shared.get('limits/a')])
  await stop()
  assert.deepEqual([await shared.get('flags/b'), await shared.get('limits/a')], [1, 1])
  await assert.rejects(shared.get('jobs/a'), { code: /no_agent|agent_ended/ })
})

test("a watch's initial state waits for the join", async (t) => {
  const other = await start(t)
  await other.shared.set('k', 1)
  const node = await start(t, { seed: '127.0.0.1:1' })
  const watch = node.shared.watch('k')
  await assert.rejects(watch.initial({ timeout: 200 }), { code: /not_joined|no_agent/ })
  await node.join(other.addr)
  assert.deepEqual((await watch.initial()).map(({ value }) => value), [1])
  await other.shared.set('k', 2)
  assert.equal((await watch.next()).value.value, 2)
  assert.deepEqual(await node.watch('none/').initial(), [])
})

test('a listener that is added late still gets ready', async (t) => {
  const node = await start(t)
  node.on('peer_failed', () => {})
  for (let n = 0; n < 2; n++) await once(node, 'ready', { signal: AbortSignal.timeout(TIMEOUT_MS) })
})

test('a stream that the agent has no room for fails', async (t) => {
  const node = await attach(t, { control: (await startAgent(t)).control })
  const leak = async () => {
    for (let n = 0; n < 700; n++) await node.watch().initial()
  }
  await assert.rejects(leak, { code: 'too_many_connections' })
})

test('an application can start without its agent', async (t) => {
  t.mock.method(process, 'emitWarning', () => {})
  const control = join(folder(), 'control')
  const node = await attach(t, { control, required: false })
  await assert.rejects(node.shared.get('k'), { code: 'no_agent' })
  const messages = collect(await node.topic('t').subscribe())
  await node.serve('cmd:ping', () => ['pong'])
  await node.announce('service/web', 80)
  const agent = await startAgent(t, { control })
  await until('the key is announced', () => node.get('service/web').catch(() => false))
  await until('the subscription has begun', () => messages.length > 0)
  await node.topic('t').publish(1)
  await until('the message arrives', () => messages.at(-1).value === 1)
  assert.deepEqual(await node.act('cmd:ping'), ['pong'])
  // The failed read has started the copy.
  await node.shared.set('k', 1)
  await agent.stop()
  assert.equal(await node.shared.get('k'), 1)
})

for (const [status, expected] of ['left', 'failed'].entries()) {
  test(`a process that exits with status ${status} has ${expected}`, async (t) => {
    const observer = await start(t, { 'detector.tolerance': 20, 'detector.isolation': 20 })
    const source = `require('..').start({ seed: '${observer.addr}', interval: 100 })
      .then((node) => node.waitJoined()).then(() => process.exit(${status}))`
    const env = { ...process.env, GRAPEVINE: PROGRAM }
    execFile(process.execPath, ['-e', source], { cwd: __dirname, env }, () => {})
    await until('it has ended', async () => (await observer.members({ states: expected })).length)
  })
}

test('a loop that retries during an outage lets the event loop run', async (t) => {
  t.mock.method(process, 'emitWarning', () => {})
  const node = await attach(t, { control: join(folder(), 'control'), required: false })
  for (const request of [() => node.waitJoined(), () => node.act('a:1'), () => node.set('a', 1)]) {
    let hasTurned = false
    setImmediate(() => (hasTurned = true))
    await assert.rejects(request, { code: 'no_agent' })
    assert(hasTurned)
  }
})

test('a restarted agent gets the actions before the keys that may advertise them', async (t) => {
  const agent = await fakeAgent(t)
  const node = await attach(t, { control: agent.control })
  await node.serve('cmd:ping', () => ({}))
  await node.announce('service/ping', true)
  agent.requests.length = 0
  await agent.restart()
  const restored = () => agent.requests.map((it) => it.do).filter((it) => ['serve', 'restore'].includes(it))
  await until('both are back', () => restored().length === 2)
  assert.deepEqual(restored(), ['serve', 'restore'])
})

test('every call has a deadline, wherever its timeout comes from', async (t) => {
  const agent = await fakeAgent(t)
  const node = await attach(t, { control: agent.control })
  for (const [timeout, pattern, options] of [
    [50_000, 'a:1'],
    [100_000, 'a:1', { timeout: 100_000 }],
    [100_000, 'a:1,timeout$:100000', { timeout: 200_000 }],
    [100_000, { a: 1, timeout$: 200_000 }, { timeout: 100_000 }],
    [200_000, { a: 1, timeout$: 200_000 }],
  ]) {
    const before = Date.now()
    await node.act(pattern, undefined, options)
    const begun = agent.requests.findLast((it) => it.do === 'act').deadline_ms - timeout
    assert(begun >= before - 2 && begun <= Date.now() + 2, JSON.stringify(pattern))
  }
})

test('a call with idempotent$ is repeated after its agent has died', async (t) => {
  const agent = await startAgent(t)
  const node = await attach(t, { control: agent.control })
  let runs = 0
  let isRestarted = false
  const released = gate(t)
  await node.serve('cmd:slow', () => (runs++, isRestarted ? ['again'] : released))
  const patterns = ['cmd:slow,idempotent$:true', { cmd: 'slow', idempotent$: true }]
  const results = Promise.all(patterns.map((it) => node.act(it, undefined, { timeout: TIMEOUT_MS })))
  await until('both have started', () => runs === 2)
  await agent.stop()
  isRestarted = true
  await startAgent(t, { control: agent.control })
  assert.deepEqual(await results, [['again'], ['again']])
  released.open()
})
