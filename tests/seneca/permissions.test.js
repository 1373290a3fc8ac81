'use strict'
// The plugin under Node.js's permission model.

const assert = require('node:assert/strict')
const { join } = require('node:path')
const { test } = require('node:test')
const restricted = require('../../bindings/node/test/restricted')
const { SENECA, folder, freePort, startAgent } = require('./support')

const { CONNECT, NET, READ, SPAWN, assertDenied, runRestricted } = restricted

/** A member that has failed is left open, so that its process would never exit if it retried. */
function start(flags, options) {
  const body = `
    const seneca = require(${JSON.stringify(require.resolve(SENECA))})({ log: 'silent' })
    await grapevine(seneca).start(${JSON.stringify(options)})
    seneca.close()`
  // Seneca itself looks for its options files.
  return runRestricted([READ, ...flags], body)
}

test('a member names the flag for spawning its agent', async () => {
  assertDenied(await start([], {}), SPAWN)
  assert.equal(await start([SPAWN], {}), undefined)
})

test('a member names the flags for a shared agent, and stops trying', async () => {
  const control = join(folder, 'restricted')
  await startAgent('--listen', '127.0.0.1:0', '--control', control)
  assertDenied(await start([], { control }), CONNECT)
  assert.equal(await start([NET], { control }), undefined)
})

test('a member only needs to connect if an agent runs on its port', async () => {
  const port = await freePort()
  assert.equal(await start([SPAWN], { port }), undefined)
  await startAgent('--listen', `127.0.0.1:${port}`)
  assertDenied(await start([SPAWN], { port }), CONNECT)
})
