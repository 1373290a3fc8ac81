'use strict'
// One odd value doesn't keep a node from reading the others.

const assert = require('node:assert/strict')
const { connect } = require('node:net')
const { test } = require('node:test')
const { promisify } = require('node:util')
const { Gossiper } = require('..')
const { jsonOf } = require('../values')
const { attach, collect, defer, start, startAgent, until } = require('./support')
const entries = require('../../../tests/extreme_values.json')

test('extreme keys and values reach every reader', async (t) => {
  const { control, peer } = await startAgent(t, { args: ['--name=__proto__'] })
  const writer = await attach(t, { control })
  const reader = await start(t, { seed: peer })
  await reader.waitJoined()
  const gossiper = new Gossiper({ port: 0, seeds: [peer] })
  await promisify(gossiper.start).call(gossiper)
  defer(t, () => promisify(gossiper.stop).call(gossiper))
  const messages = await reader.topic('a\0b').subscribe()
  const streams = [reader.shared.watch(), reader.watch(''), messages].map(collect)

  const socket = connect(control).resume()
  defer(t, () => socket.destroy())
  socket.write(`${JSON.stringify({ do: 'shared_import', entries })}\n`)
  await until('the import', async () => (await reader.shared.list()).length === entries.length)
  const written = await writer.shared.list()
  for (const { key, value } of written) {
    await writer.set(key, value, { ttl: Number.MAX_SAFE_INTEGER })
    await writer.topic('a\0b').publish(value)
  }

  await until('all streams', () => streams.every((items) => items.length >= entries.length))
  await until('the Gossiper', () => gossiper.peerKeys(peer)?.length === entries.length)
  for (const { key, value } of written) {
    assert.deepEqual(await reader.shared.get(key), value)
    assert.deepEqual(gossiper.peerValue(peer, key), JSON.parse(jsonOf(key, value)))
  }
  assert.equal({}.polluted, undefined)
})
