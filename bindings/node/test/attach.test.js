'use strict'
// Attached nodes: restarts of the agent, and several processes for one pattern.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { describe, test } = require('node:test')
const { PROGRAM, TIMEOUT_MS, attach, collect, freeze, gate, start, startAgent, until } = require('./support')

describe('an attached node', { concurrency: 4 }, () => {
  for (const signal of ['SIGKILL', 'SIGTERM']) {
    test(`restores its keys and patterns after ${signal}`, async (t) => {
      const { control, stop } = await startAgent(t)
      const node = await attach(t, { control })
      await node.serve('cmd:ping', () => ['pong'])
      await node.set('lease', 1, { ttl: 600_000 })
      await node.update({ set: { kept: 1, present: 1, deleted: 1 } })
      await node.delete('deleted')
      await stop(signal)
      const waiting = node.find('')
      const next = await startAgent(t, { control, args: ['--set=present=2'] })
      const found = Object.fromEntries((await waiting).map((entry) => [entry.key, entry]))
      assert.deepEqual(Object.keys(found).sort(), ['kept', 'lease', 'present'])
      assert.deepEqual([found.kept.value, found.present.value, node.addr], [1, 1, next.peer])
      assert(found.lease.ttl_ms < 600_000)
      assert.deepEqual(await node.act('cmd:ping'), ['pong'])
    })
  }

  test('announces its keys again after a restart, and takes them along when it ends', async (t) => {
    const { control, stop } = await startAgent(t)
    const node = await attach(t, { control })
    const observer = await attach(t, { control })
    const view = async (of) => (await of.find('')).map(({ key, value }) => `${key}=${value}`).join()
    await node.set('announced', 0)
    for (const key of ['announced', 'deleted', 'plain']) await node.announce(key, 1)
    await node.delete('deleted')
    await node.set('plain', 2)
    await stop()
    await startAgent(t, { control })
    assert.equal(await view(node), 'announced=1,plain=2')
    await assert.rejects(observer.set('announced', 3), { code: 'announced' })
    await node.close()
    await until('only the plain key is left', async () => (await view(observer)) === 'plain=2')

    const started = await start(t)
    await started.announce('own', 1)
    assert.equal(await view(started), 'own=1')
  })

  test('does not restore a key that expired while the process was busy', async (t) => {
    const { control, stop } = await startAgent(t)
    const node = await attach(t, { control })
    const written = node.set('lease', 1, { ttl: 500 })
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 550)
    await written
    await stop()
    await startAgent(t, { control })
    assert.equal(await node.get('lease'), undefined)
  })

  test('remembers the writes that were aborted after they were sent', async (t) => {
    const { control, stop } = await startAgent(t)
    const node = await attach(t, { control })
    const view = async () => (await node.find('')).map(({ key }) => key).join()
    await node.announce('deleted', 1)
    const controller = new AbortController()
    const { signal } = controller
    const writes = [
      node.announce('announced', 1, { signal }),
      node.set('plain', 1, { signal }),
      node.delete('deleted', { signal }),
    ]
    controller.abort()
    await Promise.all(writes.map((write) => assert.rejects(write, { name: 'AbortError' })))
    assert.equal(await view(), 'announced,plain')
    await stop()
    await startAgent(t, { control })
    assert.equal(await view(), 'announced,plain')
  })

  test('keeps its listeners and withdrawals across a restart', async (t) => {
    const { control, stop } = await startAgent(t)
    const node = await attach(t, { control })
    const seen = []
    node.on('update', ({ key }) => seen.push(key)).on('missed', () => seen.push('missed'))
    await node.serve('cmd:old', () => {})
    await node.withdraw('cmd:old')
    await node.set('k', 1)
    await until('the key is reported', () => seen.includes('k'))
    await stop()
    seen.length = 0
    await startAgent(t, { control })
    await until('the key is reported again', () => seen.includes('missed') && seen.at(-1) === 'k')
    assert.equal(await node.waitFor('cmd:old', { timeout: 0 }), false)
  })

  test('ends its requests while the agent is stopped, and none starts late', async (t) => {
    const { control, child } = await startAgent(t)
    const node = await attach(t, { control })
    const impatient = await attach(t, { control })
    const runs = []
    await node.serve('cmd:work', ({ n }) => void runs.push(n))
    const thaw = await freeze(t, { child })
    const call = (data) => node.act('cmd:work', data, { timeout: 100 }).catch((error) => error)
    // The second message fills the socket, so the third one never leaves this process.
    const calls = [call({ n: 1 }), call({ n: 2, text: 'x'.repeat(2_000_000) }), call({ n: 3 })]
    const outcomes = (await Promise.all(calls)).map(({ code, notRun }) => `${code} ${notRun}`)
    assert.deepEqual(outcomes, ['action_timeout false', 'action_timeout false', 'action_timeout true'])
    await assert.rejects(impatient.waitJoined({ timeout: 0 }), { code: 'no_agent' })
    thaw()
    await node.act('cmd:work', { n: 4 })
    await node.leave()
    assert.deepEqual(runs, [4])
  })

  test('repeats only idempotent calls after a restart', async (t) => {
    const other = await start(t, { listen: '127.0.0.1:0', leave_timeout: 100 })
    const args = [`--seed=${other.addr}`, '--leave-timeout=100ms']
    const { control, stop } = await startAgent(t, { args })
    const node = await attach(t, { control })
    const [runs, finish] = [[], gate(t)]
    await other.serve('cmd:slow', async ({ n }) => (runs.push(n), await finish, [n]))
    await node.waitFor('cmd:slow', { timeout: TIMEOUT_MS })
    const lost = assert.rejects(node.act('cmd:slow,n:1'), { code: 'connection_lost', notRun: false })
    const repeated = node.act('cmd:slow,n:2', {}, { idempotent: true, timeout: TIMEOUT_MS })
    await until('both run', () => runs.length === 2)
    await stop()
    await lost
    finish.open()
    await startAgent(t, { control, args })
    assert.deepEqual(await repeated, [2])
    assert.deepEqual(runs.sort(), [1, 2, 2])
  })

  test('reports the true differences after a restart', async (t) => {
    const other = await start(t, { set: { 'k/same': 1, 'k/changed': 1, 'k/deleted': 1 }, leave_timeout: 100 })
    const args = [`--seed=${other.addr}`, '--leave-timeout=100ms']
    const { control, stop } = await startAgent(t, { args })
    const node = await attach(t, { control })
    const [changes, events] = [collect(node.watch('k/')), collect(node.subscribe({ prefix: 'k/' }))]
    await until('the view is complete', () => changes.length === 3 && events.length > 0)
    await stop()
    await other.update({ set: { 'k/changed': 2, 'k/new': 1 }, delete: ['k/deleted'] })
    await startAgent(t, { control, args })
    await until('the removal is reported', () => changes.some(({ change }) => change === 'removed'))
    await other.set('k/end', 1)
    await until('the end is reported', () => [changes, events].every((all) => all.some(({ key }) => key === 'k/end')))
    const seen = changes.slice(3).map(({ change, key }) => `${change} ${key}`)
    assert.deepEqual(seen.sort(), ['added k/end', 'added k/new', 'removed k/deleted', 'updated k/changed'])
    assert(events.some(({ event }) => event === 'missed'))
  })

  test('takes no snapshot of a restarted agent until it has joined', async (t) => {
    const other = await start(t, { set: { 'k/same': 1 }, leave_timeout: 100 })
    const { control, stop } = await startAgent(t, { args: [`--seed=${other.addr}`] })
    const node = await attach(t, { control, timeout: 1000 })
    const changes = collect(node.watch('k/'))
    const events = collect(node.subscribe({ prefix: 'k/' }))
    await until('the view is complete', () => changes.length === 1 && events.some(({ key }) => key === 'k/same'))
    // After a crash, the next join would wait for the detection, which is slow in these tests.
    await stop('SIGTERM')
    await startAgent(t, { control, args: ['--seed=127.0.0.1:1', '--leave-timeout=100ms'] })
    await until('the node has reconnected', () => node.health().catch(() => false))
    await assert.rejects(node.waitJoined({ timeout: 20 }), { code: 'not_joined' })
    await assert.rejects(node.find('k/'), { code: 'not_joined', message: /127\.0\.0\.1:1/ })
    assert.equal(changes.length, 1)
    assert(!events.some(({ event }) => event === 'missed'))

    await node.set('own', 1)
    await node.join(other.addr, { timeout: TIMEOUT_MS })
    assert.equal((await node.find('k/')).length, 1)
    await other.set('k/end', 1)
    await until('the end is reported', () => [changes, events].every((all) => all.some(({ key }) => key === 'k/end')))
    const seen = changes.map(({ change, key }) => `${change} ${key}`)
    assert.deepEqual(seen, ['added k/same', 'added k/end'])
  })

  test('waits for its agent only up to its timeout, and for a bounded number of requests', async (t) => {
    const { control, stop } = await startAgent(t)
    const node = await attach(t, { control })
    await stop()
    await node.act('cmd:any', {}, { timeout: 100 }).catch(() => {})
    await assert.rejects(node.act('cmd:any', {}, { timeout: 100 }), { code: /^(no_agent|agent_ended)$/, notRun: true })
    const requests = Array.from({ length: 10_001 }, () => node.get('k').catch(({ code }) => code))
    assert.equal(await requests.pop(), 'overloaded')
    await node.close()
    assert.deepEqual(new Set(await Promise.all(requests)), new Set(['stopped']))
  })

  test('shares a pattern with others, and can pass a call on', async (t) => {
    const { control } = await startAgent(t)
    const [first, second] = [await attach(t, { control }), await attach(t, { control })]
    const finish = gate(t)
    let refusals = 0
    await first.serve('cmd:work', () => {
      refusals++
      throw Object.assign(new Error('busy'), { notRun: true })
    })
    await second.serve('cmd:work', () => finish.then(() => ['second']))
    const calls = [first.act('cmd:work'), first.act('cmd:work')]
    await until('the first has refused', () => refusals > 0)
    finish.open()
    assert.deepEqual(await Promise.all(calls), [['second'], ['second']])
  })

  test('keeps its patterns offered for its successor', async (t) => {
    const { control } = await startAgent(t)
    const [old, next] = [await attach(t, { control }), await attach(t, { control })]
    await old.serve('cmd:work', () => ['old'])
    await old.close()
    const call = next.act('cmd:work').catch(({ code }) => code)
    // The agent has received the call when it answers this.
    await next.stats()
    assert.equal(await next.waitFor('cmd:work', { timeout: 0 }), true)
    await next.serve('cmd:work', () => ['next'])
    assert.deepEqual(await call, ['next'])
  })
})

test('a busy node does not repeat a write whose reply it had yet to read', async (t) => {
  const { control } = await startAgent(t)
  const node = await attach(t, { control })
  const written = node.set('state', 'ready')
  const script = 'until "$0" get state; do :; done; "$0" set state draining; "$0" leave'
  const options = { env: { GRAPEVINE_CONTROL: control }, stdio: 'ignore', timeout: TIMEOUT_MS }
  execFileSync('/bin/sh', ['-c', script, PROGRAM], options)
  const state = node.get('state')
  await startAgent(t, { control })
  await written
  assert.equal(await state, undefined)
})
