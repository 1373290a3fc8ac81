'use strict'
// Records of absent actions, and the fallbacks that stand in for them.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { connect } = require('node:net')
const { join } = require('node:path')
const { test } = require('node:test')
const Gossip = require('../../bindings/node')
const { Departed } = require('../../bindings/node/seneca-departed')
const { Pattern } = require('../../bindings/node/seneca-patterns')
const { act, add, close, fails, folder, gateway, member, ready, seneca, startAgent, until } = require('./support')

const SHOP = 'role:shop'
const PAY = 'cmd:pay,role:shop'
const CARD = 'cmd:pay,role:shop,with:card'
// The code of a provider's own error `busy`. Seneca 3 wraps it, as it does for a local action.
const BUSY = process.env.SENECA === 'seneca-4' ? 'busy' : 'act_execute'
const fallback = (pattern) => `${pattern},fallback$:true`
const answering = (...patterns) =>
  Object.fromEntries(patterns.map((it) => [it, () => ({ by: it.replace(',fallback$:true', '') })]))
const outcome = (call) => call.then((result) => result?.by ?? result, ({ code }) => code)

function passOn(msg, reply) {
  this.prior(msg, reply)
}

let clusters = 0

/** Starts an agent. Returns functions for the Seneca instances that share it. */
async function cluster(t, ...settings) {
  const control = join(folder, `fallbacks-${clusters++}`)
  const args = ['--listen', '127.0.0.1:0', '--control', control, ...settings]
  const { child } = await startAgent(...args)
  const node = await Gossip.attach({ control })
  t.after(() => node.close())
  const members = new Map()
  const attach = async (instance, options) => {
    members.set(instance, await Gossip(instance).start({ control, wait: 0, ...options }))
    return ready(instance)
  }
  const provide = (...patterns) => attach(seneca(answering(...patterns)), { pin: patterns })
  /** Offers a pattern until `app` knows it, and then withdraws it, so that no call is held. */
  const visit = async (app, pattern, meanwhile) => {
    await node.serve(pattern, () => ({ by: pattern }))
    await node.serve('visit:true', () => ({}))
    await until('it is offered', () => app.has('visit:true'))
    await meanwhile?.()
    await node.withdraw(pattern)
    await node.withdraw('visit:true')
    await until('it has gone', () => !app.has('visit:true'))
  }
  const records = async () => (await node.shared.list('grapevine/.routes/')).map((it) => it.value.pattern)
  const restart = async () => {
    child.kill('SIGTERM')
    await once(child, 'exit')
    await startAgent(...args)
  }
  return { attach, provide, visit, records, restart, members, node, control }
}

// Each makes an application whose next best action for `PAY` is `general`, which has the pattern `SHOP`.
const CALLERS = {
  'a local action': ({ attach }, general) => attach(seneca(answering(general))),
  'a pinned action': ({ attach }, general) => attach(seneca(answering(general)), { pin: SHOP }),
  'a remote action': async ({ attach, provide }, general) => (await provide(general)) && attach(seneca()),
  'an action behind a client': async ({ attach, provide }, general) => {
    await provide(general)
    return (await attach(seneca())).client({ type: 'grapevine', pin: SHOP })
  },
  'a prior': async ({ attach, provide }, general) => (await provide(general)) && attach(seneca().add(PAY, passOn)),
}

for (const [name, start] of Object.entries(CALLERS)) {
  for (const [how, general, settings] of [
    ['`fallback$`', fallback(SHOP), []],
    ['the setting', SHOP, ['--fallback', SHOP]],
  ]) {
    test(`with ${how}, ${name} takes the calls of a provider that has stopped, without a hold`, async (t) => {
      const place = await cluster(t, ...settings)
      const app = await start(place, general)
      const canary = await place.provide(PAY)
      await until('the canary answers', async () => (await outcome(act(app, PAY))) === PAY)
      await close(canary)
      assert.equal(await outcome(act(app, PAY)), SHOP)
      // A call that had been held would have outlasted the vacancy.
      assert((await place.node.services())[0].patterns.includes(PAY))
      assert(!(await place.records()).includes(PAY))
    })
  }

  test(`${name} that is a fallback takes the calls that a provider refuses, or loses if idempotent`, async (t) => {
    const place = await cluster(t)
    const app = await start(place, fallback(SHOP))
    let failure = { code: 'busy', notRun: true }
    let tries = 0
    await place.node.serve(PAY, () => {
      tries++
      throw Object.assign(new Error('no'), failure)
    })
    await until('the canary has refused', async () => {
      assert.equal(await outcome(act(app, PAY)), SHOP)
      return tries > 0
    })
    failure = { code: 'connection_lost' }
    assert.equal(await outcome(act(app, PAY)), 'connection_lost')
    assert.equal(await outcome(act(app, `${PAY},idempotent$:true`)), SHOP)
  })

  test(`${name} that is a fallback takes the calls of a recorded pattern`, async (t) => {
    const place = await cluster(t)
    const ordinary = await place.attach(seneca(answering(SHOP)))
    await place.visit(ordinary, PAY)
    const app = await start(place, fallback(SHOP))
    assert.equal(await outcome(act(app, PAY)), SHOP)
    await fails(act(ordinary, PAY), 'act_not_found')
  })
}

test('a call does not move to the fallback that has made it', async (t) => {
  const { attach, node } = await cluster(t)
  await node.serve(PAY, () => {
    throw Object.assign(new Error('no'), { code: 'busy', notRun: true })
  })
  const app = await attach(
    seneca().add(fallback(SHOP), function (msg, reply) {
      if (msg.cmd) reply({ by: SHOP })
      else outcome(act(this, msg.next)).then((by) => reply({ by }))
    }),
  )
  app.add('cmd:help', function (_, reply) {
    outcome(act(this, PAY)).then((by) => reply({ by }))
  })
  await ready(app)
  for (const next of [PAY, 'cmd:help']) assert.equal(await outcome(act(app, { role: 'shop', next })), BUSY)
  assert.equal(await outcome(act(app, PAY)), SHOP)
})

test('nor to one that has led to it through another process, or past that one', async (t) => {
  const { attach, node } = await cluster(t)
  await node.serve(CARD, () => {
    throw Object.assign(new Error('no'), { code: 'busy', notRun: true })
  })
  await attach(seneca(answering(fallback(SHOP))), { pin: SHOP })
  let runs = 0
  await node.serve(PAY, () => node.act('cmd:help', { run: ++runs }), { fallback: true })
  const helper = seneca().add('cmd:help', function (_, reply) {
    outcome(act(this, CARD)).then((by) => reply({ by }))
  })
  await attach(helper, { pin: 'cmd:help' })
  assert.deepEqual([await node.act(PAY), runs], [{ by: BUSY }, 1])
})

test('a new process neither runs a hidden action nor ends a prior, until `retire`', async (t) => {
  for (const [setUp, afterwards] of [
    [() => seneca(answering(SHOP)), SHOP],
    [() => seneca().add(PAY, passOn), null],
  ]) {
    const { attach, visit, members } = await cluster(t)
    const first = await attach(setUp())
    await visit(first, PAY, async () => assert.equal(await outcome(act(first, PAY)), PAY))
    await close(first)
    const app = await attach(setUp())
    assert.equal((await fails(act(app, PAY), 'act_not_found')).absent, PAY)
    await fails(members.get(app).retire('cmd:pya,role:shop'), 'unknown_pattern')
    await members.get(app).retire({ role: 'shop', cmd: 'pay' })
    assert.equal(await outcome(act(app, PAY)), afterwards)
  }
})

test('a record that arrives by itself takes effect', async (t) => {
  const { attach, control } = await cluster(t)
  const app = await attach(seneca(answering(SHOP)))
  await until('the startup is over', async () => (await outcome(act(app, 'cmd:none'))) === 'act_not_found')
  const client = connect(control)
  client.write(`${JSON.stringify({ do: 'shared_import_records', records: [{ pattern: PAY }] })}\n`)
  await once(client, 'data')
  client.destroy()
  await until('it is refused', async () => (await outcome(act(app, PAY))) === 'act_not_found')
})

for (const [where, settings] of [
  ['does not listen', []],
  ['has another pin', ['--listen', '127.0.0.1:0', '--pin', 'role:db']],
]) {
  test(`a worker on an agent that ${where} gets its calls before a general local action`, async (t) => {
    const control = join(folder, `fallbacks-${clusters++}`)
    await startAgent('--control', control, ...settings)
    const worker = await Gossip.attach({ control })
    t.after(() => worker.close())
    const serve = () => worker.serve(PAY, () => ({ by: PAY }))
    const start = async (general) => {
      const app = seneca(answering(general))
      await Gossip(app).start({ control, wait: 0 })
      return app
    }
    await serve()
    const app = await start(SHOP)
    assert.equal(await outcome(act(app, PAY)), PAY)
    const lenient = await start(fallback(SHOP))
    await worker.withdraw(PAY)
    assert.equal((await fails(act(app, PAY), 'act_not_found')).absent, PAY)
    assert.equal(await outcome(act(lenient, PAY)), SHOP)
    await serve()
    assert.equal(await outcome(act(app, PAY)), PAY)
    await until('the fallback gives way', async () => (await outcome(act(lenient, PAY))) === PAY)
  })
}

const PRIVATE = ['--pin', 'role:api']

for (const general of [SHOP, '']) {
  test(`the action {${general}} gives way to a private worker right after it is added`, async (t) => {
    const { attach, node } = await cluster(t, ...PRIVATE)
    await node.serve(PAY, () => ({ by: PAY }))
    const app = await attach(seneca())
    await until('the startup is over', async () => (await outcome(act(app, 'cmd:none'))) === 'act_not_found')
    add(app, answering(general))
    assert.equal(await outcome(act(app, PAY)), PAY)
  })
}

test('a private worker that only hides a fallback gets its calls until it stops', async (t) => {
  const { attach, node, records } = await cluster(t, ...PRIVATE)
  const app = await attach(seneca(answering(fallback(SHOP))))
  await node.serve(PAY, () => ({ by: PAY }))
  await until('the fallback gives way', async () => (await outcome(act(app, PAY))) === PAY)
  assert.deepEqual(await records(), [])
  await node.withdraw(PAY)
  assert.equal(await outcome(act(app, PAY)), SHOP)
})

test('a private worker whose pattern is retired gets its calls until it stops', async (t) => {
  const { attach, node, members, records } = await cluster(t, ...PRIVATE)
  await node.serve(PAY, () => ({ by: PAY }))
  const app = await attach(seneca(answering(SHOP)))
  await until('it is recorded', async () => (await records()).includes(PAY))
  await members.get(app).retire(PAY)
  assert.equal(await outcome(act(app, PAY)), PAY)
  await node.withdraw(PAY)
  assert.equal(await outcome(act(app, PAY)), SHOP)
})

test("a process keeps its own messages if the agent's pins make its actions private", async (t) => {
  const { attach } = await cluster(t, ...PRIVATE)
  const start = (by) => attach(seneca({ 'role:api': () => ({}), [SHOP]: () => ({ by }), [PAY]: () => ({ by }) }), { pin: ['role:api', SHOP] })
  const apps = [await start('first'), await start('second')]
  const calls = apps.flatMap((app) => [act(app, PAY), act(app, PAY)])
  assert.deepEqual(await Promise.all(calls.map(outcome)), ['first', 'first', 'second', 'second'])
})

test("another member's call doesn't reach a private worker through a general action", async (t) => {
  const { attach, node } = await cluster(t, '--pin', SHOP)
  await node.serve('cmd:erase', () => ({ by: 'the worker' }))
  const app = await attach(seneca().add('', (_, reply) => reply({ by: 'the catch-all' })).add(SHOP, passOn), { pin: SHOP })
  assert.equal(await outcome(act(app, 'cmd:erase')), 'the worker')
  const caller = await member({ seeds: [node.addr] })
  await until('it is offered', () => caller.instance.has(SHOP))
  assert.equal(await outcome(caller.act(`${SHOP},cmd:erase`)), 'the catch-all')
})

test('no prior or client leads to a worker that the pins keep from other members', async (t) => {
  const { attach, node, records } = await cluster(t, '--pin', 'role:api')
  await node.serve('cmd:erase', () => ({ by: 'the worker' }))
  await attach(seneca(answering('')))
  await until('it is recorded', async () => (await records()).includes('cmd:erase'))
  const hook = await attach(seneca().add('role:api,cmd:erase', passOn), { pin: 'role:api' })
  const app = await ready((await attach(seneca())).client({ type: 'grapevine', pin: 'cmd:erase' }))
  const unrelated = await attach(seneca(answering('kind:inner')))
  const isHidden = async () =>
    (await outcome(act(hook, 'role:api,cmd:erase'))) === null &&
    (await outcome(act(app, 'cmd:erase'))) === 'act_not_found' &&
    (await outcome(act(unrelated, 'kind:inner,cmd:erase'))) === 'kind:inner'
  assert(await isHidden())
  await node.withdraw('cmd:erase')
  await until('it is absent', async () => (await outcome(act(hook, 'role:api,cmd:erase'))) !== null)
  await node.serve('cmd:erase', () => ({ by: 'the worker' }))
  await until('it is hidden again', isHidden)
})

test('a worker that other members cannot call is a fallback, and gets no call past a wrapper', async (t) => {
  const { attach, node, records } = await cluster(t, '--pin', 'role:api')
  await node.serve(PAY, () => ({ by: PAY }), { fallback: true })
  await node.serve(CARD, () => ({ by: CARD }))
  const app = await attach(seneca(answering(SHOP)))
  await until('both are recorded', async () => (await records()).length === 2)
  await node.withdraw(CARD)
  await until('it stands in', async () => (await outcome(act(app, CARD))) === PAY)
  app.wrap(SHOP, passOn)
  assert.match((await fails(act(await ready(app), PAY), 'invalid_message')).message, /--pin for the worker/)
})

test('a restarted agent is told about local actions, priors and fallbacks again', async (t) => {
  const { attach, provide, records, restart, node } = await cluster(t)
  await provide(PAY, 'role:db', fallback('role:mail'))
  const app = await attach(seneca(answering(SHOP)).add('role:db', passOn))
  await act(app, 'role:db')
  await restart()
  await until('both are recorded', async () => (await records()).join() === `${PAY},role:db`)
  await until('it is a fallback', async () => (await node.services())[0].fallbacks.join() === 'role:mail')
})

test('a call never skips an action to reach a fallback, but passes over absent patterns', async (t) => {
  const { attach, visit, node } = await cluster(t)
  const app = await attach(seneca(answering(fallback(SHOP))))
  await attach(seneca(answering(SHOP)))
  await node.serve(PAY, () => ({ by: PAY }))
  await visit(app, CARD)
  assert.equal((await fails(act(app, CARD), 'act_not_found')).absent, CARD)
  await node.withdraw(PAY)
  await until('it stands in', async () => (await outcome(act(app, CARD))) === SHOP)
})

test('only the providers that say so take a call as a fallback', async (t) => {
  const { attach, provide, visit, node } = await cluster(t)
  await node.serve(SHOP, () => ({ by: 'ordinary' }))
  await provide(fallback(SHOP))
  const app = await attach(seneca())
  await visit(app, PAY)
  const calls = Array.from({ length: 20 }, () => outcome(act(app, PAY)))
  assert.deepEqual(new Set(await Promise.all(calls)), new Set([SHOP]))
})

test('an action can become a fallback later, and remains one under a wrapper', async (t) => {
  const { provide, node } = await cluster(t)
  const server = await provide(SHOP)
  add(server, answering(fallback(SHOP)))
  server.wrap(SHOP, passOn)
  await until('it is a fallback', async () => (await node.services())[0].fallbacks.includes(SHOP))
  assert.deepEqual(await node.act(SHOP), { by: SHOP })
})

test('a fallback remains one under a hook that was added before the start', async (t) => {
  const { attach, node } = await cluster(t)
  await attach(seneca(answering(fallback(SHOP))).add(SHOP, passOn), { pin: SHOP })
  assert.deepEqual((await node.services())[0].fallbacks, [SHOP])
})

// Each adds a fallback with the pattern `SHOP`.
const general = (_, reply) => reply({ by: SHOP })
const WAYS_TO_ADD = {
  'a translation': (app) => app.translate('role:old', SHOP).add(fallback('role:old'), general),
  'a translation that picks fields': (app) =>
    app.translate('role:old', SHOP, ['item']).add(fallback('role:old'), general),
  'a translation, in a plugin': (app) =>
    app.translate('role:old', SHOP).use(function shop() {
      this.add(fallback('role:old'), general)
    }),
  "a translation's own pattern": (app) =>
    app.add('role:new', general).translate(fallback(SHOP), 'role:new'),
  'a second pattern': (app) => app.add(SHOP, { fallback$: true }, general),
  '`fix`': (app) => app.fix(SHOP).add({ fallback$: true }, general),
  "`fix`'s own pattern": (app) => app.fix({ fallback$: true }).add(SHOP, general),
  '`message`': (app) => app.message(fallback(SHOP), async () => ({ by: SHOP })),
}

for (const [way, addFallback] of Object.entries(WAYS_TO_ADD)) {
  for (const when of ['before', 'after']) {
    test(`\`fallback$\` works through ${way}, ${when} the start`, async (t) => {
      const { attach, visit, control } = await cluster(t)
      await visit(await attach(seneca(answering(SHOP))), PAY)
      const app = await ready(seneca().use(require('seneca-promisify')))
      const member = Gossip(app)
      if (when === 'before') addFallback(app)
      await member.start({ control, wait: 0 })
      if (when === 'after') addFallback(app)
      assert.equal(await outcome(act(await ready(app), PAY)), SHOP)
    })
  }
}

test('a pattern without a record never decides between two actions', async (t) => {
  const { attach, visit, records } = await cluster(t)
  const app = await attach(seneca())
  await visit(app, PAY)
  assert.equal((await fails(act(app, `${PAY},default$:{}`), 'act_not_found')).recorded, false)
  add(app, answering(SHOP))
  assert.deepEqual([await outcome(act(app, PAY)), await records()], [SHOP, []])
})

test("a pattern without a record keeps a prior's `null` from standing in", async (t) => {
  const { attach, visit, members } = await cluster(t)
  const app = await attach(seneca().add(PAY, passOn))
  await visit(app, PAY)
  assert.equal((await fails(act(app, PAY), 'act_not_found')).absent, PAY)
  await members.get(app).retire(PAY)
  assert.equal(await act(app, PAY), null)
})

test("jobs don't push a lasting pattern out of the bounded memory", (t) => {
  const clock = t.mock.method(performance, 'now', () => 0)
  const departed = new Departed()
  const jobs = Array.from({ length: 3000 }, (_, job) => new Pattern({ job }))
  departed.update([new Pattern({ role: 'shop' })], [])
  clock.mock.mockImplementation(() => 60_000)
  departed.update(jobs, [])
  departed.update([], [])
  assert(departed.get(SHOP))
  assert.equal(jobs.filter(({ name }) => departed.get(name)).length, 1023)
})

test("a local fallback is the prior of a hook while the action between them is absent", async (t) => {
  const { attach, visit } = await cluster(t)
  await attach(seneca(answering(SHOP)))
  const app = await attach(seneca(answering(fallback(SHOP))).add(PAY, passOn))
  await visit(app, PAY, () => fails(act(app, PAY), 'invalid_message'))
  assert.equal(await outcome(act(app, PAY)), SHOP)
})

test("a fallback doesn't get a message past a wrapper", async (t) => {
  const { attach, provide, visit } = await cluster(t)
  await provide(SHOP)
  await provide(fallback(SHOP))
  const app = (await attach(seneca())).wrap(PAY, passOn)
  await visit(app, PAY)
  assert.match((await fails(act(app, PAY), 'invalid_message')).message, /skip wrap/)
})

for (const name of ['a local action', 'a remote action', 'an action behind a client']) {
  test(`behind a gateway, ${name} only stands in for an allowed pattern`, async (t) => {
    const place = await cluster(t)
    const REFUND = 'cmd:refund,role:shop'
    await place.attach(seneca(answering(SHOP)))
    const app = await CALLERS[name](place, fallback(SHOP))
    const ask = await gateway(app, { [SHOP]: true, [PAY]: true, [REFUND]: false })
    for (const pattern of [PAY, REFUND]) await place.visit(app, pattern)
    assert.equal(await ask({ role: 'shop', cmd: 'pay' }), SHOP)
    assert.equal(await ask({ role: 'shop', cmd: 'refund' }), 'not-allowed')
  })
}

test("a local pattern that is too long for the agent doesn't cost the others their records", async (t) => {
  const { attach, visit } = await cluster(t)
  const app = await attach(seneca(answering(`text:${'x'.repeat(300)}`, SHOP)))
  await visit(app, PAY)
  await fails(act(app, PAY), 'act_not_found')
})

test("Seneca's own actions and declared clients cause no records", async (t) => {
  const { attach, visit, records } = await cluster(t)
  const app = (await attach(seneca())).client({ type: 'grapevine', pin: SHOP })
  for (const pattern of [PAY, 'cmd:listen,kind:radio', 'cmd:stats,kind:radio']) await visit(app, pattern)
  assert.deepEqual(await records(), [])
})
