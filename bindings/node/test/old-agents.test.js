'use strict'
// A node beside an agent that lacks the feature `routes`.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { existsSync, writeFileSync } = require('node:fs')
const { join } = require('node:path')
const { test } = require('node:test')
const { attach, fakeAgent, folder, start, until } = require('./support')

const OLD = ['shared_edits']
const REFUSAL = { code: 'no_agent', notRun: true, message: /upgrade the agent/ }

/** @param {{ requests: { do: string }[] }} agent */
function requestsOf({ requests }) {
  return new Set(requests.map((request) => request.do))
}

test('attach fails at once, with the advice', { timeout: 60_000 }, async (t) => {
  const agent = await fakeAgent(t, { features: OLD })
  await assert.rejects(attach(t, { control: agent.control, timeout: 600_000 }), REFUSAL)
  assert.deepEqual(requestsOf(agent), new Set(['health']))
})

test('an optional agent that is too old is an outage', async (t) => {
  const agent = await fakeAgent(t, { features: OLD })
  const warned = once(process, 'warning')
  const node = await attach(t, { control: agent.control, timeout: 1000, required: false })
  await node.serve('cmd:ping', () => ({}))
  await assert.rejects(node.shared.set('k', 1), REFUSAL)
  assert.match((await warned)[0].message, REFUSAL.message)
  assert.deepEqual(requestsOf(agent), new Set(['health']))
})

test('a reconnect sends an old agent nothing, and recovers after its upgrade', async (t) => {
  const agent = await fakeAgent(t)
  const node = await attach(t, { control: agent.control, timeout: 2000 })
  await node.serve('cmd:ping', () => ({}))
  await node.announce('service/ping', true)
  agent.features = OLD
  await agent.restart()
  agent.requests.length = 0
  await until('it has reconnected', () => agent.requests.length > 0)
  node.watch('service/')
  await assert.rejects(node.act('cmd:ping'), REFUSAL)
  await assert.rejects(node.shared.set('k', 1), REFUSAL)
  await assert.rejects(node.health(), REFUSAL)
  assert.deepEqual(requestsOf(agent), new Set(['health']))
  agent.features = ['routes']
  await until('all is restored', () => requestsOf(agent).isSupersetOf(new Set(['serve', 'restore', 'watch'])))
  await node.shared.set('k', 1)
})

test('start makes an old program leave, and fails with the advice', async (t) => {
  const program = join(folder(), 'grapevine')
  const script = `#!/bin/sh
    read -r line && echo '{"id":"check","ok":true}'
    read -r line && echo "$line" | grep -q '"do":"leave"' && touch "$0.left"`
  writeFileSync(program, script, { mode: 0o755 })
  await assert.rejects(start(t, { program }), REFUSAL)
  assert(existsSync(`${program}.left`))
})
