'use strict'
// Every method of `Node`, for a started node and for an attached one.

const assert = require('node:assert/strict')
const { describe, test } = require('node:test')
const { GrapevineError, Node } = require('..')
const { TIMEOUT_MS, attach, collect, gate, start, startAgent, until } = require('./support')
const { parseLine } = require('../values')
const table = require('../../../tests/front_ends.json')

const KINDS = {
  own: (t) => start(t, { name: 'here', listen: '127.0.0.1:0' }),
  attached: async (t) => attach(t, { control: (await startAgent(t, { args: ['--name=here'] })).control }),
}

for (const [kind, open] of Object.entries(KINDS)) {
  const pair = async (t) => {
    const other = await start(t, { name: 'there', listen: '127.0.0.1:0', set: { zone: 'eu' } })
    const node = await open(t)
    assert.equal(await node.join([other.addr], { timeout: TIMEOUT_MS }), 2)
    return { node, other }
  }

  describe(`an ${kind} node`, { concurrency: 4 }, () => {
    test('lists members, owners and counters', async (t) => {
      const { node, other } = await pair(t)
      const names = (members) => members.map(({ name }) => name)
      assert(node instanceof Node)
      assert.equal(node.name, 'here')
      assert.equal((await node.members()).find(({ self }) => self).peer, node.addr)
      assert.deepEqual(names(await node.members({ withValues: { zone: 'eu' } })), ['there'])
      assert.deepEqual(names(await node.owners('job', { count: 2 })).sort(), ['here', 'there'])
      assert.deepEqual(names(await node.owners('job', { withKeys: ['zone'] })), [other.name])
      assert((await node.stats()).datagrams_sent > 0)
      assert.deepEqual([await node.health(), await node.isReady()], ['joined', true])
      assert.match(await node.metrics(), /^grapevine_ready/m)
      await assert.rejects(node.join('no:body', { timeout: 100 }), { code: 'config' })
    })

    test('is not ready while another member has its name', async (t) => {
      const holder = await start(t, { name: 'here' })
      const node = await open(t)
      await node.join([holder.addr], { timeout: TIMEOUT_MS })
      await until('it is a duplicate', async () => (await node.health()) === 'duplicate')
      assert.equal(await node.isReady(), false)
      await holder.leave()
      await until('the name is free', () => node.isReady())
    })

    test('spreads owners over zones, and pings members', async (t) => {
      const { node } = await pair(t)
      await start(t, { name: 'far', zone: 'eu-b', 'service.prefer_zone': false, seed: node.addr })
      await until('all three are alive', async () => (await node.owners('job', { count: 3 })).length === 3)
      for (const key of 'abcdefghijklmnop') {
        const owners = await node.owners(key, { count: 2, spread: true })
        assert.deepEqual(owners.map(({ zone }) => zone).sort(), ['eu-b', undefined])
      }
      assert((await node.ping('far', { timeout: TIMEOUT_MS })) > 0)
      await until('a path is measured', async () => (await node.members()).some(({ path }) => path?.rtt_ms > 0))
      await assert.rejects(node.ping('nobody'), { code: 'unknown_peer' })
    })

    test('forgets a member that has gone', async (t) => {
      const { node, other } = await pair(t)
      await other.leave()
      await until('it has left', async () => (await node.members({ states: ['left'] })).length === 1)
      await node.forget('there')
      assert.equal((await node.members()).length, 1)
    })

    test('selects members with typed filters', async (t) => {
      const { node } = await pair(t)
      const far = await start(t, { name: 'far', zone: 'eu-b', seed: node.addr, set: { port: 80 } })
      assert((await far.waitJoined({ timeout: TIMEOUT_MS })) >= 2)
      await until('all three are alive', async () => (await node.members({ states: ['alive'] })).length === 3)
      const names = (members) => members.map(({ name }) => name).sort()
      for (const [filter, expected] of [
        [{ zone: 'eu-b' }, ['far']],
        [{ withKeys: ['port'] }, ['far']],
        [{ withValues: { port: 80 } }, ['far']],
        [{ withValues: { port: '80' } }, []],
        [{ withoutSelf: true }, ['far', 'there']],
      ]) {
        assert.deepEqual(names(await node.members(filter)), expected)
        assert.deepEqual(names(await node.owners('job', { count: 3, ...filter })), expected)
      }
      assert.deepEqual(await node.members({ states: ['failed', 'left'] }), [])
      assert.deepEqual((await node.members({ zone: 'eu-b', keys: ['port'] }))[0].values, { port: 80 })
    })

    test('throws a TypeError for invalid arguments', async (t) => {
      const node = await open(t)
      await assert.rejects(node.join(), { name: 'TypeError', message: /waitJoined/ })
      await assert.rejects(node.join({ timeout: 1 }), { name: 'TypeError', message: /waitJoined/ })
      await assert.rejects(node.members({ withValues: new Map([['role', 'db']]) }), TypeError)
      await assert.rejects(node.update({ set: new Map([['role', 'db']]) }), TypeError)
      await assert.rejects(node.waitJoined(100), TypeError)
      await assert.rejects(node.waitFor('cmd:any', 100), TypeError)
      await assert.rejects(node.members({ withKey: 'port' }), TypeError)
      await assert.rejects(node.members({ withValues: { port: undefined } }), TypeError)
      await assert.rejects(node.owners('job', { states: ['alive'] }), TypeError)
      await assert.rejects(node.findKey(), TypeError)
    })

    test('sets, reads and deletes keys', async (t) => {
      const { node } = await pair(t)
      assert((await node.set('a', { port: 80 })) > 0)
      assert.deepEqual(await node.get('a'), { port: 80 })
      assert.equal(await node.get('zone', { member: 'there' }), 'eu')
      await node.update({ set: { b: 1, c: null }, delete: ['a'] })
      await node.delete('b')
      assert.deepEqual(await Promise.all(['a', 'b', 'c'].map((key) => node.get(key))), [undefined, undefined, null])
      const [{ name, key, value }] = await node.find('zo')
      assert.deepEqual([name, key, value], ['there', 'zone', 'eu'])
      assert.deepEqual(await node.findKey('zo'), [])
      assert.deepEqual((await node.findKey('zone')).map((entry) => entry.value), ['eu'])
      await node.set('brief', 1, { ttl: 50 })
      await until('it expires', async () => (await node.get('brief')) === undefined)
      await assert.rejects(node.set('grapevine/x', 1), { code: 'reserved_key' })
      await assert.rejects(node.set('a', 1, { ttl_ms: 5 }), /unknown option ttl_ms/)
      await assert.rejects(node.update({ set: { a: undefined } }), TypeError)
    })

    test('reports changes and events', async (t) => {
      const { node, other } = await pair(t)
      const [changes, events] = [collect(node.watch('zo')), collect(node.subscribe({ prefix: 'zo' }))]
      await until('both have the state', () => changes.length === 1 && events.some(({ key }) => key === 'zone'))
      await other.set('zone', 'us')
      await until('it is updated', () => changes.length === 2)
      await other.leave()
      await until('it has left', () => changes.length === 3 && events.some(({ event }) => event === 'peer_left'))
      const seen = changes.map(({ change, value }) => `${change} ${value}`)
      assert.deepEqual(seen, ['added eu', 'updated us', 'removed us'])
      const idle = node.watch('none')
      const next = idle.next()
      await idle.return()
      assert((await next).done)
    })

    test('keeps a bounded number of changes and events for a slow reader', async (t) => {
      const node = await open(t)
      await node.set('n', -1)
      assert.throws(() => node.on('peer_joined', () => {}), /peer_alive/)
      const messages = node.topic('').subscribe()[Symbol.asyncIterator]()
      await assert.rejects(messages.next(), { code: 'invalid_topic' })
      assert.throws(() => node.subscribe('news'), /node.topic/)
      const [watch, stream] = [node.watch('n'), node.subscribe({ prefix: 'n' })]
      await Promise.all([watch.next(), stream.next()])
      const last = 1500
      const padding = 'x'.repeat(2000)
      for (let n = 0; n <= last; n++) await node.set('n', [n, padding])
      const [changes, events] = [collect(watch), collect(stream)]
      await until('both are read', () => [changes, events].every((all) => all.some(({ value }) => value?.[0] === last)))
      assert(changes.length < last / 2)
      assert(events.some(({ event }) => event === 'missed'))
    })

    test('passes on all options of a call', async (t) => {
      const { node, other } = await pair(t)
      const runs = []
      for (const member of [node, other]) {
        await member.serve('cmd:who', (message, call) => (runs.push(message), { name: member.name, ...call }))
      }
      await other.serve('cmd:ready', () => {})
      assert.equal(await node.waitFor('cmd:ready', { timeout: TIMEOUT_MS }), true)
      assert.equal(await node.waitFor('cmd:none', { timeout: 20 }), false)
      const seen = await node.act('cmd:who', { n: 1 }, { to: 'there', custom: { user: 'ann' }, timeout: 50_000 })
      assert.deepEqual([seen.name, seen.custom, runs], ['there', { user: 'ann' }, [{ cmd: 'who', n: 1 }]])
      assert(seen.timeout > 22_222 && seen.timeout <= 50_000 && seen.transaction)
      const shards = () => Promise.all(Array.from({ length: 40 }, (_, shard) => node.act('cmd:who', {}, { shard })))
      const [first, second] = [await shards(), await shards()].map((all) => all.map(({ name }) => name))
      assert.deepEqual(first, second)
      assert.equal(new Set(first).size, 2)
      assert.equal(await node.tellAll('cmd:who'), 2)
      await assert.rejects(node.act('cmd:who', {}, { to: node.addr, shard: 'a' }), { code: 'invalid_message' })
      await assert.rejects(node.tellAll('cmd:who', {}, { shard: 'a' }), /unknown option shard/)
      await assert.rejects(node.act('cmd:who', {}, { timeOut: 1 }), /unknown option timeOut/)
      await assert.rejects(node.act('cmd:who', {}, { prior: true }), { code: 'invalid_message' })
    })

    test('lets handlers call others, with their context', async (t) => {
      const { node, other } = await pair(t)
      await other.serve('role:shop', (_, { custom, transaction }) => ({ custom, transaction }))
      await node.serve({ role: 'shop', cmd: 'price' }, async (message, context) => {
        return [context.transaction, await node.act(message, null, { context, prior: true })]
      })
      await node.waitFor('role:shop', { timeout: TIMEOUT_MS })
      const calls = Array.from({ length: 200 }, (_, n) => node.act('role:shop,cmd:price', {}, { custom: { n } }))
      for (const [n, [transaction, inner]] of (await Promise.all(calls)).entries()) {
        assert.deepEqual(inner, { custom: { n }, transaction })
      }
    })

    test('reports errors with code, details and notRun', async (t) => {
      const node = await open(t)
      const never = gate(t)
      await node.serve('cmd:fail', () => {
        throw Object.assign(new Error('sold out'), { code: 'empty', details: { shelf: 3 } })
      })
      await node.serve('cmd:inner', (_, context) => node.act('cmd:none', {}, { context }))
      await node.serve('cmd:number', () => 7)
      await node.serve('cmd:slow', () => never)
      const failure = { code: 'empty', message: /sold out/, details: { shelf: 3 }, notRun: false }
      await assert.rejects(node.act('cmd:fail'), failure)
      await assert.rejects(node.act('cmd:none'), GrapevineError)
      await assert.rejects(node.act('cmd:none'), { code: 'act_not_found', notRun: true })
      await assert.rejects(node.act('cmd:inner'), { code: 'act_not_found', notRun: false })
      await assert.rejects(node.act('cmd:number'), { code: 'result_not_objarr' })
      await assert.rejects(node.act('cmd:slow', {}, { timeout: 50 }), { code: 'action_timeout' })
      await assert.rejects(
        node.serve({ cmd: 'slow' }, () => {}),
        { code: 'already_served' },
      )
    })

    test('finds the handler for every spelling of a pattern', async (t) => {
      const node = await open(t)
      const texts = [' b: 1, a: x  z:1 ', '{"c":"1,2"}', "d:'q'", 'e:1.5', 'f:true', 'g:a*', 'h:"a:b"']
      const objects = ['', 'a"b', "it's", 'é\n\u0001\\', '1.0', '007', ' ', '{', 'null'].map((v) => ({ 'o k': v }))
      for (const [n, pattern] of [...texts, ...objects].entries()) {
        await node.serve(pattern, () => [n])
        assert.deepEqual(await node.act(pattern), [n])
      }
      await assert.rejects(
        node.serve('cmd', () => {}),
        { code: 'bad_request' },
      )
    })

    test('answers running calls when it leaves', async (t) => {
      const { node, other } = await pair(t)
      const [begun, finish] = [gate(t), gate(t)]
      await node.set('k', 1)
      await node.serve('cmd:slow', async () => (begun.open(), await finish, [await node.get('k')]))
      await other.waitFor('cmd:slow', { timeout: TIMEOUT_MS })
      const call = other.act('cmd:slow')
      await begun
      const left = node.leave()
      // Without the wait for handlers, the node would be closed before this time.
      setTimeout(finish.open, 500)
      assert.deepEqual(await call, [1])
      await left
      await assert.rejects(node.get('k'), { code: 'stopped' })
      const state = kind === 'own' ? 'left' : 'alive'
      await until(state, async () => (await other.members()).find(({ name }) => name === 'here').state === state)
    })

    test('agrees with the values and calls of the other front ends', async (t) => {
      const node = await open(t)
      const watch = node.watch('k')
      const parse = (json) => parseLine(`{"value":${json}}`).value
      for (const { json, value, error, only } of table.values) {
        if (error) {
          if (only !== 'text') await assert.rejects(node.set('k', parse(json)), new RegExp(error))
          continue
        }
        await node.set('k', parse(json))
        assert.deepEqual(await node.get('k'), parse(value))
        assert.deepEqual((await watch.next()).value.value, parse(value))
      }
      for (const cmd of ['read', 'erase']) await node.serve({ cmd }, () => [cmd])
      await node.serve('cmd:forward', (message) => node.act('cmd:read,by:forward', message))
      for (const { pattern, data, result, says = '', only } of table.calls) {
        if (only === 'text') continue
        const [outcome, message = ''] = await node.act(pattern, JSON.parse(data)).catch((it) => [it.code, it.message])
        assert(outcome === result && message.includes(says), `${pattern} ${data}: ${outcome} ${message}`)
      }
      for (const { pattern, data, other, error } of table.patterns) {
        const served = node.serve(pattern, () => [pattern])
        if (error) {
          await assert.rejects(served, new RegExp(error), pattern)
          continue
        }
        await served
        for (const message of [pattern, parse(data)]) assert.deepEqual(await node.act(message), [pattern])
        await assert.rejects(node.act(other), { code: 'act_not_found' })
      }
    })

    test('takes a BigInt in a pattern, but no number that may have been rounded', async (t) => {
      const node = await open(t)
      const id = 1724442618569203714n
      await node.serve({ id }, () => ['mine'])
      assert(await node.waitFor({ id }))
      assert.deepEqual(await node.act({ id }, null, { shard: id }), ['mine'])
      for (const pattern of [{ id: Number(id) }, { id: 2n ** 64n }, { id: NaN }]) {
        await assert.rejects(node.serve(pattern, () => null), /`id`/)
        for (const method of ['act', 'waitFor', 'withdraw']) await assert.rejects(node[method](pattern), /`id`/)
      }
      await node.withdraw(`id:${id}`)
      assert.equal(await node.waitFor({ id }, { timeout: 0 }), false)
      await node.serve('cmd:size', ({ size }) => [size])
      await node.serve('cmd:size,size:*', (message) => node.act(message, null, { prior: true }))
      assert.deepEqual(await node.act('cmd:size', { size: 1e20 }), [1e20])
      assert.equal(await node.waitFor({ cmd: 'size', id: undefined }, { timeout: 0 }), true)
    })
  })
}
