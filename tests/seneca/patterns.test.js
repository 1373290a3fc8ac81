'use strict'
// The plugin matches patterns as the agent does.

const assert = require('node:assert/strict')
const { readFileSync } = require('node:fs')
const { join } = require('node:path')
const { test } = require('node:test')
const { runInNewContext } = require('node:vm')
const { Pattern, PatternIndex } = require('../../bindings/node/seneca-patterns')

const RECORDED = join(__dirname, '../../crates/service/tests/recorded/patrun.jsonl')

test('it finds the same patterns as the real patrun', () => {
  let compared = 0
  for (const line of readFileSync(RECORDED, 'utf8').trimEnd().split('\n')) {
    const [recorded, ...cases] = JSON.parse(line)
    const patterns = recorded.map((fields) => new Pattern(fields))
    const index = new PatternIndex(patterns)
    for (const [message, expected] of cases) {
      // Unlike patrun, neither of our matchers looks into lists and objects.
      if (Object.values(message).some((value) => value && typeof value === 'object')) continue
      assert.equal(patterns.indexOf(index.matching(message)[0]), expected, JSON.stringify([recorded, message]))
      compared++
    }
  }
  assert(compared > 3500, `only ${compared} cases`)
})

test('a glob with many stars takes bounded time', () => {
  const pattern = new Pattern({ path: `${'*-'.repeat(100)}*x` })
  // Backtracking would take years, and only this kind of timeout can interrupt it.
  const matches = (path) => runInNewContext('pattern.matches({ path })', { pattern, path }, { timeout: 60_000 })
  assert.equal(matches('-'.repeat(1024)), false)
  assert.equal(matches(`${'-'.repeat(1023)}x`), true)
})
