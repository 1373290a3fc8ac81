'use strict'
// Runs the operations and handlers in tests/front_ends.json.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { GrapevineError } = require('..')
const { TIMEOUT_MS, attach, start, startAgent } = require('./support')
const table = require('../../../tests/front_ends.json')

const NOBODY = '127.0.0.1:1'
const KINDS = {
  started: (t) => start(t, { seed: NOBODY }),
  attached: async (t) => attach(t, { control: (await startAgent(t, { args: ['--seed', NOBODY] })).control }),
}

const pair = (entry) => entry && [entry.key, entry.value]
const values = (entries) => entries.map(({ value }) => value)
const names = (members) => members.map(({ name }) => name)

async function check(node, row) {
  const { key, member, value } = row
  const operations = {
    set: () => node.set(key, value).then(() => {}),
    delete: () => node.delete(key),
    get: () => node.get(key, { member }),
    entry: () => node.entry(key, { member }).then(pair),
    find: () => node.find(key).then(values),
    find_key: () => node.findKey(key).then(values),
    members: () => node.members({ withKeys: [key] }).then(names),
    owners: () => node.owners('job', { withKeys: [key] }).then(names),
    shared_set: () => node.shared.set(key, value).then(() => {}),
    shared_delete: () => node.shared.delete(key),
    shared_get: () => node.shared.get(key),
    shared_entry: () => node.shared.entry(key).then(pair),
    shared_list: () => node.shared.list(key).then(values),
    publish: () => node.topic(key).publish(value),
    ping: () => node.ping(key),
    forget: () => node.forget(key),
    retire: () => node.retire(key),
    join: () => node.join(key, { timeout: 20 }),
    act: () => node.act(key),
    tell_all: () => node.tellAll(key),
  }
  const outcome = await operations[row.do]().then(
    (result = null) => ({ result }),
    ({ code }) => ({ error: code }),
  )
  assert.deepEqual({ ...row, ...outcome }, row)
}

for (const [kind, open] of Object.entries(KINDS)) {
  test(`the operations of a node that was ${kind} agree with the other front ends`, async (t) => {
    const other = await start(t, { name: 'other', listen: '127.0.0.1:0', set: { role: 'db' } })
    await other.shared.set('mode', 'fast')
    await other.serve('cmd:ok', () => [1])
    const node = await open(t)
    const early = table.early_operations.map((row) => check(node, row))
    await Promise.all([...early, node.join(other.addr, { timeout: TIMEOUT_MS })])
    for (const row of table.operations) await check(node, row)
  })
}

for (const [kind, open] of Object.entries(KINDS)) {
  test(`the conditions of a node that was ${kind} agree with the other front ends`, async (t) => {
    const other = await start(t)
    const node = await open(t)
    await node.join(other.addr, { timeout: TIMEOUT_MS })
    let previous
    for (const row of table.conditions) {
      const current = (await node.shared.entry('k'))?.version
      const options = {}
      if ('if_version' in row) options.ifVersion = { current, previous }[row.if_version] ?? row.if_version
      if ('if_absent' in row) options.ifAbsent = row.if_absent
      const isSet = row.do === 'shared_set'
      const write = isSet ? node.shared.set('k', row.value, options) : node.shared.delete('k', options)
      const what = JSON.stringify(row)
      if (row.error) await assert.rejects(write, { code: row.error, notRun: true }, what)
      const entry = await node.shared.entry('k')
      assert.equal(entry?.value ?? null, row.after, what)
      assert.equal(entry?.version === current, Boolean(row.error), what)
      if (row.error) continue
      assert.equal((await write)?.version, entry?.version, what)
      previous = current
    }
  })
}

test('handlers fail as in the other front ends', async (t) => {
  const node = await start(t, { listen: '127.0.0.1:0' })
  await node.serve('does:return_a_number', () => 5)
  await node.serve('does:refuse', () => {
    throw new GrapevineError('busy', 'try another', { notRun: true })
  })
  await node.serve('does:call_a_missing_action', () => node.act('cmd:none'))
  for (const { does, error, says, not_run } of table.handlers) {
    await assert.rejects(node.act({ does }), { code: error, message: RegExp(says), notRun: not_run })
  }
})

const WAYS_TO_PASS_ON = {
  rethrows: (error) => error,
  spreads: (error) => ({ ...error, message: 'no receipt' }),
  copies: (error) => Object.assign(new Error('no receipt'), error),
  serializes: (error) => JSON.parse(JSON.stringify(error)),
  wraps: (error) => new GrapevineError(error.code, 'no receipt', error),
}

for (const [way, passOn] of Object.entries(WAYS_TO_PASS_ON)) {
  test(`a handler that ${way} a nested refusal has run`, async (t) => {
    const node = await start(t, { listen: '127.0.0.1:0' })
    await node.serve('cmd:print', () => {
      throw new GrapevineError('busy', 'try another', { notRun: true })
    })
    await node.serve('cmd:one', async () => {
      throw await node.act('cmd:print').catch(passOn)
    })
    await node.serve('cmd:all', async () => {
      const [{ error }] = await node.actAll('cmd:print')
      throw passOn(error)
    })
    await assert.rejects(node.act('cmd:one'), { code: 'busy', notRun: false })
    await assert.rejects(node.act('cmd:all'), { code: 'busy', notRun: false })
  })
}
