'use strict'
// Shared keys and topics.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { mkdirSync, rmSync } = require('node:fs')
const { createServer } = require('node:net')
const { join } = require('node:path')
const { createInterface } = require('node:readline')
const { describe, test } = require('node:test')
const { TIMEOUT_MS, attach, collect, defer, folder, start, startAgent, until } = require('./support')

const CONFIRMED = { wait: true, timeout: TIMEOUT_MS }
const LEAVE_FAST = '--leave-timeout=100ms'

const summary = ({ change, key, value }) => `${change} ${key} ${value}`
const valueOrGap = ({ event, value, count }) => (event === 'message' ? value : { missed: count })

/** A started node, and a node that is attached to another member of its cluster. */
async function pair(t) {
  const started = await start(t, { name: 'started', leave_timeout: 100 })
  const args = [`--seed=${started.addr}`, '--name=attached', LEAVE_FAST]
  const agent = await startAgent(t, { args })
  const attached = await attach(t, { control: agent.control })
  await attached.waitJoined({ timeout: TIMEOUT_MS })
  await until('both are alive', async () => (await started.members({ states: ['alive'] })).length === 2)
  return { started, attached, agent, args }
}

describe('shared keys and topics', { concurrency: 4 }, () => {
  test('any member reads, writes and watches a shared key, which outlives its writer', async (t) => {
    const { started, attached } = await pair(t)
    const changes = collect(started.shared.watch('k/'))
    await attached.shared.set('k/a', 1, CONFIRMED)
    await until('it is added', () => changes.length === 1)
    await started.shared.set('k/a', 2)
    await until('it is updated', async () => changes.length === 2 && (await attached.shared.get('k/a')) === 2)
    await attached.shared.delete('k/a', CONFIRMED)
    await until('it is removed', () => changes.length === 3)
    assert.deepEqual(changes.map(summary), ['added k/a 1', 'updated k/a 2', 'removed k/a 2'])
    assert.equal(await started.shared.get('k/a'), undefined)
    await started.shared.delete('never set')
    for (const keys of [started, started.shared]) {
      await keys.set('brief', 1, { ttl: 0 })
      assert.equal(await keys.get('brief'), undefined)
    }

    await started.shared.set('lease', null, { ttl: 600_000 })
    await started.shared.set('k/b', { port: 80 }, CONFIRMED)
    await started.leave()
    const entries = await attached.shared.list('k/')
    const { written_ms, version } = entries[0]
    assert.deepEqual(entries, [{ key: 'k/b', value: { port: 80 }, writer: 'started', written_ms, version }])
    assert(Math.abs(Date.now() - written_ms) < 600_000)
    assert.equal(changes[0].writer, 'attached')
    assert.equal(await attached.shared.get('lease'), null)
    assert((await attached.shared.list('lease'))[0].ttl_ms <= 600_000)
  })

  test('data_dir keeps the keys, and a write that cannot be saved rejects', async (t) => {
    const settings = { data_dir: folder() }
    const first = await start(t, settings)
    await first.shared.set('k', 1)
    await first.leave()
    const second = await start(t, settings)
    assert.equal(await second.shared.get('k'), 1)
    mkdirSync(join(settings.data_dir, 'shared-keys.new'))
    rmSync(join(settings.data_dir, 'shared-keys')) // or the write would be appended
    await assert.rejects(second.shared.set('k', 2, CONFIRMED), { code: 'not_saved' })
    await assert.rejects(second.leave(), { code: 'not_saved' })
  })

  test('a write that no other member confirms rejects, but stands', async (t) => {
    const { started, agent } = await pair(t)
    await agent.stop()
    await assert.rejects(started.shared.set('k', 1, { wait: true, timeout: 50 }), { code: 'not_replicated' })
    assert.equal(await started.shared.get('k'), 1)
    await assert.rejects(started.leave(), { code: 'not_replicated' })
    await assert.rejects(started.shared.get('k'), { code: 'stopped' })
    await started.close()
  })

  test('every subscriber gets the messages that follow its subscription, in order', async (t) => {
    const { started, attached } = await pair(t)
    const topic = attached.topic('deploys')
    await topic.publish('too early')
    const own = collect(await topic.subscribe())
    await topic.publish('first')
    const remote = collect(await started.topic('deploys').subscribe())
    await attached.topic('other').publish('elsewhere')
    const numbers = Array.from({ length: 50 }, (_, n) => n)
    await Promise.all(numbers.map((n) => topic.publish(n)))
    await until('all have arrived', () => [own, remote].every((all) => all.at(-1)?.value === 49))
    assert.deepEqual(own.map(valueOrGap), ['first', ...numbers])
    assert.deepEqual(remote.slice(-50).map(valueOrGap), numbers)
    const last = { event: 'message', topic: 'deploys', peer: attached.addr, name: 'attached', value: 49 }
    assert.deepEqual(remote.at(-1), last)
  })

  test('a watch and a subscription continue after a restart, and nothing is replayed', async (t) => {
    const { started, attached, agent, args } = await pair(t)
    const changes = collect(attached.shared.watch())
    const deliveries = collect(await attached.topic('news').subscribe())
    for (const key of ['same', 'changed', 'deleted']) await attached.shared.set(key, 1, CONFIRMED)
    await started.topic('news').publish('before')
    await until('all have arrived', () => changes.length === 3 && deliveries.length === 1)
    await agent.stop('SIGTERM')
    await started.shared.set('changed', 2)
    await started.shared.delete('deleted')
    await started.topic('news').publish('during')
    await startAgent(t, { control: agent.control, args })
    await until('the differences are reported', () => changes.length >= 5 && deliveries.length >= 2)
    await started.shared.set('end', 1)
    await started.topic('news').publish('after')
    await until('the end is reported', () => changes.at(-1).key === 'end' && deliveries.at(-1).value === 'after')
    assert.deepEqual(changes.slice(3).map(summary).sort(), ['added end 1', 'removed deleted 1', 'updated changed 2'])
    assert.deepEqual(deliveries.map(valueOrGap), ['before', { missed: 0 }, 'after'])
  })

  test('only a write that certainly had no effect is sent to the next agent', async (t) => {
    // A real agent cannot be made to end between a request and its reply.
    const received = []
    const server = createServer(async (socket) => {
      for await (const line of createInterface({ input: socket.on('error', () => {}) })) {
        const { id, value } = JSON.parse(line)
        const reply = (fields) => socket.write(`${JSON.stringify({ id, ...fields })}\n`)
        const isNew = value !== undefined && !received.includes(value)
        if (value !== undefined) received.push(value)
        if (!isNew || value === 'later') reply({ peer: 'fake', features: ['routes'] })
        else if (value === 'lost') socket.end()
        else reply({ error: { code: 'stopped', not_run: value === 'refused' } })
      }
    })
    const control = join(folder(), 'control')
    await once(server.listen(control), 'listening')
    defer(t, () => server.close())
    const node = await attach(t, { control })
    await assert.rejects(node.shared.set('k', 'unknown'), { code: 'stopped', notRun: false })
    const refused = node.topic('news').publish('refused')
    await assert.rejects(node.topic('news').publish('lost'), { code: 'connection_lost', notRun: false })
    await Promise.all([refused, node.topic('news').publish('later')])
    assert.deepEqual(received, ['unknown', 'refused', 'lost', 'refused', 'later'])
  })

  test('a slow subscriber is told exactly how many messages it has missed', async (t) => {
    const node = await start(t)
    const topic = node.topic('bulk')
    const subscription = await topic.subscribe()
    const padding = 'x'.repeat(60_000)
    const total = 350
    for (let n = 0; n < total; n++) await topic.publish([n, padding])
    let expected = 0
    let missed = 0
    for await (const { event, value, count } of subscription) {
      if (event === 'missed') missed += count
      else assert.equal(value[0], expected)
      expected += count ?? 1
      if (expected >= total) break
    }
    assert.equal(expected, total)
    assert(missed > 0)
  })

  test('a flood of messages that have to wait does not hold up other requests', async (t) => {
    const node = await start(t, { 'limits.keys': 16 })
    const topic = node.topic('flood')
    const codes = []
    const publish = (_, n) => topic.publish(n, { timeout: 3000 }).catch(({ code }) => codes.push(code))
    const flood = Array.from({ length: 600 }, publish)
    await node.set('k', 1)
    assert.equal(codes.length, 0)
    await Promise.all(flood)
    assert.deepEqual(codes, Array(596).fill('overloaded'))
  })

  test('invalid arguments are refused, and waits for the join end', async (t) => {
    const { control } = await startAgent(t, { args: ['--seed=127.0.0.1:1', LEAVE_FAST] })
    const node = await attach(t, { control })
    assert.throws(() => node.topic(), TypeError)
    assert.throws(() => node.shared.watch(1), TypeError)
    await assert.rejects(node.shared.set('k'), TypeError)
    await assert.rejects(node.shared.delete('k', { ttl: 1 }), /unknown option ttl/)
    await assert.rejects(node.topic('news').publish(), TypeError)
    await assert.rejects(node.topic('').subscribe(), { code: 'invalid_topic' })
    await assert.rejects(node.shared.set('k', 1, { timeout: 20 }), { code: 'not_joined' })
    await assert.rejects(node.topic('news').publish(1, { timeout: 20 }), { code: 'not_joined' })
    await assert.rejects(node.topic('news').subscribe({ signal: AbortSignal.timeout(20) }), { name: 'AbortError' })
    const closed = assert.rejects(node.topic('news').subscribe(), { code: 'stopped' })
    await node.close()
    await closed
  })
})
