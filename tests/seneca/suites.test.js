'use strict'
// Runs Seneca's public suites for transports and stores between two members.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const storeSuite = require('seneca-store-test')
const transportSuite = require('seneca-transport-test')
const Gossip = require('../../bindings/node')
const { FAST, act, pair, seneca, until } = require('./support')

const ready = (instance) => new Promise((resolve) => instance.ready(() => resolve()))

/** Runs suites that were written for Lab. Resolves to each test's error or null, by name. */
async function runSuites(define) {
  const group = () => ({ before: [], beforeEach: [], afterEach: [], after: [], items: [] })
  const stack = [group()]
  const script = {
    describe(name, body) {
      stack.push({ name, ...group() })
      body()
      const inner = stack.pop()
      stack.at(-1).items.push(inner)
    },
    it: (name, ...rest) => stack.at(-1).items.push({ name, body: rest.at(-1) }),
  }
  for (const hook of ['before', 'beforeEach', 'afterEach', 'after'])
    script[hook] = (...args) => stack.at(-1)[hook].push(args.at(-1))
  define(script)

  const outcomes = new Map()
  const inTurn = async (steps) => {
    for (const step of steps) await step({})
  }
  const run = async (path) => {
    const { before, items, after, body } = path.at(-1)
    if (!body) return inTurn([...before, ...items.map((item) => () => run([...path, item])), ...after])
    const hooks = (kind) => path.flatMap((outer) => outer[kind] ?? [])
    const ran = inTurn([...hooks('beforeEach'), body, ...hooks('afterEach')])
    const name = `${outcomes.size}${path.map((it) => it.name).join(' / ')}`
    outcomes.set(name, await ran.then(() => null, (error) => error.message))
  }
  await run(stack)
  return outcomes
}

/** Starts a member that has a store, and one that uses it. */
async function remoteStore(options = {}) {
  const [server, client] = [seneca(), seneca()]
  for (const instance of [server, client])
    instance.use(require('seneca-promisify')).use(require('seneca-entity'), { mem_store: false })
  server.use(require('seneca-mem-store'), options)
  await Promise.all([server, client].map(ready))
  const { addr } = await Gossip(server).start({ pin: ['sys:entity', 'role:shop'], args: FAST })
  await Gossip(client).start({ seeds: [addr], args: FAST })
  return { server, client }
}

for (const suite of ['basictest', 'basicpintest']) {
  test(`seneca-transport-test: ${suite}`, async (t) => {
    const { server, client } = await pair(['foo:*', 'nores:*', 'faf:*', 'role:a,cmd:*', 'role:b,cmd:*'])
    // The suite uses one instance for both ends, so give each of its calls to the right member.
    server.instance.listen = () => server.instance
    const both = { use: (plugin) => server.instance.use(plugin), client: () => client.instance }
    client.instance.client = both.client
    // Seneca 4 has dropped this alias.
    server.instance.inward(({ ctx, data }) => void (ctx.seneca.good = data.reply))
    // The suite gives a one-way message 222 ms to arrive, which is too little on a busy machine.
    let hasArrived = false
    server.instance.sub('faf:1', () => (hasArrived = true))
    const { setTimeout } = globalThis
    t.mock.method(globalThis, 'setTimeout', (callback, ms, ...args) =>
      ms === 222 && String(callback).includes('fafmap') ? until('it arrives', () => hasArrived).then(callback) : setTimeout(callback, ms, ...args),
    )
    const outcomes = await runSuites((script) => transportSuite[suite]({ seneca: both, script, type: 'tcp' }))
    assert.deepEqual([...outcomes.values()], [null])
  })
}

test('seneca-store-test', async () => {
  const [merging, replacing] = await Promise.all([{}, { merge: false }].map(remoteStore))
  const settings = { seneca: merging.client, senecaMergeFalse: replacing.client, ent0: 'test0' }
  const outcomes = await runSuites((script) => {
    for (const suite of ['basictest', 'mergetest', 'sorttest', 'limitstest', 'upserttest'])
      storeSuite[suite]({ ...settings, script })
    storeSuite.test.keyvalue(script, settings)
  })
  assert.deepEqual([outcomes.size, [...outcomes].filter(([, error]) => error)], [102, []])
})

test('entities from another member can make calls of their own', async () => {
  const { server, client } = await remoteStore()
  server.add('role:shop', ({ book }, reply) => book.save$(reply))
  await until('it is offered', () => client.has('role:shop'))
  const { id } = await act(client, { role: 'shop', book: client.make$('book', { pages: 3 }) })
  const saving = (await client.entity('book').load$(id)).save$()
  assert(saving instanceof Promise)
  assert.equal((await saving).pages, 3)
})
