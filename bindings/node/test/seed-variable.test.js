'use strict'
// `start` doesn't read GRAPEVINE_SEED, so it must not start a cluster of its own by accident.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { promisify } = require('node:util')
const { Gossiper } = require('..')
const { start } = require('./support')

test('GRAPEVINE_SEED is refused unless the node has chosen its seeds', async (t) => {
  const first = await start(t)
  process.env.GRAPEVINE_SEED = first.addr
  t.after(() => delete process.env.GRAPEVINE_SEED)
  const refusal = { code: 'config', message: /GRAPEVINE_SEED is set/ }
  await assert.rejects(start(t), refusal)
  await assert.rejects(start(t, { seed: undefined }), refusal)

  assert.equal(await (await start(t, { seed: [] })).waitJoined(), 1)
  assert.equal(await (await start(t, { seed: process.env.GRAPEVINE_SEED })).waitJoined(), 2)
  await start(t, { seedCommand: 'echo 127.0.0.1:1' })
  process.env.GRAPEVINE_SEED = ''
  await start(t)
})

test('a Gossiper refuses GRAPEVINE_SEED unless it has seeds, even none', async (t) => {
  process.env.GRAPEVINE_SEED = '127.0.0.1:1'
  t.after(() => delete process.env.GRAPEVINE_SEED)
  const begin = (gossiper) => promisify(gossiper.start).call(gossiper)
  await assert.rejects(begin(new Gossiper({ port: 0 })), /GRAPEVINE_SEED is set.*`seeds: /)
  const alone = await begin(new Gossiper({ port: 0, seeds: [] }))
  await promisify(alone.stop).call(alone)
})
