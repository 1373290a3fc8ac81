'use strict'
// An application behaves the same in a cluster as it does on plain Seneca.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { join } = require('node:path')
const { test } = require('node:test')
const { isDeepStrictEqual } = require('node:util')
const Gossip = require('../../bindings/node')
const { FAST, SENECA, Seneca, TIMEOUT_MS, act, add, close, fails, folder, gateway, member, pair, seneca, startAgent, until } = require('./support')

const CALM = [...FAST, '--detector-tolerance', '100']

function hook(instance, pattern, onRun) {
  instance.add(pattern, function (msg, reply) {
    onRun()
    this.prior(msg, reply)
  })
}

function randomChoices() {
  let state = Number(process.env.SEED ?? 1)
  const random = () => (state = (Math.imul(state, 1664525) + 1013904223) >>> 0) / 2 ** 32
  const oneOf = (list) => list[Math.floor(random() * list.length)]
  const draw = (app, values) => {
    const pairs = ['cmd', 'kind', 'role'].map((key) => [key, oneOf(values)])
    return { app, ...Object.fromEntries(pairs.filter(([, value]) => value)) }
  }
  return { random, oneOf, draw }
}

const { Patrun, pattern: nameOf } = Seneca.util
const route = (patterns, msg) => patterns.reduce((router, it) => router.add(it, it), Patrun({ gex: true })).find(msg)
// Seneca's own choice, without the dead ends that other patterns cause.
const best = (patterns, msg) => route(patterns.filter((it) => route([it], msg)), msg)
const includes = (patterns, pattern) => patterns.some((it) => nameOf(it) === nameOf(pattern))

/** Whether a pattern wins a message that `other` matches too. The only glob is `*`. */
function hides(pattern, other) {
  const exact = (fields) => Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== '*'))
  const msg = { ...pattern, ...other, ...exact(pattern), ...exact(other) }
  return nameOf(pattern) !== nameOf(other) && route([other], msg) && best([pattern, other], msg) === pattern
}

/** The patterns that the agent at `control` has records of, in the order of their keys. */
async function recordsAt(control) {
  await using node = await Gossip.attach({ control, timeout: TIMEOUT_MS })
  return (await node.shared.list('grapevine/.routes/')).map(({ value }) => value.pattern)
}

for (const agent of ['dedicated', 'shared']) {
  test(`random patterns, globs, priors and fallbacks route correctly across restarts, with ${agent} agents`, async () => {
    const { random, oneOf, draw } = randomChoices()
    const apps = Array.from({ length: 12 }, (_, index) => `a${index}`)
    const fallbacks = new Set()
    const drawPatterns = () => {
      const patterns = apps.flatMap((app) => [0, 1, 2].map(() => draw(app, ['x', 'y', '*', '', '', ''])))
      // These are often replicated, and then only some of their providers declare a fallback.
      patterns.push(...apps.filter(() => random() < 0.5).map((app) => ({ app })))
      for (const pattern of patterns) if (random() < 0.4) fallbacks.add(pattern)
      return patterns
    }
    const isFallbackAt = (owner, pattern) => includes(owner.patterns.filter((it) => fallbacks.has(it)), pattern)

    let runs
    const load = (instance, owner, patterns) => {
      for (const pattern of patterns) {
        const declared = fallbacks.has(pattern) ? { ...pattern, fallback$: true } : pattern
        hook(instance, declared, () => runs.push({ owner, pattern }))
      }
    }
    const trace = async (instance, msg) => {
      runs = []
      const code = await act(instance, msg).then(() => undefined, (error) => error.code)
      return { runs, code }
    }

    const control = join(folder, agent)
    // A restarted seed tries its saved peers, whose ports other tests may be using by then.
    const cluster = ['--cluster', `${agent}-${process.pid}`]
    const saved = ['--name', 'seed', '--data-dir', `${control}.saved`]
    const startSeed = () => startAgent('--listen', '127.0.0.1:0', '--control', control, ...saved, ...cluster, ...CALM.slice(2))
    let seed = await startSeed()
    const members = []
    const everyone = []
    const start = async (patterns) => {
      const owner = { patterns, instance: seneca(), plain: seneca() }
      owner.control = agent === 'shared' ? control : `${control}-${everyone.length}`
      owner.seen = members.flatMap((other) => other.patterns)
      for (const other of members) other.seen.push(...patterns)
      const early = patterns.filter(() => random() < 0.5)
      const late = patterns.filter((it) => !early.includes(it))
      load(owner.plain, owner, [...early, ...late])
      load(owner.instance, owner, early)
      const args = [...CALM, ...cluster, '--control', owner.control]
      const place = agent === 'shared' ? { control } : { seeds: [seed.peer], args }
      await Gossip(owner.instance).start({ pin: 'app:*', wait: 0, ...place })
      load(owner.instance, owner, late)
      members.push(owner)
      everyone.push(owner)
    }

    /** Stops a member, and returns its patterns. */
    const stop = async (owner) => {
      members.splice(members.indexOf(owner), 1)
      await close(owner.instance)
      return owner.patterns
    }

    let markers = 0
    /** Waits until each member has read its agent's lists again, and knows the current members. */
    const synchronize = async () => {
      for (const owner of members) {
        owner.marker = `app:marker${markers++}`
        owner.instance.add(owner.marker)
      }
      const isCurrent = ({ instance }) => everyone.every((it) => instance.has(it.marker) === members.includes(it))
      await until('all know the same members', () => members.every(isCurrent))
    }

    // What has become of the messages and priors whose best pattern was absent.
    const outcomes = { stoodIn: 0, refused: 0 }

    /** Follows the runs from one member to the next, and compares each step with plain Seneca. */
    const check = async (caller, msg, recorded) => {
      const offered = members.flatMap(({ patterns }) => patterns)
      const expected = [...offered, ...recorded]
      const alone = await trace(caller.plain, msg)
      const { runs: found, code } = await trace(caller.instance, msg)
      const shown = `${nameOf(msg)} ran ${found.map(({ pattern }) => nameOf(pattern)).join(' > ')}`
      assert.equal(new Set(found.map(({ pattern }) => pattern)).size, found.length, shown)

      /** The pattern that gets a call for `wanted`. If that is absent, only a fallback stands in. */
      const substitute = (wanted, nextBest, providers) => {
        if (!wanted || !nextBest || includes(offered, wanted)) return wanted
        const willing = providers.filter((it) => isFallbackAt(it, nextBest))
        if (willing.length === 0) {
          outcomes.refused++
          return wanted
        }
        assert(willing.includes(found[0]?.owner), `${shown}, but a fallback should stand in for ${nameOf(wanted)}`)
        outcomes.stoodIn++
        return nextBest
      }

      // If the best of the offered actions is the caller's own, Seneca's router has the last word.
      const bestOffered = best(offered, msg)
      const isLocal = includes(caller.patterns, bestOffered ?? {})
      let next = best(expected, msg)
      if (!next || includes(caller.patterns, next)) {
        next = alone.runs[0]?.pattern
        if (!next) return assert.deepEqual([found.length, code], [0, 'act_not_found'], shown)
        assert(found[0]?.owner === caller, shown)
      }
      next = isLocal ? substitute(next, alone.runs[0]?.pattern, [caller]) : substitute(next, bestOffered, members)
      while (next && includes(offered, next)) {
        assert.equal(nameOf(found[0]?.pattern), nameOf(next), shown)
        const { owner } = found[0]
        const isNext = ({ pattern }) => pattern === nameOf(next)
        const action = Object.values(owner.plain.private$.actdef).findLast(isNext)
        const { runs: chain } = await trace(owner.plain, { ...msg, prior$: action.id })
        const isOthers = (pattern) => !includes(owner.patterns, pattern)
        const notReplicated = expected.filter(isOthers)
        const remote = offered.filter(isOthers)
        for (const [index, { pattern }] of chain.entries()) {
          assert(found.shift()?.pattern === pattern, shown)
          const prior = chain[index + 1]?.pattern
          if (!prior) break
          const rivals = isFallbackAt(owner, prior) ? remote : notReplicated
          const isDiverted = best([prior, ...rivals], pattern) !== prior
          if (isDiverted) return assert.deepEqual([found.length, code], [0, 'invalid_message'], shown)
        }
        // A pattern without a record only counts if the prior would get nothing else.
        const last = chain.at(-1).pattern
        next = best(notReplicated, last) ?? best(owner.seen.filter(isOthers), last)
        next = substitute(next, best(remote, last), members)
      }
      assert.deepEqual([found.length, code], [0, next ? 'act_not_found' : undefined], shown)
    }

    const hiding = []
    const checkAll = async () => {
      // Every pattern that has hidden an action other than a fallback must be recorded. Priors add
      // more records.
      const offered = members.flatMap(({ patterns }) => patterns)
      const ordinary = members.flatMap((owner) => owner.patterns.filter((it) => !isFallbackAt(owner, it)))
      for (const pattern of offered) if (ordinary.some((it) => it.app === pattern.app && hides(pattern, it))) hiding.push(pattern)
      const controls = new Set([control, ...members.map((it) => it.control)])
      let recorded
      await until('all agents have the records', async () => {
        const [texts, ...copies] = await Promise.all([...controls].map(recordsAt))
        recorded = texts.map((it) => Seneca.util.Jsonic(it))
        return copies.every((it) => isDeepStrictEqual(it, texts)) && hiding.every((it) => includes(recorded, it))
      })
      await synchronize()
      const anywhere = [...apps, ...apps, ...apps].map((app) => ({ app }))
      const absent = recorded.filter((it) => !includes(offered, it))
      for (const target of [...absent, ...anywhere].slice(0, 30)) {
        const msg = draw(target.app, ['x', 'y', 'x', 'y', 'z', ''])
        for (const [key, value] of Object.entries(target)) msg[key] = value === '*' ? (msg[key] ?? 'z') : value
        for (const caller of members) await check(caller, msg, recorded)
      }
    }

    for (const patterns of [[], drawPatterns(), drawPatterns(), drawPatterns()]) await start(patterns)
    await checkAll()

    // A provider stops for good, and a caller restarts once its patterns have gone.
    await stop(oneOf(members.slice(1)))
    const restarting = await stop(oneOf(members))
    await synchronize()
    await start(restarting)
    await checkAll()

    // The whole cluster restarts, with new patterns in place of one provider's.
    const replaced = oneOf(members.filter(({ patterns }) => patterns.length > 0))
    const kept = members.filter((it) => it !== replaced).map(({ patterns }) => patterns)
    await Promise.all([...members].map(stop))
    seed.child.kill('SIGTERM')
    await once(seed.child, 'exit')
    seed = await startSeed()
    for (const patterns of [...kept, drawPatterns()]) await start(patterns)
    await checkAll()
    assert(outcomes.stoodIn > 0 && outcomes.refused > 0, JSON.stringify(outcomes))
  })

  /** Starts an agent, and returns its address and the options for members of its cluster. */
  const startCluster = async (name) => {
    const control = join(folder, `${agent}-${name}`)
    const { peer } = await startAgent('--listen', '127.0.0.1:0', '--control', control, ...CALM.slice(2))
    return { peer, place: { wait: 0, ...(agent === 'shared' ? { control } : { seeds: [peer], args: CALM }) } }
  }

  test(`random clients, hooks and wrappers behave as on plain Seneca, with ${agent} agents`, async () => {
    const { oneOf, draw } = randomChoices()
    const apps = Array.from({ length: 30 }, (_, index) => `a${index}`)
    const drawPatterns = (count) => apps.flatMap((app) => Array.from({ length: count }, () => draw(app, ['x', '*', '', ''])))
    const { place } = await startCluster('clients')
    const remote = drawPatterns(3)
    const server = await member({ pin: 'app:*', ...place })
    for (const pattern of remote) server.instance.add(pattern, (_, reply) => reply([nameOf(pattern)]))

    // On plain Seneca, a transport of the same name stands in for the cluster.
    const send = (msg, reply) => {
      const chosen = best(remote, msg)
      reply(chosen ? [nameOf(chosen)] : new Error('no action'))
    }
    const plain = seneca({ 'role:transport,hook:client,type:grapevine': () => ({ send }) })
    const { instance } = await member(place)
    const pins = []
    const wraps = []
    let runs
    for (const [index, pattern] of drawPatterns(5).entries()) {
      const method = oneOf(['client', 'client', 'add', 'add', 'wrap'])
      if (method === 'client') pins.push(pattern)
      if (method === 'wrap') wraps.push({ index, pattern })
      function record(msg, reply) {
        runs.push({ index, pattern: this.private$.act.def.raw })
        this.prior(msg, reply)
      }
      for (const it of [plain, instance]) {
        if (method === 'client') it.client({ type: 'grapevine', pin: pattern })
        else it[method](pattern, record)
      }
    }
    server.instance.add('app:marker')
    await until('all are offered', () => instance.has('app:marker'))

    const trace = async (caller, msg) => {
      runs = []
      return { result: await act(caller, msg).catch(() => 'error'), runs }
    }
    const messages = apps.flatMap((app) => [0, 1, 2, 3, 4, 5].map(() => draw(app, ['x', 'x', 'y', ''])))
    let results = 0
    for (const msg of messages.filter((it) => best(pins, it))) {
      const expected = await trace(plain, msg)
      // Unlike plain Seneca, the plugin refuses to skip a wrapper or to divert a prior.
      const isSkipped = ({ index, pattern }) => route([pattern], msg) && !expected.runs.some((run) => run.index === index)
      const isDiverted = ({ pattern }, index) => {
        const prior = expected.runs[index + 1]?.pattern
        return prior && nameOf(prior) !== nameOf(pattern) && nameOf(best([...remote, prior], pattern)) !== nameOf(prior)
      }
      // Such a chain ends without reaching a client.
      const diverted = expected.result === null ? expected.runs.findIndex(isDiverted) : -1
      if (diverted >= 0) Object.assign(expected, { result: 'error', runs: expected.runs.slice(0, diverted + 1) })
      else if (expected.result !== null && wraps.some(isSkipped)) expected.result = 'error'
      if (Array.isArray(expected.result)) results++
      assert.deepEqual(await trace(instance, msg), expected, nameOf(msg))
    }
    assert(results > 10)
  })

  const skip = SENECA === 'seneca-3.27' && "@seneca/gateway doesn't load with this version's defaults"
  test(`random requests to a gateway only run versions of the allowed pattern, with ${agent} agents`, { skip }, async () => {
    const { random, oneOf, draw } = randomChoices()
    const apps = Array.from({ length: 50 }, (_, index) => `a${index}`)
    const drawPatterns = (count, among = apps) => among.flatMap((app) => Array.from({ length: count }, () => draw(app, ['x', 'x', 'x*', '*', '', '', ''])))
    const { peer, place } = await startCluster('gateway')
    const runs = []
    const recording = (pattern, passesOn) =>
      function (msg, reply) {
        runs.push({ request: msg.request, pattern })
        if (passesOn) this.prior(msg, reply)
        else reply({})
      }

    const front = await member({ pin: apps.filter(() => random() < 0.3).map((app) => ({ app })), ...place })
    const plain = seneca({ 'role:transport,hook:client,type:grapevine': () => ({ send: (_, reply) => reply({}) }) })
    // These apps declare many pins under an allowed one, which gives Seneca's router dead ends.
    const crowded = apps.slice(30)
    const local = [...drawPatterns(2), ...crowded.map((app) => ({ app })), ...drawPatterns(4, crowded)]
    const pins = []
    for (const pattern of local) {
      const isClient = crowded.includes(pattern.app) || random() < 0.4
      if (isClient) pins.push(pattern)
      for (const it of [front.instance, plain]) {
        if (isClient) it.client({ type: 'grapevine', pin: pattern })
        else it.add(pattern, it === plain ? (_, reply) => reply({}) : recording(pattern, random() < 0.7))
      }
    }
    const remote = []
    const servers = []
    for (const options of [place, place, { model: 'observe', seeds: [peer], args: CALM, wait: 0 }]) {
      const { instance } = await member({ pin: 'app:*', ...options })
      // A provider can replace a general action with a version that only Seneca's router matches.
      const general = apps.filter(() => random() < 0.3).map((app) => ({ app }))
      const patterns = [...general, ...drawPatterns(1)].filter(() => !options.model || random() < 0.3)
      for (const pattern of patterns) instance.add(pattern, recording(pattern, random() < 0.5))
      const marker = `app:marker${servers.push(instance)}`
      instance.add(marker)
      await until('all are offered', () => front.instance.has(marker))
      remote.push(...patterns)
    }
    const all = [...local, ...remote]
    const allowed = apps.map((app) => (crowded.includes(app) ? { app } : oneOf(all.filter((it) => it.app === app))))
    const denied = crowded.flatMap((app) => oneOf(pins.filter((it) => it.app === app && !includes(allowed, it))) ?? [])
    const allow = Object.fromEntries([...allowed, ...denied].map((it) => [nameOf(it), allowed.includes(it)]))
    const ask = await gateway(front.instance, allow)
    const askPlain = await gateway(plain, allow)

    const covers = (general, specific) => Boolean(route([general], specific))
    const isAllowed = (pattern) => allowed.some((it) => covers(it, pattern))
    const oddValues = [['x'], [['x']], ['x', 'y'], [], { x: 1 }, 'x'.repeat(2000)]
    const inherited = [{ local$: true }, { direct$: true }, { cmd: 'x', kind: 'x', role: 'x' }]
    const requests = []
    for (const target of allowed.flatMap((pattern) => Array(30).fill(pattern))) {
      const isOdd = random() < 0.7
      const other = oneOf(isOdd ? oddValues : ['xy'])
      const fields = draw(target.app, ['x', 'x', 'y', '', other, other])
      for (const key of Object.keys(target)) if (key !== 'app' && random() < 0.7) fields[key] = 'x'
      const extra = isOdd && random() < 0.4 ? { ['__proto__']: oneOf(inherited) } : {}
      const body = JSON.stringify({ ...fields, ...extra, request: requests.length })
      requests.push(body)
      const isRefused = (await ask(JSON.parse(body))) === 'not-allowed'
      if (!isOdd && denied.some((it) => covers(it, fields))) assert(isRefused, `${body} matches a denied pin`)

      // An ordinary request is only refused if it is ambiguous, if Seneca's router misses one of its
      // pins, or if plain Seneca refuses it too.
      const matching = all.filter((it) => covers(it, fields))
      const isAmbiguous = matching.some((one) => matching.some((it) => !covers(one, it) && !covers(it, one)))
      const missesPin = pins.some((it) => covers(it, fields) && !covers(it, route(local, fields) ?? {}))
      if (!isRefused || isOdd || isAmbiguous || missesPin || matching.length === 0) continue
      if (matching.some((it) => local.includes(it))) assert.equal(await askPlain(JSON.parse(body)), 'not-allowed', body)
      else assert(!isAllowed(best(matching, fields)), body)
    }

    // Observers may still have messages to work off.
    await Promise.all(servers.map(close))
    assert(runs.filter(({ pattern }) => remote.includes(pattern)).length > 50)
    for (const { request, pattern } of runs) {
      const isVersion = (it) => covers(pattern, it) && covers(it, JSON.parse(requests[request])) && isAllowed(it)
      assert(all.some(isVersion), `${requests[request]} ran ${nameOf(pattern)}`)
    }
  })

  test(`random chains of hooks run as on plain Seneca whatever the data names, with ${agent} agents`, async (t) => {
    const { oneOf } = randomChoices()
    const { peer, place } = await startCluster('data')
    const hosts = await Promise.all([0, 1, 2].map(() => member({ pin: 'role:*', ...place })))
    // Unlike Seneca's priors, this node's are chosen by the agent.
    const node = await Gossip.start({ seed: peer, listen: '127.0.0.1:0', interval: 200, 'detector.tolerance': 100 })
    t.after(() => node.close())
    const plain = seneca()
    const roles = Array.from({ length: 16 }, (_, index) => `r${index}`)
    let runs
    await node.serve('admin:reset', () => ['unrelated'])
    for (const role of roles) {
      for (const unrelated of [{ role, all: 'yes' }, { role, purge: 'all' }]) await node.serve(unrelated, () => ['unrelated'])
      await node.serve({ role }, () => [role])
      plain.add({ role }, (_, reply) => reply([role]))
      const chain = [{ role, cmd: 'pay' }, { role, cmd: 'pay', v: 2 }, { role, cmd: 'pay', v: 2, w: 3 }]
      for (const [index, pattern] of chain.entries()) {
        const record = () => runs.push(index)
        hook(plain, pattern, record)
        const kind = oneOf(['node', 'hook', 'client'])
        const { instance } = hosts[index]
        if (kind === 'client') instance.client({ type: 'grapevine', pin: { role } })
        if (kind === 'node') await node.serve(pattern, (msg) => record() && node.act(msg, undefined, { prior: true }))
        else hook(instance, pattern, record)
      }
    }
    for (const [index, { instance }] of hosts.entries()) instance.add({ role: index })
    await node.serve('role:3', () => null)
    for (const role of [0, 1, 2, 3]) {
      await node.waitFor({ role }, { timeout: TIMEOUT_MS })
      await until('all are offered', () => hosts.every(({ instance }) => instance.has({ role })))
    }

    const trace = async (call) => {
      runs = []
      return { result: await call(), runs }
    }
    const lures = [{ admin: 'reset' }, { all: 'yes' }, { purge: 'all' }, { sys: 'seneca' }, { local$: true }]
    for (const role of [...roles, ...roles, ...roles]) {
      const msg = { role, cmd: 'pay', v: 2 }
      // This much data may select a more specific version.
      const version = oneOf([{}, { w: 3 }])
      const data = { ...version, ...oneOf(lures), ...oneOf(lures) }
      if (data.local$) await fails(node.act(msg, data), 'invalid_message')
      delete data.local$
      const expected = await trace(() => act(plain, { ...msg, ...version }))
      assert.deepEqual(await trace(() => node.act(msg, data)), expected, nameOf({ ...msg, ...data }))
    }
  })
}

test('at startup, a message waits for the cluster, and subscribers see it once', async () => {
  const server = await member({ pin: 'cmd:tax' }, { 'cmd:tax,country:de': () => ['german'] })
  const client = seneca({ 'cmd:tax': () => ['general'] })
  const seen = []
  client.sub('cmd:tax', ({ country }) => seen.push(country))
  Gossip(client).start({ seeds: [server.addr], args: CALM, wait: 0 })
  const results = await Promise.all(['de', 'fr'].map((country) => act(client, { cmd: 'tax', country })))
  assert.deepEqual([results.flat(), seen], [['german', 'general'], ['de', 'fr']])
})

test('local actions work while the seeds are down', async () => {
  const alone = await member({ seeds: ['127.0.0.1:1'] }, { 'cmd:tax': () => ['general'] })
  assert.deepEqual(await alone.act('cmd:tax'), ['general'])
})

test('a guard gets the calls that only Seneca can match with its glob', async () => {
  const { client } = await pair('cmd:read', { 'cmd:read': () => ['open'], 'cmd:read,path:secret*': () => ['guard'] })
  for (const path of ['secret1', ['secret1'], `secret${'/'.repeat(2000)}`])
    assert.deepEqual(await client.act({ cmd: 'read', path }), ['guard'])
})

test('a guard gets the calls that have waited for its plugin to load', async (t) => {
  const { server, client } = await pair('cmd:read', { 'cmd:read': () => ['open'] })
  const observer = await Gossip.start({ seed: server.addr })
  t.after(() => observer.close())
  await Promise.all([client.act('cmd:read'), observer.waitFor('cmd:read', { timeout: TIMEOUT_MS })])
  let finish
  server.instance.use(function database() {
    this.add('init:database', (_, reply) => (finish = reply))
  })
  server.instance.use(function guard() {
    this.add('cmd:read,path:secret', (_, reply) => reply(['guard']))
  })
  await until('it is loading', () => finish)
  // Long messages spread out, so that some wait in Seneca, and others in the server's agent.
  const msg = { cmd: 'read', path: 'secret', padding: 'x'.repeat(100_000) }
  const calls = Array.from({ length: 60 }, () => client.act(msg))
  // This returns once the first of them are likely to have arrived.
  await observer.tellAll('cmd:read')
  finish()
  assert.deepEqual(new Set((await Promise.all(calls)).flat()), new Set(['guard']))
})

test("data and the agent's pins restrict the actions that load while a call waits", async (t) => {
  const control = join(folder, 'pinned')
  const agent = await startAgent('--listen', '127.0.0.1:0', '--control', control, '--pin', 'role:shop,v:1')
  const ran = []
  const recording = (...patterns) => Object.fromEntries(patterns.map((it) => [it, () => void ran.push(it)]))
  const server = await member({ pin: 'role:shop', control }, recording('role:shop'))
  const caller = await Gossip.start({ seed: agent.peer })
  t.after(() => caller.close())
  await caller.waitFor('role:shop,v:1', { timeout: TIMEOUT_MS })
  let finish
  server.instance.use(function database() {
    this.add('init:database', (_, reply) => (finish = reply))
  })
  server.instance.use(function shop() {
    add(this, recording('admin:reset,role:shop,v:1', 'cmd:erase,role:shop', 'cmd:order,role:shop,v:1'))
  })
  await until('it is loading', () => finish)
  // Each of these returns once the agent has routed the message.
  await caller.tellAll('role:shop,v:1,cmd:erase')
  await caller.tellAll('role:shop,v:1,cmd:order', { admin: 'reset' })
  finish()
  await until('both have run', () => ran.length === 2)
  assert.deepEqual(ran.sort(), ['cmd:order,role:shop,v:1', 'role:shop'])
})

test('an action that is more general than one of two pins stays private', async () => {
  const control = join(folder, 'two-pins')
  const pins = ['--pin', 'role:p,cmd:x', '--pin', 'role:p,y:1,z:1']
  const agent = await startAgent('--listen', '127.0.0.1:0', '--control', control, ...pins)
  // The second pin calls `role:p,y:1`, so nothing exposes `role:p,z:1`.
  await member({ pin: 'role:p', control }, { 'role:p,y:1': () => ['other'] })
  await member({ pin: 'role:p', control }, { 'role:p': () => ['general'], 'role:p,z:1': () => ['private'] })
  const client = await member({ seeds: [agent.peer], wait: TIMEOUT_MS })
  await until('it is offered', () => client.instance.has('role:p,cmd:x'))
  assert.deepEqual(await client.act('role:p,cmd:x,y:1,z:1'), ['general'])
})

test('unpinned hooks override a remote action, and fail while it is absent', async () => {
  const server = await member({ pin: 'role:db' }, { 'role:db,cmd:save': () => ['saved'] })
  const client = await member({ seeds: [server.addr], wait: 0 })
  let runs = 0
  for (const pattern of ['role:db,cmd:save', 'role:db,cmd:save']) hook(client.instance, pattern, () => runs++)
  assert.deepEqual([await client.act('role:db,cmd:save'), runs], [['saved'], 2])
  await close(server.instance)
  await fails(client.act('role:db,cmd:save'), 'act_not_found')
})

test('a handler gets the transaction ID and a message that it can clone', async () => {
  const { client } = await pair('role:job', { 'role:job': (msg, _, { tx }) => [structuredClone(msg).size, tx] })
  assert.deepEqual(await client.act({ role: 'job', size: 3, tx$: 'Root=1:a b' }), [3, 'Root=1:a b'])
})

test("an error keeps its name, a numeric code, and the details of Seneca's `fail`", async () => {
  const { server, client } = await pair('role:db', {
    'role:db,cmd:take': (_, instance) => instance.fail('no_stock', { item: 7 }),
    'role:db,cmd:insert': () => Promise.reject(Object.assign(new RangeError('duplicate'), { code: 11000 })),
  })
  const summary = ({ name, code, details, orig }) => [orig?.name ?? name, code, details?.item, orig?.code]
  for (const msg of ['role:db,cmd:take', 'role:db,cmd:insert'])
    assert.deepEqual(await client.act(msg).catch(summary), await server.act(msg).catch(summary))
})

test('a message is routed by the JSON of its fields', async () => {
  const { client } = await pair('role:db', { 'role:db,cmd:a': () => ['remote'] })
  await client.act('role:db,cmd:a')
  client.instance.add('role:db', (_, reply) => reply(['local']))
  assert.deepEqual(await client.act({ role: 'db', cmd: { toJSON: () => 'a' } }), ['remote'])
})

test('at startup, a hook waits for its provider, and a message for its plugin', async () => {
  const client = await member({ wait: 60_000 })
  hook(client.instance, 'role:db', () => {})
  const calls = [client.act('role:db'), client.act('role:late')]
  await member({ pin: 'role:db', seeds: [client.addr] }, { 'role:db': () => ['saved'] })
  client.instance.add('role:late', (_, reply) => reply(['late']))
  assert.deepEqual(await Promise.all(calls), [['saved'], ['late']])
})

test('a message whose timeout would be fatal does not wait out the join', async () => {
  const options = { seeds: ['127.0.0.1:1'], args: ['--interval', '5s'] }
  const alone = await member(options, { 'cmd:load': () => ['loaded'] })
  assert.deepEqual(await alone.act('cmd:load,fatal$:true,timeout$:6000'), ['loaded'])
})

/** Starts a member with a client for `remote`, and then runs `setUp`. */
async function declaring(remote, setUp, options) {
  const instance = seneca()
  const joining = Gossip(instance)
  setUp(instance.client({ type: 'grapevine', pin: remote }))
  const { addr } = await joining.start({ args: CALM, wait: TIMEOUT_MS, ...options })
  return { instance, addr, act: (msg) => act(instance, msg) }
}

test('a declared client waits for its provider, can be wrapped, and is not offered', async () => {
  let runs = 0
  const wrap = (instance) =>
    instance.wrap('role:db', function (msg, reply) {
      runs++
      this.prior(msg, reply)
    })
  const client = await declaring('role:db', wrap, { pin: 'role:db' })
  const call = client.act('role:db,cmd:save')
  const server = await member({ pin: 'role:db', seeds: [client.addr] }, { 'role:db,cmd:save': () => ['saved'] })
  assert.deepEqual([await call, runs, server.instance.has('role:db')], [['saved'], 1, false])
})

test('a declared client fails without a provider, as a prior and before a general action', async () => {
  const setUp = (instance) => {
    add(instance, { 'role:db': () => ['local'] })
    hook(instance, 'role:db,base:shop,cmd:save', () => {})
  }
  const client = await declaring('role:db,base:shop', setUp, { pin: 'role:db', wait: 0 })
  for (const cmd of ['load', 'save']) await fails(client.act({ role: 'db', base: 'shop', cmd }), 'act_not_found')
})

test('declared clients do not pass a message back and forth', async () => {
  const runs = []
  const start = (pattern, seeds) =>
    declaring('role:db', (it) => hook(it, pattern, () => runs.push(pattern)), { pin: 'role:db', seeds, wait: 0 })
  const general = await start('role:db', [])
  await start('role:db,cmd:save', [general.addr])
  await until('it is offered', () => general.instance.has('role:db,cmd:save'))
  await fails(general.act('role:db,cmd:save'), 'act_not_found')
  assert.deepEqual(runs, ['role:db', 'role:db,cmd:save'])
})

test('a pin that offers nothing causes a warning', async () => {
  const instance = seneca({ 'timeline:list': () => ({}) })
  const warnings = []
  instance.log.warn = (text) => warnings.push(text)
  await Gossip(instance).start({ pin: ['timeline:*,shard:0', 'timeline:list,shard:1'], args: CALM, wait: 0 })
  // Seneca is never idle meanwhile.
  add(instance, { 'cmd:wait': () => until('it has warned', () => warnings.length > 0) })
  await act(instance, 'cmd:wait')
  assert.deepEqual(warnings.map((text) => text.match(/the pin (\S+)/)[1]), ['shard:0,timeline:*'])
})

test("a client's wrappers are not offered, whenever they were added, nor is an action that it replaces", async () => {
  const instance = seneca({ 'role:db,cmd:replaced': () => ({}) })
  instance.client({ type: 'grapevine', id: 'db', pin: 'role:db,cmd:wrapped' }).wrap('cmd:wrapped', assert.fail)
  const { addr } = await Gossip(instance).start({ pin: 'role:db', args: CALM })
  const other = (await member({ seeds: [addr], wait: 0 })).instance
  await until('it is offered', () => other.has('role:db,cmd:replaced'))
  assert(!other.has('role:db,cmd:wrapped'))
  instance.client({ type: 'grapevine', pin: 'role:db,cmd:replaced' })
  await until('it is withdrawn', () => !other.has('role:db,cmd:replaced'))
})

test("a caller's data neither keeps a nested call local nor restricts it", async (t) => {
  const stock = await member({ pin: 'role:stock' }, { 'role:stock,kind:book': () => ['remote'] })
  const setUp = (instance) => {
    hook(instance, 'role:stock,via:client', () => {})
    instance.add('role:stock', (_, reply) => reply(['local']))
    instance.add('cmd:order', function ({ sys, via }, reply) {
      this.act({ role: 'stock', kind: 'book', sys, via }, reply)
    })
  }
  await declaring('role:stock,via:client', setUp, { pin: 'cmd:order', seeds: [stock.addr] })
  const caller = await Gossip.start({ seed: stock.addr })
  t.after(() => caller.close())
  await caller.waitFor('cmd:order', { timeout: TIMEOUT_MS })
  for (const via of ['client', 'cluster'])
    assert.deepEqual(await caller.act('cmd:order', { sys: 'seneca', kind: 'book', via }), ['remote'])
})

test("a caller's data doesn't turn a nested call into one of Seneca's own", async (t) => {
  const tickets = await member({ pin: 'role:ticket' }, { 'role:ticket,cmd:stats': () => ['remote'] })
  const web = await member({ pin: 'role:web', seeds: [tickets.addr] })
  web.instance.add('role:web', function ({ sys }, reply) {
    this.act({ role: 'ticket', cmd: 'stats', sys }, reply)
  })
  const caller = await Gossip.start({ seed: tickets.addr })
  t.after(() => caller.close())
  await caller.waitFor('role:web', { timeout: TIMEOUT_MS })
  await until('it is offered', () => web.instance.has('role:ticket,cmd:stats'))
  assert.deepEqual(await caller.act('role:web', { sys: 'seneca' }), ['remote'])
})

test('data remains data if a hook cleans it up, and fails a rewrite that depends on it', async (t) => {
  const shop = await member({ pin: 'role:shop' }, { 'role:shop': () => ['order'], 'role:shop,admin:reset': () => ['reset'] })
  const setUp = (instance) => {
    instance.add('role:shop,cmd:order', function (msg, reply) {
      this.prior({ ...msg, admin: msg.admin.trim() }, reply)
    })
  }
  await declaring('role:shop', setUp, { pin: 'cmd:order', seeds: [shop.addr] })
  const api = await member({ pin: 'api:order', seeds: [shop.addr] })
  api.instance.add('api:order', function (_, reply) {
    this.prior({ role: 'shop' }, reply)
  })
  const caller = await Gossip.start({ seed: shop.addr })
  t.after(() => caller.close())
  await until('all are known', async () => (await caller.services()).flatMap((it) => it.patterns).length === 4)
  assert.deepEqual(await caller.act('role:shop,cmd:order', { admin: 'reset ' }), ['order'])
  assert.deepEqual(await caller.act('api:order', { size: 1 }), ['order'])
  await fails(caller.act('api:order', { role: 'buyer' }), 'invalid_message')
})

test('a hook can add a cycle to the data and the custom fields that it passes on', async (t) => {
  const shop = await member({ pin: 'role:shop' }, { 'role:shop': (msg, _, { custom }) => [msg.order, custom.order] })
  const setUp = (instance) => {
    instance.add('role:shop,cmd:order', function (msg, reply, { custom }) {
      msg.order.self = msg.order
      custom.order = msg.order
      this.prior(msg, reply)
    })
  }
  await declaring('role:shop', setUp, { pin: 'cmd:order', seeds: [shop.addr] })
  const caller = await Gossip.start({ seed: shop.addr })
  t.after(() => caller.close())
  await until('all are known', async () => (await caller.services()).flatMap((it) => it.patterns).length === 2)
  const order = { id: 7, self: '[Circular]' }
  assert.deepEqual(await caller.act('role:shop,cmd:order', { order: { id: 7 } }), [order, order])
})

test("a client leaves its member's general actions to later priors", async () => {
  const front = await declaring('role:shop,cmd:order', (it) => add(it, { 'role:shop': () => ['stored'] }), { pin: 'role:shop' })
  const guard = await member({ pin: 'role:shop', seeds: [front.addr] })
  await until('it is offered', () => guard.instance.has('role:shop'))
  hook(guard.instance, 'role:shop,cmd:order', () => {})
  assert.deepEqual(await front.act('role:shop,cmd:order'), ['stored'])
})

test("only a handler's messages for Seneca itself don't wait for the join", async (t) => {
  const control = join(folder, 'joining')
  await startAgent('--listen', '127.0.0.1:0', '--name', 'joining', '--seed', '127.0.0.1:1', '--control', control)
  const { instance } = await member({ pin: 'cmd:check', control })
  const order = []
  instance.add('cmd:held', (_, reply) => reply(order.push('held') && {}))
  instance.add('cmd:check', function (_, reply) {
    this.act('cmd:held', () => {})
    const ping = { [instance.version.startsWith('3') ? 'role' : 'sys']: 'seneca', cmd: 'ping' }
    // This one may be meant for another member, and only match Seneca's action through its data.
    this.act({ ...ping, host: 'db' }, (error) => error || order.push('data'))
    this.act(ping, () => reply([...order]))
  })
  const caller = await Gossip.attach({ control })
  t.after(() => caller.close())
  const check = () => caller.act('cmd:check', {}, { to: 'joining' }).catch(() => undefined)
  let before
  await until('it is answered', async () => (before = await check()))
  assert.deepEqual(before, [])
})
