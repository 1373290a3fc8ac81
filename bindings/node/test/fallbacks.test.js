'use strict'
// Fallbacks, retirement, and the records of absent actions.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { attach, freeze, start, startAgent, until } = require('./support')

const DRY_RUN = 'cmd:purge,dry:true'
const ROUTES = 'grapevine/.routes/'

/** Serves the dry run and withdraws it. */
async function visit(node) {
  await node.serve(DRY_RUN, () => ['rehearsal'])
  assert.deepEqual(await node.act(DRY_RUN), ['rehearsal'])
  await node.withdraw(DRY_RUN)
}

test('a withdrawn pattern hides a general action until it is retired', async (t) => {
  const node = await start(t, { listen: '127.0.0.1:0' })
  await node.serve('cmd:purge', () => ['purge'])
  await visit(node)
  await assert.rejects(node.act(DRY_RUN), { code: 'act_not_found', details: { absent: DRY_RUN } })
  await assert.rejects(node.retire('cmd:purge,dyr:true'), { code: 'unknown_pattern', message: /dry:true/ })
  await node.retire({ cmd: 'purge', dry: true })
  await node.retire(DRY_RUN)
  assert.deepEqual(await node.act(DRY_RUN), ['purge'])
  assert.deepEqual((await node.services())[0].fallbacks, [])
})

test("a retirement doesn't start after its caller has given up", async (t) => {
  const agent = await startAgent(t)
  const node = await attach(t, { control: agent.control })
  await node.serve('cmd:purge', () => ['purge'])
  await visit(node)
  const thaw = await freeze(t, agent)
  await assert.rejects(node.retire(DRY_RUN, { timeout: 50 }), { code: 'no_agent' })
  thaw()
  await assert.rejects(node.retire('cmd:other'), { code: 'unknown_pattern' })
  await assert.rejects(node.act(DRY_RUN), { code: 'act_not_found' })
})

test('a fallback stands in, also after its agent has restarted', async (t) => {
  const { control, stop } = await startAgent(t)
  const node = await attach(t, { control })
  await assert.rejects(node.serve('cmd:purge', () => {}, { fallback: 'no' }), TypeError)
  await node.serve('cmd:purge', () => ['purge'], { fallback: true })
  const check = async () => {
    assert.deepEqual((await node.services())[0].fallbacks, ['cmd:purge'])
    await visit(node)
    assert.deepEqual(await node.act(DRY_RUN), ['purge'])
  }
  await check()
  await stop()
  await startAgent(t, { control })
  await check()
})

test('a setting lists the fallbacks of an unchanged application', async (t) => {
  const node = await start(t, { fallback: ['cmd:other,v:1', 'cmd:purge'] })
  await node.serve('cmd:purge', () => ['purge'])
  await visit(node)
  assert.deepEqual(await node.act(DRY_RUN), ['purge'])
})

test("records can be read, and the copy of the shared keys doesn't deny them", async (t) => {
  const { control, stop } = await startAgent(t)
  const node = await attach(t, { control, timeout: 1000 })
  await node.serve('cmd:purge', () => ['purge'])
  await visit(node)
  await until('it is recorded', () => node.shared.get(ROUTES + DRY_RUN))
  assert.deepEqual(await node.shared.list(), [])
  assert.equal((await node.shared.list(ROUTES)).length, 1)
  await stop()
  assert.deepEqual(await node.shared.list(), [])
  await assert.rejects(node.shared.get(ROUTES + DRY_RUN), { code: 'no_agent' })
  await assert.rejects(node.shared.list(ROUTES), { code: 'no_agent' })
})
