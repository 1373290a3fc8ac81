'use strict'
// A value comes back as it went in, or is refused.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { promisify } = require('node:util')
const { Gossiper } = require('..')
const { callJsonOf, jsonOf } = require('../values')
const { attach, defer, start, startAgent, until } = require('./support')

const v = [
  Buffer.from([0, 255]),
  { empty: Buffer.alloc(0), ['__proto__']: 2n ** 64n - 1n },
  [-(2n ** 63n), 2 ** 60, 1e20, -0, 0.1 + 0.2, null],
  ['\\":12345678901234567890', { $bytes: '?' }],
]

test('types survive every path', async (t) => {
  const node = await start(t, { set: { initial: v } })
  const messages = await node.topic('t').subscribe()
  await node.set('set', v, { ttl: 1e17 })
  await node.update({ set: { update: v } })
  await node.shared.set('k', v)
  await node.topic('t').publish(v)
  await node.serve('cmd:echo', (message, call) => [message.v, call.custom.v])
  await node.serve('cmd:fail', () => Promise.reject({ code: 'mine', details: { v } }))
  for (const key of ['initial', 'set', 'update']) assert.deepEqual(await node.get(key), v)
  assert.equal(typeof (await node.find('set'))[0].ttl_ms, 'number')
  assert.deepEqual(await node.shared.get('k'), v)
  assert.deepEqual((await messages.next()).value.value, v)
  const [member] = await node.members({ withValues: { set: v }, keys: ['set'] })
  assert.deepEqual(member.values, { set: v })
  assert.deepEqual(await node.act('cmd:echo', { v, no: undefined }, { custom: { v } }), [v, v])
  await assert.rejects(node.act('cmd:fail'), { details: { v } })
})

test('each value stays with its key, in whatever order an object lists its keys', async (t) => {
  const node = await start(t)
  const plain = { text: '"\\ud8000"', zero: -0, 30: 2n ** 60n, 20: Buffer.from('20'), 10: Buffer.from('10') }
  const reversed = new Proxy(plain, { ownKeys: () => Object.keys(plain).reverse() })
  await node.set('k', reversed)
  assert.deepEqual(await node.get('k'), plain)
  await node.serve('cmd:echo', ({ value }) => value)
  assert.deepEqual(await node.act('cmd:echo', { value: reversed }), plain)
})

test('a getter is asked once, and what it has answered is sent', () => {
  const answers = [1, NaN]
  const value = {
    get n() {
      return answers.shift()
    },
  }
  assert.equal(jsonOf('k', [value]), '[{"n":1}]')
})

test('what a library adds to all objects or arrays is not sent', () => {
  for (const prototype of [Object.prototype, Array.prototype]) {
    prototype.toJSON = () => 'unchecked'
    try {
      assert.equal(jsonOf('k', { list: [{}, -0] }), '{"list":[{},-0.0]}')
    } finally {
      delete prototype.toJSON
    }
  }
})

test('an object is refused if it only looks like bytes once its field is converted', () => {
  for (const text of [Object('AP8='), { toJSON: () => 'AP8=' }]) {
    assert.throws(() => callJsonOf('the message', { $bytes: text }), /would be read as bytes/)
  }
})

test('types survive an agent restart', async (t) => {
  const agent = await startAgent(t)
  const node = await attach(t, { control: agent.control })
  await node.set('k/set', v)
  await node.announce('k/announced', v)
  await agent.stop()
  await startAgent(t, { control: agent.control })
  await until('both keys', async () => (await node.find('k/')).length === 2)
  for (const { value } of await node.find('k/')) assert.deepEqual(value, v)
})

test('what would come back changed is refused', async (t) => {
  const node = await start(t)
  const onlyInValues = [
    [new Date(), /toISOString/],
    [new Array(1), /undefined/],
    [1n, /Number\(\)/],
  ]
  const refusals = [
    ...onlyInValues,
    [new Map(), /fromEntries/],
    [new (class Point {})(), /Point.*plain object/],
    [new Float32Array(1), /Buffer/],
    [() => {}, /function/],
    [NaN, /use null/],
    [2n ** 64n, /as a string/],
    ['\ud83d', /toWellFormed/],
    [{ $bytes: 'AP8=' }, /rename the key/],
  ]
  await node.serve('cmd:result', ({ n }) => [refusals[n][0]])
  for (const [n, [value, message]] of refusals.entries()) {
    await assert.rejects(node.set('k', value), { name: 'TypeError', message })
    await assert.rejects(node.shared.set('k', [value]), message)
    await assert.rejects(node.topic('t').publish({ value }), message)
    await assert.rejects(node.members({ withValues: { value } }), message)
    await assert.rejects(start(t, { set: { value } }), { code: 'config', message })
    if (n < onlyInValues.length) continue
    await assert.rejects(node.act('cmd:result', { value }), { code: 'invalid_message', message })
    await assert.rejects(node.act('cmd:result', { n }), { code: 'result_not_objarr', message })
  }
  await assert.rejects(node.set('k', { a: undefined }), /undefined/)
})

test('what is too large has the same code, however large it is', async (t) => {
  const node = await attach(t, { control: (await startAgent(t)).control })
  await node.serve('cmd:take', () => ({}))
  const mebibyte = 'x'.repeat(1 << 20)
  // The second is only too long once it is escaped, and the last two wouldn't fit in a string.
  const values = [
    mebibyte.repeat(65),
    '\0'.repeat(11 << 20),
    Array(1000).fill(mebibyte),
    Buffer.alloc(500 << 20),
  ]
  for (const value of values) {
    const refusal = { code: 'value_too_large', notRun: true }
    await assert.rejects(node.set('k', value), refusal)
    await assert.rejects(node.announce('k', value), refusal)
    await assert.rejects(node.update({ set: { value } }), refusal)
    await assert.rejects(node.shared.set('k', value), refusal)
    await assert.rejects(node.topic('t').publish(value), refusal)
    await assert.rejects(start(t, { set: { value } }), { code: 'config' })
    const call = node.act('cmd:take', { value })
    await assert.rejects(call, { code: 'message_too_large', notRun: true })
  }
})

test('calls follow JSON where that loses nothing', async (t) => {
  const node = await start(t)
  const row = new (class Row {
    at = new Date(0)
    items = [undefined, 1n]
  })()
  const json = { at: '1970-01-01T00:00:00.000Z', items: [null, 1] }
  await node.serve('cmd:echo', (message) => [message.row, row])
  assert.deepEqual(await node.act('cmd:echo', { row }), [json, json])
})

test('data cannot fill in a key that the pattern leaves undefined', async (t) => {
  const node = await start(t)
  await node.serve('cmd:who', ({ user }) => [user])
  const pattern = { cmd: 'who', user: undefined, timeout$: undefined }
  assert.deepEqual(await node.act(pattern, { id: 7 }), [null])
  await assert.rejects(node.act(pattern, { user: 'admin' }), { code: 'invalid_message', message: /`user`/ })
  await assert.rejects(node.act(Object.assign(Object.create(pattern), { cmd: 'who' })), /plain/)
  for (const pin of [undefined, '', [''], [undefined]])
    await assert.rejects(start(t, { listen: '127.0.0.1:0', pin }), /pin is empty/)
})

test('a Gossiper converts values as the original package does', async (t) => {
  const node = await start(t)
  const gossiper = new Gossiper({ port: 0, seeds: [node.addr] })
  await promisify(gossiper.start).call(gossiper)
  defer(t, () => promisify(gossiper.stop).call(gossiper))
  gossiper.setLocalState('k', [new Date(0), NaN, 1e20, '\ud83d\\ud83d'])
  await until('the key', async () => (await node.find('k')).length === 1)
  const [{ value }] = await node.find('k')
  assert.deepEqual(value, ['1970-01-01T00:00:00.000Z', null, 1e20, '\ufffd\\ud83d'])
})
