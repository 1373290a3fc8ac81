'use strict'
// Runs the rows of the service crate's routing table that apply to Seneca against the plugin's own
// router. The plugin chooses the pattern, and leaves the choice of a provider to the agent.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const table = require('../../crates/service/src/routing/tests.json')
const { refused } = require('../../bindings/node/errors')
const { parsePattern } = require('../../bindings/node/pattern')
const { Pattern, precedence } = require('../../bindings/node/seneca-patterns')
const { Routes } = require('../../bindings/node/seneca-routes')
const { Search } = require('../../bindings/node/seneca-search')

const parse = (text) => new Pattern(parsePattern(text).fields)
const is = (action, trait) => action.is?.includes(trait) ?? false

/**
 * Seneca's calls have no data or `to`, and its own actions have no workers and are never drained.
 * The agent alone deals with ejections, and with waiting after a refusal.
 */
function applies({ actions, call = {}, data, drains = [], lost, expect }) {
  const isPlain = (it) => !it.pins && !is(it, 'vacant') && !is(it, 'refusing') && !drains.includes('here')
  const hasOptions = Object.keys(call).some((option) => option !== 'made_by')
  const isUpToAgent = actions.some((it) => is(it, 'ejected') || (is(it, 'refusing') && expect.startsWith('wait')))
  return !data && !lost && !hasOptions && !isUpToAgent && actions.every((it) => it.at !== 'here' || isPlain(it))
}

/** Stands in for the agent. Returns the decision without its providers, or an error. */
function askAgent({ actions, drains = [] }, { remote, hasFallback, standsFor }) {
  const isOffer = (it) => it.at !== 'here' && parse(it.pattern).name === remote.name
  const offers = actions.filter((it) => isOffer(it) && (!standsFor || is(it, 'fallback')))
  const serving = offers.filter((it) => !is(it, 'vacant'))
  const willing = serving.filter((it) => !is(it, 'refusing'))
  if (willing.some((it) => !hasFallback || !drains.includes(it.at)))
    return `${standsFor ? 'fall back to' : 'run'} ${remote.name}`
  if (serving.length > 0) return refused(hasFallback ? 'act_not_found' : 'busy', 'no provider is left')
  if (offers.length > 0 && !hasFallback) return `wait for ${remote.name}`
  const error = refused('act_not_found', `${remote.name} is absent`)
  return Object.assign(error, { details: { absent: remote.name } })
}

async function outcome(row) {
  const { actions, records = [], own_records = [], unrecorded = [], message } = row
  const patternsOf = (some) => some.map(({ pattern }) => parse(pattern))
  const own = actions.filter(({ at }) => at === 'here')
  const others = actions.filter(({ at }) => at !== 'here')
  const routes = new Routes([])
  for (const pattern of patternsOf(own)) routes.addLocal(pattern, { pattern: pattern.name })
  for (const { name } of patternsOf(own.filter((it) => is(it, 'fallback')))) routes.localFallbacks.add(name)
  const lists = {
    offered: patternsOf(others),
    unexposed: [],
    absent: [...records, ...own_records, ...unrecorded].map(parse),
    fallbacks: patternsOf(others.filter((it) => is(it, 'fallback'))),
    retired: [],
  }
  routes.setOffered(lists, { isComplete: true })
  const msg = parsePattern(message).fields
  const [best] = patternsOf(own).filter((it) => it.matches(msg)).sort(precedence)
  const local = best && { pattern: best.name }
  const find = (among) => {
    const remote = routes.remoteFor(msg, local, among)
    return remote ? { remote } : { local }
  }
  const directory = { isObserved: () => false, parse, refresh: async () => {} }
  const search = new Search(routes, directory, msg, find, row.call?.made_by)
  for (;;) {
    const target = search.next()
    if (target.local) return `${target.standsFor ? 'fall back to' : 'run'} ${local.pattern}`
    if (!target.remote) return 'no match'
    const decision = askAgent(row, target)
    if (typeof decision === 'string') return decision
    try {
      await search.recover(target.remote, target, decision)
    } catch (error) {
      return error.message
    }
  }
}

test('the plugin chooses the patterns of the routing table', async () => {
  const rows = table.filter(applies)
  assert.ok(rows.length > table.length / 3)
  for (const row of rows) assert.equal(await outcome(row), row.expect.replace(/ at .*/, ''), row.rule)
})
