'use strict'
// Nodes and agents that stop while the application keeps working.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { createServer } = require('node:net')
const { join } = require('node:path')
const { createInterface } = require('node:readline')
const { test } = require('node:test')
const { setTimeout: sleep } = require('node:timers/promises')
const { TIMEOUT_MS, attach, collect, defer, folder, gate, start, startAgent, until } = require('./support')

const LISTEN = { listen: '127.0.0.1:0' }
const PATIENT = { timeout: TIMEOUT_MS }

test("a dedicated agent is not ready during the drain, and takes only its own handlers' calls", async (t) => {
  const control = join(folder(), 'control')
  const other = await start(t, LISTEN)
  const node = await start(t, { ...LISTEN, control, seed: other.addr })
  const operator = await attach(t, { control })
  const [entered, finish] = [gate(t), gate(t)]
  await other.serve('cmd:there', () => other.act('cmd:back'))
  await node.serve('cmd:back', () => ['back'])
  await node.serve('cmd:work', async () => {
    entered.open()
    await finish
    await node.shared.set('a', 1, { wait: true })
    await node.topic('news').publish(await node.shared.get('a'))
    await assert.rejects(node.act('cmd:there'), { code: 'act_not_found' })
    return node.act('cmd:back')
  })
  await Promise.all([other.waitFor('cmd:work', PATIENT), node.waitFor('cmd:there', PATIENT)])
  const call = other.act('cmd:work')
  await entered
  const left = node.leave()
  await until('the agent is leaving', async () => (await operator.health()) === 'leaving')
  finish.open()
  assert.deepEqual(await call, ['back'])
  await left
})

test('an attached node leaves although it keeps calling itself and writing', async (t) => {
  const node = await attach(t, { control: (await startAgent(t)).control })
  await node.serve('cmd:work', () => sleep(20, {}))
  let hasLeft = false
  const repeat = async (work) => {
    for (let n = 0; !hasLeft; n++) {
      assert(n < 200_000, 'the leave gets no turn')
      await work().catch((error) => assert(error.code === 'stopped' && error.notRun, error))
    }
  }
  const call = () => node.act('cmd:work')
  const loops = [repeat(call), sleep(10, call).then(repeat), repeat(() => node.shared.set('a', 1))]
  await call()
  const left = node.leave().then(() => (hasLeft = true))
  assert.deepEqual(await Promise.all([node.health(), node.isReady()]), ['leaving', false])
  await Promise.all([left, ...loops])
})

test('messages that an agent refuses or never reads go to the next one in order', async (t) => {
  const control = join(folder(), 'control')
  const values = []
  const server = createServer((socket) => {
    const send = (line) => socket.writable && socket.write(JSON.stringify(line) + '\n')
    createInterface({ input: socket }).on('line', (line) => {
      const { id, value } = JSON.parse(line)
      if (value) values.push(value)
      if (!value || values.length > 3) return send({ id, ok: true, peer: 'a', health: 'alone', features: ['routes'] })
      if (value < 3) return
      send({ id, error: { code: 'stopped', not_run: true } })
      send({ event: 'goodbye' })
      socket.end()
    })
  }).listen(control)
  defer(t, () => server.close())
  const node = await attach(t, { control })
  await Promise.all([1, 2, 3].map((value) => node.topic('news').publish(value)))
  assert.deepEqual(values, [1, 2, 3, 1, 2, 3])
})

test('a busy application sees no error when its agent restarts', async (t) => {
  const other = await start(t, LISTEN)
  const args = [`--seed=${other.addr}`]
  const { control, stop, peer } = await startAgent(t, { args })
  const node = await attach(t, { control })
  const calls = []
  await other.serve('cmd:count', ({ n }) => void calls.push(n))
  const messages = collect(await other.topic('news').subscribe())
  await node.waitFor('cmd:count', PATIENT)
  let isBack = false
  const restart = async () => {
    await stop('SIGTERM')
    await startAgent(t, { control, args: [...args, `--bind=${peer}`] })
    isBack = true
  }
  const work = []
  const sent = []
  for (let n = 0; !isBack && n < 200; n++) {
    if (n === 10) work.push(restart())
    sent.push(n)
    work.push(node.topic('news').publish(n, PATIENT), node.act('cmd:count', { n }), node.set('n', n))
    work.push(node.shared.set('n', n, { wait: n % 2 === 0, ...PATIENT }))
    await sleep(2)
  }
  await Promise.all(work)
  await until('all have arrived', () => messages.length >= sent.length)
  assert.deepEqual(messages.map(({ value }) => value), sent)
  assert.deepEqual(calls.sort((a, b) => a - b), sent)
  assert.deepEqual([await node.get('n'), await node.shared.get('n')], [sent.at(-1), sent.at(-1)])
})

test('a slow leave says what it is waiting for', async (t) => {
  const node = await attach(t, { control: (await startAgent(t)).control })
  const finish = gate(t)
  await node.serve('cmd:slow', () => finish)
  await node.tellAll('cmd:slow')
  const left = node.leave()
  const [{ message }] = await once(process, 'warning')
  assert.match(message, /1 incoming and 0 outgoing.*cmd:slow/)
  finish.open()
  await left
})
