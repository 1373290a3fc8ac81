'use strict'
// The guide's programs, as a user would copy them.

const assert = require('node:assert/strict')
const { spawn } = require('node:child_process')
const { readFileSync, writeFileSync } = require('node:fs')
const { join } = require('node:path')
const { test } = require('node:test')
const { attach, collect, defer, folder, start, startAgent, until } = require('./support')

test('the poller takes its share, and all jobs once it is alone', async (t) => {
  const guide = readFileSync(join(__dirname, '../README.md'), 'utf8')
  const [, source] = /## Dividing jobs.*?```js\n(.*?)```/s.exec(guide)
  const file = join(folder(), 'poller.mjs')
  writeFileSync(file, source.replace("'grapevine-cluster'", JSON.stringify(require.resolve('..'))))
  const other = await start(t, { interval: 1000, set: { role: 'poller' } })
  const poller = spawn(process.execPath, [file, '127.0.0.1:0', other.addr], { stdio: ['ignore', 'pipe', 'inherit'] })
  defer(t, () => poller.kill())
  const output = collect(poller.stdout)
  const lastRound = () => output.join('').split('next round\n').at(-2)

  await until('it has joined', async () => (await other.owners('job', { count: 2, withValues: { role: 'poller' } })).length === 2)
  let share = ''
  for (let number = 0; number < 60; number++) {
    const [owner] = await other.owners(`feed/${number}`)
    if (!owner.self) share += `polling feed/${number}\n`
  }
  await until('it polls its share', () => lastRound() === share)
  await other.leave()
  await until('it polls every job', () => lastRound().match(/polling/g)?.length === 60)
  assert.equal(poller.exitCode, null)
})

/** The function under "Editing a value safely". */
function editingRecipe() {
  const guide = readFileSync(join(__dirname, '../README.md'), 'utf8')
  const [, source] = /### Editing a value safely.*?```js\n(.*?)```/s.exec(guide)
  return new Function(`return ${source}`)()
}

test('an edit keeps the rest of the entry, and is safe to repeat', async (t) => {
  const allow = editingRecipe()
  const node = await start(t)
  await node.shared.set('flags/beta', [2n ** 63n + 1n], { ttl: 3_600_000 })
  await allow(node, 'ana')
  await allow(node, 'ana')
  const { value, ttl_ms } = await node.shared.entry('flags/beta')
  assert.deepEqual(value, [2n ** 63n + 1n, 'ana'])
  assert(ttl_ms > 3_000_000)
})

test('an edit waits for confirmation, and stops if it was overwritten', async (t) => {
  const set = t.mock.fn(() => Promise.reject({ code: 'overwritten' }))
  await assert.rejects(editingRecipe()({ shared: { entry() {}, set } }, 'ana'), { code: 'overwritten' })
  assert.deepEqual(set.mock.calls.map((call) => call.arguments[2].wait), [true])
})

test('editors that share an agent lose no edit', async (t) => {
  const allow = editingRecipe()
  const { control } = await startAgent(t)
  const nodes = await Promise.all([1, 2, 3].map(() => attach(t, { control })))
  const customers = Array.from({ length: 30 }, (_, number) => number)
  await Promise.all(customers.map((customer) => allow(nodes[customer % 3], customer)))
  const allowed = await nodes[0].shared.get('flags/beta')
  assert.deepEqual(allowed.sort((a, b) => a - b), customers)
})
