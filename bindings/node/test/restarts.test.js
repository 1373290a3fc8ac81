'use strict'
// Random writes by several clients and an operator, between restarts of their agent, compared with
// a model of the latest write to each key. SEEDS=1,2,3 selects other runs.

const assert = require('node:assert/strict')
const { symlinkSync, unlinkSync } = require('node:fs')
const { join } = require('node:path')
const { test } = require('node:test')
const { Agent } = require('../agent')
const { connectAgent } = require('../transport')
const { attach, folder, startAgent } = require('./support')

const CLIENTS = 6
const KEYS = 500
const CONFIGURED = 50
const RESTARTS = 8
const WRITES = 250
// How long an agent holds back older values for the latest writer.
const HOLD_MS = 5000

/** A worker that reaches the agent through a symlink, so that the test decides when it is back. */
class Client {
  path = join(folder(), 'link')
  isBack = false
  node
}

/** The writes to each key that are still in effect: announcements, or `set`s of one value. */
class Model {
  writes = new Map()
  values = new Map()
  /** The writes that were in effect when an agent stopped, until they are restored or replaced. */
  awaited = new Map()

  stop() {
    for (const [key, writes] of this.writes) {
      const isRestorable = (it) => it.isAnnounced || !it.client.isOperator
      const write = writes.findLast((it) => it.client.isBack && isRestorable(it))
      if (write && !this.awaited.has(key))
        this.awaited.set(key, { write, heldUntil: performance.now() + HOLD_MS })
    }
  }

  check(found) {
    const actual = new Map(found.map(({ key, value }) => [key, value]))
    const expected = new Map(this.values)
    for (const [key, { heldUntil }] of this.awaited) {
      const standIns = performance.now() < heldUntil ? [] : [expected.get(key) ?? 'configured']
      if (standIns.includes(actual.get(key))) actual.delete(key)
      expected.delete(key)
    }
    assert.deepEqual(actual, expected)
  }

  restart() {
    this.values = new Map(Array.from({ length: CONFIGURED }, (_, n) => [`k${n}`, 'configured']))
  }

  announcers(key) {
    const writes = this.writes.get(key) ?? []
    return writes.filter((it) => it.isAnnounced && it.client.isBack).map((it) => it.client)
  }

  /** The latest value of a key, if it was set without a TTL. */
  lasting(key) {
    const [write] = this.writes.get(key) ?? []
    return write?.isLasting ? write.value : undefined
  }

  set(client, key, value, isLasting) {
    this.awaited.delete(key)
    const kept = value === this.lasting(key) ? this.writes.get(key) : []
    this.writes.set(key, value === undefined ? [] : [...kept, { client, value, isLasting }])
    this.show(key)
  }

  announce(client, key, value) {
    this.awaited.delete(key)
    this.withdraw(client, key)
    this.writes.get(key).push({ client, value, isAnnounced: true })
    this.show(key)
  }

  withdraw(client, key) {
    const stays = (write) => write.isAnnounced && write.client !== client
    this.writes.set(key, (this.writes.get(key) ?? []).filter(stays))
    this.show(key)
  }

  restore(client) {
    for (const [key, writes] of this.writes)
      if (writes.some((write) => write.client === client)) this.show(key)
  }

  show(key) {
    const writes = this.writes.get(key)
    const latest = writes.findLast((write) => write.client.isBack)
    const awaited = this.awaited.get(key)
    const isAwaited = latest?.isLasting || writes.indexOf(latest) >= writes.indexOf(awaited?.write)
    if (awaited && isAwaited) this.awaited.delete(key)
    if (latest) this.values.set(key, latest.value)
    else this.values.delete(key)
  }
}

/** Writes the way the CLI does, so nothing is ever restored. */
function operatorOf(control) {
  const agent = new Agent(connectAgent(control), () => {})
  const node = {
    set: (key, value, options) => agent.request('set', { key, value, ttl_ms: options?.ttl }),
    announce: (key, value) => agent.request('announce', { key, value }),
    update: (changes) => agent.request('update', changes),
    delete: (key) => agent.request('update', { delete: [key] }),
  }
  return { agent, node, isBack: true, isOperator: true }
}

async function writeOnce(model, client, below) {
  const { node } = client
  const number = below(KEYS)
  const [key, second, third] = [0, 1, 2].map((offset) => `k${(number + offset) % KEYS}`)
  const choice = below(10)
  const hasTtl = choice === 0
  const repeated = !hasTtl && below(3) === 0 ? model.lasting(key) : undefined
  const value = repeated ?? below(1e9)
  const expect = async (write, changes) => {
    const announcers = Object.keys(changes).flatMap((key) => model.announcers(key))
    if (announcers.some((it) => it !== client)) return assert.rejects(write, { code: 'announced' })
    await write
    for (const key in changes) model.set(client, key, changes[key], !hasTtl)
  }
  if (choice < 4) {
    await expect(node.set(key, value, hasTtl ? { ttl: 3_600_000 } : {}), { [key]: value })
  } else if (choice < 5) {
    await expect(node.set(key, value, { ttl: 0 }), { [key]: undefined })
  } else if (choice < 7) {
    const set = { [key]: value, [second]: below(1e9) }
    await expect(node.update({ set, delete: [third] }), { ...set, [third]: undefined })
  } else if (choice < 8) {
    await node.announce(key, value)
    model.announce(client, key, value)
  } else if (!client.isOperator && model.announcers(key).includes(client)) {
    await node.delete(key)
    model.withdraw(client, key)
  } else {
    await expect(node.delete(key), { [key]: undefined })
  }
}

for (const seed of (process.env.SEEDS ?? '1').split(',')) {
  test(`only the latest writes return after restarts, with seed ${seed}`, async (t) => {
    let state = Number(seed)
    const below = (limit) => (state = (state * 48271) % 0x7fffffff) % limit
    t.mock.method(process, 'emitWarning', (text) => assert.match(text, /overwritten or deleted/))
    const control = join(folder(), 'control')
    const args = Array.from({ length: CONFIGURED }, (_, n) => `--set=k${n}=configured`)
    const clients = Array.from({ length: CLIENTS }, () => new Client())
    const model = new Model()

    const bringBack = async (client) => {
      symlinkSync(control, client.path)
      client.node ??= await attach(t, { control: client.path })
      await client.node.health()
      client.isBack = true
      model.restore(client)
    }
    const replace = async (index) => {
      const client = clients[index]
      await client.node?.close()
      for (const key of model.writes.keys())
        if (model.announcers(key).includes(client)) model.withdraw(client, key)
      client.isBack = false
      clients[index] = new Client()
    }

    for (let round = 0; round <= RESTARTS; round++) {
      const { stop } = await startAgent(t, { control, args })
      const operator = operatorOf(control)
      model.restart()
      // Some agents exit before any client is back, and some clients miss several agents.
      for (let phases = round === RESTARTS ? 4 : below(5); phases > 0; phases--) {
        const writers = [operator, ...clients.filter((client) => client.isBack)]
        for (let n = below(WRITES); n > 0; n--)
          await writeOnce(model, writers[below(writers.length)], below)
        if (below(5) === 0) await replace(below(CLIENTS))
        await Promise.all(clients.filter((it) => !it.isBack && below(2)).map(bringBack))
        const { found } = await operator.agent.request('find', { prefix: '', partial: true })
        model.check(found)
      }
      model.stop()
      await stop(below(2) ? 'SIGKILL' : 'SIGTERM')
      operator.isBack = false
      for (const client of clients) {
        if (client.isBack) unlinkSync(client.path)
        client.isBack = false
      }
    }
  })
}
