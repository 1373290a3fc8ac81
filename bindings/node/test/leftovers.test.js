'use strict'
// What remains after an operation has failed, a member was replaced, or a program has ended.

const assert = require('node:assert/strict')
const { spawn } = require('node:child_process')
const { once } = require('node:events')
const { renameSync } = require('node:fs')
const { join } = require('node:path')
const { text } = require('node:stream/consumers')
const { test } = require('node:test')
const { setImmediate: nextTurn, setTimeout: sleep } = require('node:timers/promises')
const { setFlagsFromString } = require('node:v8')
const { runInNewContext } = require('node:vm')
const { View } = require('../streams')
const { PROGRAM, TIMEOUT_MS, attach, defer, folder, freeze, startAgent, until } = require('./support')

// The agent's limit on the waiting requests of a connection.
const MAX_WAITS = 256
const LONG = { timeout: 600_000 }
const NOWHERE = '127.0.0.1:1'

setFlagsFromString('--expose-gc')
const collectGarbage = runInNewContext('gc')

function untilFreed(reference) {
  return until('it is freed', () => {
    collectGarbage()
    return reference.deref() === undefined
  })
}

test('a watch reports a member as removed if another name takes its address', () => {
  const view = new View('watch', '')
  const add = (change, name) => view.add({ event: 'change', change, name, peer: 'p', key: 'k' })
  add('added', 'old')
  view.take()
  add('removed', 'old')
  add('added', 'new')
  const changes = [view.take(), view.take()].map((it) => `${it?.change} ${it?.name}`)
  assert.deepEqual(changes, ['removed old', 'added new'])
})

test('aborted waits end in the agent too', async (t) => {
  const peer = await startAgent(t)
  const joined = await startAgent(t, { args: [`--seed=${peer.peer}`] })
  const joining = await startAgent(t, { args: [`--seed=${NOWHERE}`] })
  await (await attach(t, { control: joined.control })).waitJoined(LONG)
  await freeze(t, peer)
  for (const [name, { control }, wait] of [
    ['write', joined, (node, signal) => node.shared.set('k', 1, { ...LONG, signal, wait: true })],
    ['ping', joined, (node, signal) => node.ping(peer.peer, { ...LONG, signal })],
    ['waitFor', joined, (node, signal) => node.waitFor('cmd:late', { ...LONG, signal })],
    ['join', joined, (node, signal) => node.join(NOWHERE, { ...LONG, signal })],
    ['find', joining, (node, signal) => node.find('', { signal })],
    ['subscribe', joining, (node, signal) => node.topic('t').subscribe({ signal })],
  ]) {
    await t.test(name, async (t) => {
      const node = await attach(t, { control, ...LONG })
      for (let n = 1; n < MAX_WAITS; n++) node.waitFor('cmd:never', LONG).catch(() => {})
      const controller = new AbortController()
      const ended = assert.rejects(wait(node, controller.signal), { name: 'AbortError' })
      // A subscription takes two requests to begin its wait.
      await node.health()
      await nextTurn()
      await node.health()
      const hasRoom = () => node.ping(node.addr).then(() => true, () => false)
      assert.equal(await hasRoom(), false)
      controller.abort()
      await ended
      await until('there is room for another wait', hasRoom)
    })
  }
})

test('a write that has timed out is restored, and so is a deletion', async (t) => {
  t.mock.method(process, 'emitWarning', () => {})
  const agent = await startAgent(t)
  const node = await attach(t, { control: agent.control, timeout: 1000, required: false })
  await until('it is attached', () => node.set('role', 'old').catch(() => {}))
  const thaw = await freeze(t, agent)
  await Promise.all([
    assert.rejects(node.set('role', 'new'), { code: 'no_agent' }),
    node.announce('deleted', 1),
    assert.rejects(node.delete('deleted'), { code: 'no_agent' }),
    // The requests fail when the outage is noticed, so also wait for their own timeouts.
    sleep(3700),
  ])
  thaw()
  await until('the write has arrived', () => node.get('role').catch(() => {}))
  await agent.stop()
  await startAgent(t, { control: agent.control })
  let found
  await until('it is back', async () => (found = await node.find().catch(() => {})))
  assert.deepEqual(found.map(({ key, value }) => [key, value]), [['role', 'new']])
})

test("a failed write doesn't take a deferred announcement with it", async (t) => {
  t.mock.method(process, 'emitWarning', () => {})
  const control = join(folder(), 'control')
  const node = await attach(t, { control, required: false })
  await node.announce('k', 1)
  await assert.rejects(node.set('k', 2), { code: 'no_agent' })
  await assert.rejects(node.update({ set: { k: 3 } }), { code: 'no_agent' })
  await startAgent(t, { control })
  await until('it is announced', async () => (await node.get('k').catch(() => {})) === 1)
})

test('long waits outlast a restart that comes after the timeout of attach', async (t) => {
  t.mock.method(process, 'emitWarning', () => {})
  const old = await startAgent(t, { args: [`--seed=${NOWHERE}`] })
  const next = await startAgent(t, { args: ['--name=next'] })
  const node = await attach(t, { control: old.control, timeout: 2000 })
  const waits = Promise.all([node.ping('next', LONG), node.waitJoined(LONG)])
  await sleep(2000)
  renameSync(next.control, old.control)
  await Promise.all([old.stop(), waits])
})

const ENDS = {
  'a leave': (node) => node.leave(),
  'an aborted withdrawal': async (node) => {
    const controller = new AbortController()
    const withdrawn = node.withdraw('cmd:work', { signal: controller.signal })
    controller.abort()
    await assert.rejects(withdrawn, { name: 'AbortError' })
  },
}
for (const [name, end] of Object.entries(ENDS)) {
  test(`a handler is freed after ${name}`, async (t) => {
    const node = await attach(t, { control: (await startAgent(t)).control })
    const handler = new WeakRef(() => ({}))
    await node.serve('cmd:work', handler.deref())
    await end(node)
    await untilFreed(handler)
  })
}

/** Runs a program that makes a shared write which its only peer never gets, and then `ending`. */
async function loseWrite(t, ending) {
  const peer = await startAgent(t)
  defer(t, () => peer.stop())
  const source = `require('..').start({ seed: '${peer.peer}', leaveTimeout: 100 })
    .then(async (node) => {
      await node.waitJoined({ timeout: ${TIMEOUT_MS} })
      process.kill(${peer.child.pid}, 'SIGKILL')
      await node.shared.set('k', 1)
      ${ending}
    })`
  const options = { cwd: __dirname, env: { ...process.env, GRAPEVINE: PROGRAM } }
  return spawn(process.execPath, ['-e', source], { ...options, timeout: TIMEOUT_MS })
}

test('a lost write is reported although the program exits without leaving', async (t) => {
  const { stderr } = await loseWrite(t, 'process.exit()')
  assert.match(await text(stderr), /not_replicated/)
})

// The pause lets this test's own stream fill its buffer.
const FILL_STDERR = `for (let n = 0; n < 3; n++) {
    try { for (;;) fs.writeSync(process.stderr.fd, 'x'.repeat(1000)) } catch {}
    await require('timers/promises').setTimeout(30)
  }`

test('a lost write is reported to a slow reader although the program exits', async (t) => {
  const ending = `${FILL_STDERR}; await node.close().catch(() => {}); console.log(); process.exit()`
  const child = await loseWrite(t, ending)
  child.stderr.on('readable', () => {})
  await once(child.stdout, 'data')
  assert((await text(child.stderr)).includes('not_replicated'))
})

test("the agent's log doesn't hang a program whose standard error is blocked", async (t) => {
  const child = await loseWrite(t, `${FILL_STDERR}; await node.close().catch(() => {})`)
  assert.deepEqual(await once(child, 'exit'), [0, null])
})

test("the agent's log doesn't crash a program whose standard error is closed", async (t) => {
  const child = await loseWrite(t, 'await node.close().catch(() => {})')
  child.stderr.destroy()
  assert.deepEqual(await once(child, 'exit'), [0, null])
})
