'use strict'
// With default settings, nothing is exposed or lost without an error.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { readFileSync, writeFileSync } = require('node:fs')
const { join } = require('node:path')
const { test } = require('node:test')
const { promisify } = require('node:util')
const grapevine = require('..')
const { encodedBytes } = require('../encoded-size')
const { PROGRAM, TIMEOUT_MS, defer, folder, start, startAgent, until } = require('./support')

/** @typedef {import('node:test').TestContext} TestContext */

const NETWORK = { bind: '0.0.0.0:0', advertise: '127.0.0.1', log: 'error' }

/**
 * @param {TestContext} t
 * @param {object} options
 * @returns {Promise<grapevine.Gossiper>}
 */
async function startGossiper(t, options) {
  const gossiper = new grapevine.Gossiper({ port: 0, ...options })
  defer(t, () => promisify(gossiper.stop).call(gossiper))
  await promisify(gossiper.start).call(gossiper)
  return gossiper
}

test('start needs a key or permission for a network address', async (t) => {
  process.env.GRAPEVINE_ALLOW_PLAINTEXT = 'true'
  defer(t, () => delete process.env.GRAPEVINE_ALLOW_PLAINTEXT)
  const message = /grapevine keygen.*`key_file`.*`allow_plaintext`/
  await assert.rejects(start(t, NETWORK), { code: 'config', message })
  const keys = join(folder(), 'keys')
  execFileSync(PROGRAM, ['keygen', '--output', keys], { stdio: 'ignore' })
  await start(t, { ...NETWORK, key_file: keys })
  await start(t, { ...NETWORK, allowPlaintext: true })
})

test('start takes the fallbacks from the environment', async (t) => {
  process.env.GRAPEVINE_FALLBACK = 'cmd:render'
  defer(t, () => delete process.env.GRAPEVINE_FALLBACK)
  const node = await start(t, { listen: '127.0.0.1:0' })
  await node.serve('cmd:render', () => ({}))
  assert.deepEqual((await node.services())[0].fallbacks, ['cmd:render'])
})

test('a Gossiper needs a key or permission for a network address', async (t) => {
  const address = '0.0.0.0'
  const settings = { advertise: '127.0.0.1', log: 'error' }
  const message = /grapevine keygen.*`presharedKey`.*settings: \{ allow_plaintext: true \}/
  await assert.rejects(startGossiper(t, { address, settings }), { code: 'config', message })
  await startGossiper(t, { address, settings, presharedKey: 'correct horse battery staple' })
  await startGossiper(t, { address, settings: { ...settings, allow_plaintext: true } })
})

test('values and commands are on no command line', async (t) => {
  const program = join(folder(), 'program')
  const script = `#!/bin/sh\necho "$@" >> "$0.log"\nexec "${PROGRAM}" "$@"\n`
  writeFileSync(program, script, { mode: 0o755 })
  const node = await start(t, { program, set: { token: 'hunter2' } })
  assert.equal(await node.get('token'), 'hunter2')
  await start(t, { program, on_event: 'true hunter2' })
  await start(t, { program, serve: 'cmd:work=true hunter2', listen: '127.0.0.1:0' })
  const seeded = await start(t, { program, seed_command: `echo ${node.addr} # hunter2` })
  await seeded.waitJoined({ timeout: TIMEOUT_MS })
  await startGossiper(t, { program, settings: { on_event: 'true hunter2' } })
  const commandLines = readFileSync(`${program}.log`, 'utf8').trim().split('\n')
  assert.equal(commandLines.length, 5)
  assert.doesNotMatch(commandLines.join(), /hunter2/)
})

test('3 MB of initial keys arrive before their member is alive', async (t) => {
  const reader = await start(t)
  const keys = Array.from({ length: 50 }, (_, index) => `large/${index}`)
  const set = Object.fromEntries(keys.map((key) => [key, 'x'.repeat(60_000)]))
  const events = reader.subscribe()
  await events.next()
  await start(t, { seed: reader.addr, set })
  const seen = new Set()
  for await (const event of events) {
    if (event.event === 'peer_alive') break
    if (event.event === 'update') seen.add(event.key)
  }
  assert(keys.every((key) => seen.has(key)))
})

for (const method of ['close', Symbol.asyncDispose]) {
  test(`${String(method)} rejects once if it loses a shared write`, async (t) => {
    const peer = await startAgent(t)
    const node = await start(t, { seed: peer.peer, leave_timeout: 100, log: 'off' })
    await node.waitJoined({ timeout: TIMEOUT_MS })
    await peer.stop()
    await node.shared.set('mode', 'read-only')
    await assert.rejects(node[method](), { code: 'not_replicated' })
    await node[method]()
  })
}

test('a default Gossiper sets exactly the values that a default agent accepts', async (t) => {
  const reader = await start(t)
  const gossiper = await startGossiper(t, { seeds: [reader.addr] })
  const numbers = [0.1, 127, 128, -32, -33, -128, -129, 65_535, 65_536, 2 ** 32, -(2 ** 31) - 1]
  const parts = [null, true, 'é'.repeat(16), { numbers }, Array(16).fill(''), 'x'.repeat(300)]
  const room = 65_536 - encodedBytes(JSON.stringify(parts)) + 300
  const largest = [...parts.slice(0, -1), 'x'.repeat(room)]
  const tooLarge = [...parts.slice(0, -1), 'x'.repeat(room + 1)]
  await assert.rejects(reader.set('own', tooLarge), { code: 'value_too_large' })
  assert.throws(() => gossiper.setLocalState('routes', tooLarge), { code: 'value_too_large' })
  gossiper.setLocalState('routes', largest)
  await until('the value arrives', async () => (await reader.find('routes')).length === 1)
})

test("a socket doesn't take the place of a closed standard stream", async (t) => {
  const { control } = await startAgent(t)
  for (const open of ['start()', `attach({ control: '${control}' })`]) {
    const source = `const grapevine = require('..')
      fs.closeSync(1)
      grapevine.${open}.then((node) => {
        assert.equal(fs.fstatSync(1).rdev, fs.statSync('/dev/null').rdev)
        return node.close()
      })`
    const env = { ...process.env, GRAPEVINE: PROGRAM }
    execFileSync(process.execPath, ['-e', source], { cwd: __dirname, env, timeout: TIMEOUT_MS })
  }
})

test('the longest timeouts work', async (t) => {
  const agent = await startAgent(t)
  for (const timeout of [Number.MAX_SAFE_INTEGER, Number.MAX_VALUE, Infinity]) {
    const node = await grapevine.attach({ control: agent.control, timeout })
    defer(t, () => node.close())
    await node.waitJoined({ timeout })
    await node.serve('cmd:work', () => [])
    await node.waitFor('cmd:work', { timeout })
    assert.deepEqual(await node.act('cmd:work', {}, { timeout }), [])
    await node.shared.set('k', 1, { timeout })
    assert.equal(await node.shared.get('k'), 1)
    await node.topic('news').publish(1, { timeout })
    await node.leave({ timeout })
  }
})
