'use strict'
// The work for each pattern doesn't grow with the number of patterns.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { Internals } = require('../../bindings/node/seneca-internals')
const { Pattern } = require('../../bindings/node/seneca-patterns')
const { Routes } = require('../../bindings/node/seneca-routes')
const { seneca } = require('./support')

const COUNT = 100
const patterns = Array.from({ length: COUNT }, (_, cmd) => new Pattern({ role: 'api', cmd }))

for (const [name, pins] of [
  ['one pin', [new Pattern({ role: 'api' })]],
  ['a pin each', patterns],
]) {
  test(`actions with ${name} are offered one by one without comparing them all`, (t) => {
    const { mock } = t.mock.method(Pattern.prototype, 'covers')
    const routes = new Routes(pins)
    const offered = new Set()
    for (const pattern of patterns) {
      routes.addLocal(pattern, { pattern: pattern.name })
      assert.deepEqual(routes.toOffer(offered), [pattern])
      offered.add(pattern.name)
    }
    assert.deepEqual(routes.emptyPins(), [])
    assert(mock.callCount() < 10 * COUNT, `${mock.callCount()} comparisons`)
  })
}

test('a new client leaves the actions of the other clients alone', async () => {
  const instance = seneca()
  let adoptions = 0
  new Internals(instance).install({
    adopt: () => adoptions++,
    choose: (_seneca, _msg, local) => local,
    inspect: (_seneca, _msg, action) => ({ action }),
    prepare: (work) => work,
  })
  for (const { name } of patterns) instance.client({ type: 'grapevine', pin: name })
  await new Promise((resolve) => instance.ready(resolve))
  assert(adoptions >= 2 * COUNT && adoptions < 10 * COUNT, `${adoptions} adoptions`)
})
