'use strict'
// Programs that run under Node.js's permission model.

const assert = require('node:assert/strict')
const { join } = require('node:path')
const { test } = require('node:test')
const { CONNECT, NET, READ, SPAWN, assertDenied, runRestricted } = require('./restricted')
const { folder, startAgent } = require('./support')

const WRITE = '--allow-fs-write=*'
// An `attach` that retries never ends with this timeout.
const attach = (options) =>
  `await (await grapevine.attach({ timeout: Infinity, ...${JSON.stringify(options)} })).close()`
const start = (use = '') =>
  `const node = await grapevine.start(); try { ${use} } finally { await node.close() }`
const gossiper = (address) => `
  const gossiper = new grapevine.Gossiper({ port: 0, address: '${address}' })
  await require('node:util').promisify(gossiper.start).call(gossiper)
  gossiper.stop()`

for (const flags of [[], [NET], [READ]]) {
  test(`attach names the flags at once, if it has only [${flags}]`, async (t) => {
    const { control } = await startAgent(t)
    // With a port, `attach` doesn't look for the host's own agent.
    const env = { GRAPEVINE_BIND: '127.0.0.1:0' }
    for (const options of [{ control }, { control, required: false }, {}, { required: false }]) {
      assertDenied(await runRestricted(flags, attach(options), env), CONNECT)
    }
  })
}

test('attach works with the flags that it names, and in an audit', async (t) => {
  const runtime = folder()
  const { control } = await startAgent(t, { control: join(runtime, 'grapevine-1.sock') })
  const env = { XDG_RUNTIME_DIR: runtime, GRAPEVINE_BIND: '127.0.0.1:1' }
  for (const flags of [[NET, READ], ['--permission-audit']]) {
    for (const options of [{ control }, {}]) {
      assert.equal(await runRestricted(flags, attach(options), env), undefined)
    }
  }
})

test('start names each flag that it lacks', async () => {
  const env = { TMPDIR: '/tmp' }
  const write = '--allow-fs-write=/tmp'
  assertDenied(await runRestricted([], start(), env), write)
  assertDenied(await runRestricted([write], start(), env), SPAWN)
  assert.equal(await runRestricted([write, SPAWN], start(), env), undefined)
})

for (const [name, use] of Object.entries({
  'a stream': 'for await (const event of node.subscribe()) break',
  'a listener': "await require('node:events').once(node, 'ready')",
})) {
  test(`${name} of a started node names the flags for its connection`, async () => {
    assertDenied(await runRestricted([WRITE, SPAWN, READ], start(use)), CONNECT)
    assert.equal(await runRestricted([WRITE, SPAWN, READ, NET], start(use)), undefined)
  })
}

test('a Gossiper names each flag that it lacks', async () => {
  assertDenied(await runRestricted([], gossiper('127.0.0.1')), SPAWN)
  assertDenied(await runRestricted([SPAWN], gossiper('localhost')), NET)
  assert.equal(await runRestricted([SPAWN], gossiper('127.0.0.1')), undefined)
})
