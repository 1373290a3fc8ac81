'use strict'
// Uses the filters of the agent's web page in Chromium. `.ci/page` runs this.

const assert = require('node:assert/strict')
const { describe, test } = require('node:test')
const { startAgent, useBrowser } = require('./support')

const LONG = JSON.stringify({ customers: 'acme, globex, initech, '.repeat(11) })
const ENTRIES = ['team=Data Platform', 'tags=a,b', 'role=web', 'port=80', `long=${LONG}`]

describe("the web page's filters", () => {
  const { open } = useBrowser()

  /**
   * Opens the page of a cluster of two members, and returns a function that loads it with a query.
   * @param {import('node:test').TestContext} t
   */
  async function twoMembers(t) {
    const serve = { listen: '127.0.0.1:0', serve: 'role:mail,cmd:send=true' }
    const agent = await startAgent(t, { name: 'web-1', zone: 'eu-1', set: [...ENTRIES, 'service/http=80'], ...serve })
    await startAgent(t, { name: 'web-10', seed: agent.peer, set: ['team=Data', 'tags=a', 'role=db'] })
    const { page, shows } = await open(t, agent)
    await shows('#counts', /alive\s+2/)
    /** @param {Record<string, string>} query */
    const load = (query) => page.goto(`http://${agent.http}/?${new URLSearchParams(query)}`)
    /** @param {Record<string, string>} query */
    const findsFirst = async (query) => {
      await load(query)
      const shown = await shows('#shown', /./)
      assert.equal(shown, '1 of 2', JSON.stringify(query))
      await shows('#members .name', /^web-1$/)
    }
    return { agent, shows, load, findsFirst }
  }

  test('find the members that the CLI finds', async (t) => {
    const { agent, findsFirst } = await twoMembers(t)
    const withWords = [['role=web', 'port'], ['role="web"', 'port'], ['team=Data Platform', 'port']]
    for (const filter of [...ENTRIES.map((it) => [it]), ['port:=80'], ['port'], ENTRIES.slice(0, 3), ...withWords]) {
      const { members } = JSON.parse(agent.run(['members', '--json', ...filter]))
      assert.deepEqual(members.map(({ name }) => name), ['web-1'])
      await findsFirst({ filter: filter.join(' ') })
    }
  })

  test("take a member's properties, a shell's quotes, and any part of a pattern", async (t) => {
    const { findsFirst } = await twoMembers(t)
    for (const filter of ['zone=eu-1', 'name=web-1', 'state=alive port', "team='Data Platform'"]) await findsFirst({ filter })
    for (const offers of ['mail', 'role: mail', 'role:mail cmd:send', '{"cmd": "send"}']) await findsFirst({ offers })
  })

  test('say why they find no member', async (t) => {
    const { shows, load } = await twoMembers(t)
    for (const [query, hint] of [
      [{ filter: 'role=wbe' }, /values of `role` are `db`, `web`/],
      [{ filter: 'zone=eu' }, /values of `zone` are `eu-1`/],
      [{ filter: 'rol=web' }, /No member has the key `rol`/],
      [{ filter: 'role:web' }, /Write KEY=VALUE/],
      [{ filter: '--zone eu-1' }, /Write `zone=eu-1`/],
      [{ filter: 'role=db port' }, /none matches them all/],
      [{ filter: 'role=db', offers: 'mail' }, /none matches both/],
      [{ filter: 'role=db', state: 'failed' }, /State hides 1 member,/],
      [{ offers: 'http' }, /Did you mean `service\/http`/],
    ]) {
      await load(query)
      await shows('#members-hint', hint)
    }
    await load({ filter: 'role!=web' })
    await shows('#shown', /`role!=web` is not supported/)
  })

  test('ignore a paste that is too long, and keep the page updating', async (t) => {
    const agent = await startAgent(t)
    await agent.serve(['role:mail'])
    const { page, shows, enter } = await open(t, agent)
    await shows('#actions', /role:mail/)
    for (const id of ['action', 'filter', 'offers', 'keys', 'shared']) {
      await enter(`#${id}`, 'ü'.repeat(5000))
      await shows(`#${id} + .too-long`, /too long/)
    }
    agent.run(['shared', 'set', 'flag', 'true'])
    await shows('#shared-keys', /flag/)
    assert.equal(page.url(), `http://${agent.http}/`)
  })

  test('stay as they are when a link fills in another one', async (t) => {
    const agent = await startAgent(t, { set: 'role=web' })
    const { page, shows, click } = await open(t, agent, '?keys=role')
    await click('#members button')
    await click('#member-keys a')
    await shows('#members .offers', /role=web/)
    assert.equal(page.url(), `http://${agent.http}/?offers=role&keys=role`)
    assert.equal(await page.$('dialog[open]'), null)
  })

  test("lead to a deleted key's history beside longer keys, and ignore stray spaces", async (t) => {
    const agent = await startAgent(t, { name: 'a' })
    for (const key of ['flags/checkout', 'flags/checkout-v2']) agent.run(['shared', 'set', key, 'true'])
    agent.run(['shared', 'delete', 'flags/checkout'])
    const { shows, click, enter } = await open(t, agent)
    await enter('#shared', 'checkout')
    await shows('#shared-hint', /No shared key starts with `checkout`.* Did you mean flags\/checkout-v2\?/)
    await enter('#shared', 'flags/checkout ')
    await shows('#shared-hint', /`flags\/checkout` was deleted/)
    await shows('#shared-keys', /checkout-v2/)
    await click('#shared-hint a')
    await shows('#history-changes', /deleted by a.*set by a/s)
  })
})
