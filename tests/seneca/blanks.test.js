'use strict'
// A value that is empty by accident never selects a more general pattern.

const assert = require('node:assert/strict')
const { join } = require('node:path')
const { test } = require('node:test')
const Gossip = require('../../bindings/node')
const { FAST, act, close, fails, folder, member, ready, seneca, startAgent, until } = require('./support')

const WITHOUT_VALUE = [
  { role: 'api', cmd: undefined },
  { role: 'api', cmd: null },
  { cmd: undefined },
  { role: 'api', cmd: [] },
  { role: 'api', cmd: {} },
  { role: 'api', cmd: String },
  'role:api,cmd:',
  'cmd:,role:api',
  'role:api,cmd:null',
  '{"role": "api", "cmd": null}',
]
const PINS = [...WITHOUT_VALUE.flatMap((pin) => [pin, ['role:db', pin]]), 'role:db;role:api,cmd:']

for (const option of ['pin', 'pins']) {
  const error = { code: 'config', message: new RegExp(`${option} has no value for .cmd.; give it one`) }

  test(`\`start\` refuses a key without a value in \`${option}\`, and can be called again`, async () => {
    const joining = Gossip(seneca())
    for (const pin of PINS) assert.throws(() => joining.start({ [option]: pin }), error)
    await joining.start({ args: FAST, [option]: { role: 'api', cmd: '', fallback$: undefined } })
  })

  test(`a client refuses a key without a value in \`${option}\``, async () => {
    const app = seneca()
    Gossip(app)
    for (const pin of PINS) {
      for (const caller of [app, app.delegate()])
        assert.throws(() => caller.client({ type: 'grapevine', [option]: pin }), error)
    }
    assert(!(await ready(app)).has('role:api'))
  })
}

test('an empty pin offers nothing', async () => {
  for (const pin of [[], '', {}]) {
    const control = join(folder, `empty-pin-${JSON.stringify(pin).charCodeAt(0)}`)
    await member({ pin, args: [...FAST, '--control', control] }, { 'role:api': () => ({}) })
    await using node = await Gossip.attach({ control })
    assert.deepEqual(await node.services(), [])
  }
})

test('`retire` refuses a blank pattern or a key without a value, but takes `{}`', async () => {
  const control = join(folder, 'retire')
  await startAgent('--listen', '127.0.0.1:0', '--control', control)
  await using node = await Gossip.attach({ control })
  const app = await member({ control, wait: 0 }, { '': () => ({ by: 'the catch-all' }) })
  const provider = await member({ control, pin: 'role:api' }, { 'role:api': () => ({}) })
  await until('it is offered', () => app.instance.has('role:api'))
  await close(provider.instance)
  for (const pattern of WITHOUT_VALUE) {
    const { message } = await fails(app.joined.retire(pattern), 'bad_request')
    assert.match(message, /retire has no value for `cmd`; give it one/)
  }
  await node.serve({}, () => ({}))
  for (const pattern of ['', ' \r', undefined, null, []])
    assert.match((await fails(app.joined.retire(pattern), 'bad_request')).message, /retire.*\{\}/)
  await fails(act(app.instance, 'role:api'), 'act_not_found')
  for (const pattern of [{}, '{}']) await app.joined.retire(pattern)
})
