'use strict'
// Backlogs keep their order, and don't get slower as they grow.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { LinkedMap } = require('../linked-map')
const { View } = require('../streams')
const { Deadline, Waiters } = require('../waiting')

/** Counts how often `work` starts at the front of a `Map`, where the deleted entries pile up. */
function scansIn(t, work) {
  const names = [Symbol.iterator, 'entries', 'keys', 'values']
  const mocks = names.map((name) => t.mock.method(Map.prototype, name).mock)
  work()
  const counts = mocks.map((mock) => mock.callCount())
  t.mock.restoreAll()
  return counts.reduce((sum, count) => sum + count)
}

test('a LinkedMap has the order of a Map', () => {
  const linked = new LinkedMap()
  const map = new Map()
  let state = 1
  const below = (limit) => (state = (state * 48_271) % 0x7fffffff) % limit
  for (let step = 0; step < 10_000; step++) {
    const key = below(8)
    const choice = below(20)
    if (choice < 11) {
      for (const each of [linked, map]) each.set(key, step)
    } else if (choice < 15) {
      for (const each of [linked, map]) each.delete(key)
    } else if (choice < 19) {
      const [oldest] = map.keys()
      assert.equal(linked.shift(), map.get(oldest))
      map.delete(oldest)
    } else {
      assert.deepEqual(linked.takeAll(), [...map.values()])
      map.clear()
    }
    assert.deepEqual([linked.size, linked.get(key)], [map.size, map.get(key)])
  }
})

test('a watch hands out its changes without searching for them', (t) => {
  const view = new View('watch', '')
  const keys = Array.from({ length: 100 }, (_, number) => `k${number}`)
  for (const key of keys) view.add({ event: 'change', change: 'added', key })
  const taken = []
  const scans = scansIn(t, () => keys.forEach(() => taken.push(view.take().key)))
  assert.deepEqual([taken, scans], [keys, 0])
})

test('waiting requests are woken without searching for them', async (t) => {
  const waiters = new Waiters()
  const waits = Array.from({ length: 100 }, () => waiters.wait(new Deadline(60_000)))
  const scans = scansIn(t, () => waits.forEach(() => waiters.wakeOne()))
  assert.deepEqual([await Promise.all(waits), scans], [Array(100).fill(true), 0])
})
