'use strict'
// Retries of requests that were refused as overloaded.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { refused } = require('../errors')
const { Deadline, repeatIfOverloaded } = require('../waiting')

test('a request is not repeated if its deadline passes during the pause', async (t) => {
  let now = 0
  t.mock.method(performance, 'now', () => now)
  const send = t.mock.fn(() => {
    // The process is so busy that it wakes up late.
    queueMicrotask(() => (now = 2000))
    throw refused('overloaded', 'no capacity')
  })
  await assert.rejects(repeatIfOverloaded(new Deadline(1000), send), { code: 'overloaded' })
  assert.equal(send.mock.callCount(), 1)
})
