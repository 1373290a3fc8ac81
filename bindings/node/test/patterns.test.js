'use strict'
// Runs tests/patterns.json, which holds Rust to the same results.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const table = require('../../../tests/patterns.json')
const { optionsIn, parsePattern } = require('../pattern')
const { start } = require('./support')

test('a pattern is read as in Rust or refused, and its text calls its action', async (t) => {
  const node = await start(t)
  for (const { text, pattern, may_refuse } of table.actions) {
    if (!pattern || may_refuse) {
      assert.throws(() => parsePattern(text), { code: 'bad_request' }, text)
      continue
    }
    assert.deepEqual(parsePattern(text).fields, pattern, text)
    // Its call would time out.
    if (text.includes('timeout$')) continue
    await node.serve(text, () => [text])
    assert.deepEqual(await node.act(text), [text])
    await node.withdraw(text)
    await node.retire(text)
  }
})

test("the options in a call's pattern are read as in Rust", async (t) => {
  const node = await start(t)
  for (const { text, options } of table.calls) {
    if (options) {
      const { timeout = null, idempotent = false } = optionsIn(text)
      assert.deepEqual({ timeout_ms: timeout, idempotent }, options, text)
    } else {
      await assert.rejects(node.act(text), { code: 'invalid_message' }, text)
    }
  }
})
