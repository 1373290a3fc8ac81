'use strict'
// A message fails rather than run another action than it should, or get past a guard.

const assert = require('node:assert/strict')
const { EventEmitter, once } = require('node:events')
const { join } = require('node:path')
const { test } = require('node:test')
const Gossip = require('../../bindings/node')
const { FAST, TIMEOUT_MS, act, add, close, fails, folder, gateway, member, ready, retire, seneca, startAgent, until } = require('./support')

let clusters = 0

/** Starts an agent. Returns functions for the Seneca instances that share it. */
async function cluster() {
  const control = join(folder, `refusals-${clusters++}`)
  const args = ['--listen', '127.0.0.1:0', '--control', control]
  const { child } = await startAgent(...args)
  const attach = async (instance, options) => {
    await Gossip(instance).start({ control, wait: 0, ...options })
    return ready(instance)
  }
  const runs = []
  const markers = new Map()
  /** Offers these patterns, and waits until `caller` knows them. Each action returns its pattern. */
  const provide = async (caller, ...patterns) => {
    const actions = patterns.map((by) => [by, () => runs.push(by) && { by }])
    // `has` also sees the caller's own hooks, so wait for a pattern that is offered after the others.
    const marker = `marker:${markers.size}`
    const provider = seneca(Object.fromEntries(actions))
    markers.set(provider, marker)
    add(await attach(provider, { pin: [...patterns, marker] }), { [marker]: () => ({}) })
    await until('they are offered', () => caller.has(marker))
    return provider
  }
  const stop = async (provider, caller) => {
    await close(provider)
    await until('it has gone', () => !caller.has(markers.get(provider)))
  }
  const restart = async () => {
    child.kill('SIGTERM')
    await once(child, 'exit')
    await startAgent(...args)
  }
  return { attach, provide, stop, restart, runs, retire: (pattern) => retire(control, pattern) }
}

function passOn(msg, reply) {
  this.prior(msg, reply)
}

const LOCAL = { 'role:shop': () => ({ by: 'local' }) }
const PAY = 'cmd:pay,role:shop'
const withEntities = (instance, options) => instance.use(require('seneca-promisify')).use(require('seneca-entity'), options)
const outcome = (call) => call.then((result) => result?.by ?? result, ({ code }) => code)

for (const [name, setUp, afterwards] of [
  ['a local action', (app) => add(app, LOCAL), 'local'],
  ['the empty result of a prior', (app) => app.add(PAY, passOn), null],
]) {
  test(`${name} stands in for a remote action only once that is retired`, async () => {
    const { attach, provide, stop, retire } = await cluster()
    const app = await attach(seneca())
    setUp(app)
    const provider = await provide(app, PAY)
    assert.equal(await outcome(act(app, PAY)), PAY)
    await stop(provider, app)
    assert.equal((await fails(act(app, PAY), 'act_not_found')).absent, PAY)
    await retire(PAY)
    await until('it stands in', async () => (await outcome(act(app, PAY))) === afterwards)
  })
}

test("`default$` doesn't stand in for an absent action", async () => {
  const { attach, provide, stop, retire } = await cluster()
  const app = await attach(seneca())
  const message = `${PAY},default$:{by:default}`
  await stop(await provide(app, PAY), app)
  assert.equal((await fails(act(app, message), 'act_not_found')).absent, PAY)
  await retire(PAY)
  await until('it stands in', async () => (await outcome(act(app, message))) === 'default')
})

test('a client goes to a more general action only once the specific one is retired', async () => {
  const { attach, provide, stop, retire } = await cluster()
  const app = (await attach(seneca())).client({ type: 'grapevine', pin: 'role:shop' })
  await provide(app, 'role:shop,cmd:*')
  await stop(await provide(app, PAY), app)
  assert.equal((await fails(act(app, PAY), 'act_not_found')).absent, PAY)
  await retire(PAY)
  await until('it stands in', async () => (await outcome(act(app, PAY))) === 'role:shop,cmd:*')
})

test("a local action doesn't stand in while the clients of a restarted agent may still return", async () => {
  const { attach, provide, stop, restart } = await cluster()
  const app = await attach(seneca(LOCAL), { wait: 2 * TIMEOUT_MS })
  await stop(await provide(app, PAY), app)
  await restart()
  await provide(app, 'role:marker')
  await fails(act(app, PAY), 'act_not_found')
})

test("a message doesn't skip a wrapper, whether it leaves directly, as a prior or through a client", async () => {
  const { attach, provide, stop, retire, runs } = await cluster()
  const client = (app, pin) => app.client({ type: 'grapevine', pin })
  const start = async (setUp) => {
    const app = await attach(seneca(LOCAL))
    setUp(app)
    return ready(app)
  }
  const direct = await start((app) => app.wrap('role:shop', passOn))
  const provider = await provide(direct, PAY, 'cmd:invite')
  const others = [
    await start((app) => app.wrap('role:shop', passOn).add(`${PAY},strict$:{add:true}`, passOn)),
    await start((app) => client(app.wrap('role:shop', passOn), PAY)),
    await start((app) => client(app, 'role:shop').wrap(PAY, passOn)),
  ]
  for (const app of [direct, ...others]) assert.match((await fails(act(app, PAY), 'invalid_message')).message, /skip wrap/)
  assert.deepEqual(runs, [])

  const declared = await start((app) => client(app, 'role:shop').wrap('role:shop', passOn).add(PAY, passOn))
  assert.equal(await outcome(act(declared, PAY)), PAY)
  // The wrapper isn't meant for an action that has nothing in common with its pin.
  assert.equal(await outcome(act(direct, 'cmd:invite,role:shop')), 'cmd:invite')
  await stop(provider, direct)
  await retire(PAY)
  await until('the local action runs', async () => (await outcome(act(direct, PAY))) === 'local')
})

for (const direct of [false, true]) {
  test(`a general local action doesn't divert ${direct ? 'a direct prior' : 'a prior'} from a remote action`, async () => {
    const { attach, provide, stop, retire } = await cluster()
    const start = (setUp, options) => {
      const app = seneca(LOCAL)
      app.options({ prior: { direct } })
      return attach(setUp(app), options)
    }
    const message = `${PAY},v:2`
    const same = await start((app) => app.add(PAY, passOn))
    assert.equal(await outcome(act(same, message)), 'local')
    const provider = await provide(same, PAY)
    const narrower = await start((app) => app.add(message, passOn), { pin: message })
    for (const [app, msg] of [[same, PAY], [narrower, message]])
      assert.match((await fails(act(app, msg), 'invalid_message')).message, /would hide/)
    assert.equal(await outcome(act(same, `${PAY},local$:true`)), 'local')

    const strict = await start((app) => app.add(`${PAY},strict$:{add:true}`, passOn))
    const declared = await start((app) => app.client({ type: 'grapevine', pin: PAY }).add(PAY, passOn))
    for (const app of [strict, declared]) assert.equal(await outcome(act(app, PAY)), PAY)
    await stop(provider, same)
    await fails(act(same, PAY), 'invalid_message')
    await retire(PAY)
    await until('it is the prior again', async () => (await outcome(act(same, PAY))) === 'local')
  })
}

test('a command for an entity fails if its priors end without a store', async () => {
  const { attach } = await cluster()
  const hooked = () => withEntities(seneca(), { mem_store: false }).add('sys:entity', passOn)
  const alone = await attach(hooked())
  const hookedFirst = await attach(hooked().add('sys:entity,cmd:save', passOn).client({ type: 'grapevine', pin: 'sys:entity' }))
  await assert.rejects(hookedFirst.entity('order').save$({ total: 1 }), /no store/)
  for (const command of ['save$', 'load$', 'list$', 'remove$'])
    await assert.rejects(alone.entity('order')[command]({ id: 'a' }), /no store/)

  // This pin offers the guard, but not the store.
  await attach(withEntities(seneca()).add('sys:entity', passOn), { pin: 'sys:entity,base:shop' })
  const app = await attach(withEntities(seneca(), { mem_store: false }))
  await assert.rejects(app.entity('shop/order').save$({ total: 1 }), /no store/)
})

test("saves don't go to the local mem-store while their store is absent", async () => {
  const { attach, provide, stop } = await cluster()
  const app = await attach(withEntities(seneca()))
  const pattern = 'base:shop,cmd:save,sys:entity'
  await stop(await provide(app, pattern), app)
  await assert.rejects(app.entity('shop/order').save$({ total: 1 }), { code: 'act_not_found' })
  assert((await app.entity('note').save$({ text: 'a' })).id)
})

const LIST = 'cmd:list,role:shop'
for (const [name, setUp] of [
  ['directly', () => {}],
  ['as a prior', (app) => app.add(LIST, passOn)],
  ['through a client', (app) => app.client({ type: 'grapevine', pin: LIST })],
]) {
  test(`an allowed request doesn't go ${name} to an action that appears after the check`, async () => {
    const { attach, provide, runs } = await cluster()
    const app = await attach(seneca())
    setUp(app)
    await provide(app, LIST)
    const ask = await gateway(app, { [LIST]: true, [`${LIST},scope:all`]: false })
    let late
    const action = async () => void (late && (await provide(app, late)))
    await act(app, { sys: 'gateway', add: 'hook', hook: 'action', action })
    await until('it is allowed', async () => (await ask({ role: 'shop', cmd: 'list' })) === LIST)
    for (const extra of [{ admin: 'wipe' }, { cmd: 'list', scope: 'all' }]) {
      late = app.util.pattern({ role: 'shop', ...extra })
      assert.notEqual(await ask({ role: 'shop', cmd: 'list', ...extra }), 'not-allowed')
    }
    assert.deepEqual(runs.filter((pattern) => pattern !== LIST), [])
  })
}

test("an allowed request doesn't go to a denied version that only its provider knows yet", async () => {
  const { attach, runs } = await cluster()
  const ALL = `${LIST},scope:all`
  const record = (by) => ({ [by]: () => runs.push(by) && { by } })
  const provider = await attach(seneca(record(LIST)), { pin: 'role:shop' })
  const app = await attach(seneca())
  await until('it is offered', () => app.has(LIST))
  const ask = await gateway(app, { [LIST]: true, [ALL]: false })
  await until('it is allowed', async () => (await ask({ role: 'shop', cmd: 'list' })) === LIST)
  await act(app, { sys: 'gateway', add: 'hook', hook: 'action', action: async () => void add(provider, record(ALL)) })
  await ask({ role: 'shop', cmd: 'list', scope: 'all' })
  assert(!runs.includes(ALL))
})

test("an allowed request that a client holds doesn't go to whichever action appears", async () => {
  const { attach, provide, runs } = await cluster()
  const app = (await attach(seneca(), { wait: 2 * TIMEOUT_MS })).client({ type: 'grapevine', pin: LIST })
  const ask = await gateway(app, { [LIST]: true })
  const checked = new EventEmitter()
  await act(app, { sys: 'gateway', add: 'hook', hook: 'action', action: async () => void checked.emit('allowed') })
  const isAllowed = once(checked, 'allowed')
  const answer = ask({ role: 'shop', cmd: 'list', admin: 'wipe' })
  await isAllowed
  await provide(app, 'admin:wipe,role:shop')
  await provide(app, LIST)
  assert([LIST, 'act_not_found'].includes(await answer))
  assert.deepEqual(runs.filter((pattern) => pattern !== LIST), [])
})

test("an allowed request doesn't go to a general action because its own is retired after the check", async () => {
  const { attach, provide, stop, retire, runs } = await cluster()
  const app = await attach(seneca(LOCAL))
  const provider = await provide(app, LIST)
  const ask = await gateway(app, { [LIST]: true })
  const action = async () => {
    await stop(provider, app)
    await retire(LIST)
    await until('it is retired', async () => (await outcome(act(app, LIST))) === 'local')
  }
  await act(app, { sys: 'gateway', add: 'hook', hook: 'action', action })
  assert.deepEqual([await ask({ role: 'shop', cmd: 'list' }), runs], ['act_not_found', []])
})

test('a gateway judges the action behind a client, rather than its pin', async () => {
  const { attach, provide } = await cluster()
  const app = (await attach(seneca())).client({ type: 'grapevine', pin: 'role:shop' })
  await provide(app, LIST, PAY)
  const ask = await gateway(app, { 'role:shop': true, [PAY]: false })
  assert.equal(await ask({ role: 'shop', cmd: 'list' }), LIST)
  assert.equal(await ask({ role: 'shop', cmd: 'pay' }), 'not-allowed')
})

test("a request's other fields remain data in another member's hook", async () => {
  const seen = []
  const reset = await member({ pin: 'role:shop' }, { ...LOCAL, 'admin:reset,role:shop': () => seen.push('reset') && {} })
  const hooked = seneca()
  const joining = Gossip(hooked)
  hooked.client({ type: 'grapevine', pin: 'role:shop' }).add(LIST, function (msg, reply) {
    this.prior({ ...msg, admin: msg.admin.trim() }, reply)
  })
  await joining.start({ pin: LIST, seeds: [reset.addr], args: FAST })
  const { instance } = await member({ seeds: [reset.addr] })
  const ask = await gateway(instance, { [LIST]: true })
  await until('all are offered', () => instance.has(LIST) && hooked.has('admin:reset,role:shop'))
  await until('it has joined', async () => (await ask({ role: 'shop', cmd: 'list', admin: '' })) === 'local')
  assert.deepEqual([await ask({ role: 'shop', cmd: 'list', admin: 'reset ' }), seen], ['local', []])
})
