'use strict'
// How the mirror of a Gossiper catches up, in orders that real agents produce only rarely.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { Mirror } = require('../mirror')

const update = (peer, key, version) => ({
  event: 'update',
  peer,
  key,
  value: version,
  version,
  generation: 1,
})
const member = (peer, state) => ({ peer, state, generation: 1 })

/** A mirror with these live peers, which have the keys `a` and `b`. */
function mirrorOf(...names) {
  const peers = {}
  const reports = []
  const mirror = new Mirror(peers, (event, peer, key = '') =>
    reports.push(`${event} ${peer.name} ${key}`.trim()),
  )
  for (const peer of names) {
    for (const event of [update(peer, 'a', 1), update(peer, 'b', 2), { event: 'peer_alive', peer }])
      mirror.take(event)
  }
  reports.length = 0
  return { mirror, peers, reports }
}

test('a repair reports the failures, removals and last updates that were missed', async () => {
  const { mirror, peers, reports } = mirrorOf('failed:1', 'forgotten:1')
  const replies = {
    members: { members: [member('failed:1', 'failed')] },
    keys: { keys: ['a'] },
    get: update('', 'a', 3),
  }
  await mirror.repair(async (name) => replies[name])
  assert.deepEqual(Object.keys(peers), ['failed:1'])
  assert.deepEqual(reports, [
    'peer_failed forgotten:1',
    'expire forgotten:1 a',
    'expire forgotten:1 b',
    'peer_failed failed:1',
    'expire failed:1 b',
    'update failed:1 a',
  ])
})

test('outdated replies do not undo events', async () => {
  const { mirror, peers, reports } = mirrorOf('peer:1')
  const replies = {
    members: { members: [member('peer:1', 'failed')] },
    keys: { keys: ['a'] },
    get: update('', 'a', 1),
  }
  const repaired = mirror.repair(async (name) => replies[name])
  mirror.take({ event: 'peer_alive', peer: 'peer:1' })
  mirror.take({ event: 'peer_alive', peer: 'new:1' })
  mirror.take({ event: 'delete', peer: 'peer:1', key: 'a', generation: 1 })
  mirror.take(update('peer:1', 'b', 2))
  await repaired
  assert.deepEqual(peers['peer:1'].getKeys(), ['b'])
  assert.deepEqual(reports, ['new_peer new:1', 'expire peer:1 a'])
})
