'use strict'
// Uses the agent's web page in Chromium. `.ci/page` runs this. With SCREENSHOTS set to a directory,
// it leaves pictures of the page there.

const assert = require('node:assert/strict')
const { writeFileSync } = require('node:fs')
const { join } = require('node:path')
const { describe, test } = require('node:test')
const { directory, startAgent, useBrowser } = require('./support')

const HOSTILE = '<img src=x onerror=alert(1)>'
/** @param {string} end */
const flag = (end) => JSON.stringify({ customers: 'acme,globex,initech,'.repeat(11), mode: end })

describe('the web page', () => {
  const { newTab, open } = useBrowser()

  test('shows whole values, and follows a change at their end', async (t) => {
    const agent = await startAgent(t, { name: 'a', set: `own=${flag('own')}` })
    agent.run(['shared', 'set', 'flag', flag('old')])
    const { shows, click } = await open(t, agent)
    await click('#shared-keys button')
    await shows('#shared-keys', /"old"\}/)
    agent.run(['shared', 'set', 'flag', flag('new')])
    await shows('#shared-keys', /"new"\}/)
    await click('#members button')
    await click('#member-keys button')
    await shows('#member-keys', /"own"\}/)
  })

  test("shows a key's history and its changes as events, all as text", async (t) => {
    const agent = await startAgent(t, { name: 'a' })
    agent.run(['shared', 'set', HOSTILE, flag(HOSTILE)])
    const { page, shows, click } = await open(t, agent)
    await page.select('#kind', 'all')
    await shows('#events', /a set the shared key <img/)
    await agent.request({ do: 'shared_delete', key: HOSTILE, note: `why ${HOSTILE}` })
    await shows('#events', /a deleted the shared key <img.*\nwhy <img/)
    agent.run(['shared', 'set', 'lease', '1', '--ttl', '2s'])
    await shows('#events', /Expired: the shared key lease/)
    await click('#events a[data-history^="<img"]')
    await shows('#history', /since .*replaced before it arrived.*deleted by a.*why <img.*set by a/s)
    await click('#history-changes button')
    await shows('#history-changes', /"mode":"<img/)
    assert.equal(await page.$('img'), null)
  })

  test('marks a lost write in the history', async (t) => {
    const first = await startAgent(t, { name: 'a' })
    const second = await startAgent(t, { name: 'b' })
    first.run(['shared', 'set', 'flag', '1'])
    second.run(['shared', 'set', 'flag', '2'])
    first.run(['join', second.peer])
    const { shows } = await open(t, first, '?history=flag')
    await shows('#history-changes', /set by b.*set by a.*Lost/s)
  })

  test('keeps a flag among the events beside an import and keys with a TTL', async (t) => {
    const source = await startAgent(t)
    const keys = Array.from({ length: 250 }, (_, n) => `k/${n}`)
    for (const key of keys) await source.request({ do: 'shared_set', key, value: 1 })
    const agent = await startAgent(t, { name: 'a' })
    agent.run(['shared', 'set', 'flag', 'true'])
    agent.run(['shared', 'import', '-'], source.run(['shared', 'export']))
    for (const key of keys) await agent.request({ do: 'shared_set', key: `t${key}`, value: 1, ttl_ms: 60_000 })
    const { page, shows } = await open(t, agent)
    await page.select('#kind', 'all')
    await shows('#events', /tk\/.*more changes to shared keys.*set the shared key flag = true/s)
  })

  test('lists a change that follows a burst of others', async (t) => {
    const agent = await startAgent(t)
    for (let n = 0; n < 25; n++) await agent.request({ do: 'shared_set', key: `k/${n}`, value: 'old' })
    await agent.request({ do: 'shared_set', key: 'k/3', value: 'new' })
    const { shows } = await open(t, agent, '?kind=shared')
    await shows('#events li', /k\/3 = "new"/)
  })

  test('shows a failure after the agent has restarted unnoticed, and the period of the counts', async (t) => {
    const agent = await startAgent(t)
    const { page, shows } = await open(t, agent)
    await shows('#hour', /In the last \d+ (s|min) .* 0 failed/)
    await page.setOfflineMode(true)
    await agent.kill()
    const restarted = await startAgent(t, { bind: agent.peer, http: agent.http })
    const other = await startAgent(t, { name: 'b', seed: restarted.peer })
    const witness = await open(t, restarted)
    await witness.shows('#events', /b is alive/)
    await other.kill()
    await page.bringToFront()
    await page.setOfflineMode(false)
    await shows('#hour', / 1 failed/)
    await shows('#events', /b has failed/)
  })

  test('keeps a warning with the age of its data in view', async (t) => {
    const agent = await startAgent(t)
    for (let n = 0; n < 20; n++) await agent.request({ do: 'shared_set', key: `k/${n}`, value: n })
    const { page, shows, click } = await open(t, agent)
    await page.setViewport({ width: 375, height: 400 })
    /** @param {string} selector */
    const isOnTop = (selector) =>
      page.$eval(selector, (warning) => {
        const { x, y } = warning.getBoundingClientRect()
        return warning.ownerDocument.elementFromPoint(x + 10, y + 10) === warning
      })
    const color = () => page.evaluate(`getComputedStyle(document.querySelector('#members .state')).color`)
    const healthy = await color()
    await page.evaluate('scrollTo(0, 10000)')
    agent.child.kill('SIGSTOP')
    // It says that it is waiting only until the request times out.
    await shows('body > .problem', /This data is \d+ s old. Waiting/)
    assert.ok(await isOnTop('body > .problem'))
    assert.notEqual(await color(), healthy)
    agent.child.kill('SIGCONT')
    await page.waitForSelector('body > .problem', { hidden: true })
    await click('#members button')
    await agent.kill()
    await shows('#member .problem', /This data is \d+ s old. No response/)
    assert.ok(await isOnTop('#member .problem'))
  })

  test('keeps the close button of a scrolled dialog clear of that warning', async (t) => {
    const agent = await startAgent(t, { set: Array.from({ length: 30 }, (_, n) => `k${n}=${n}`) })
    const { page, shows, click, picture } = await open(t, agent)
    await page.setViewport({ width: 375, height: 700 })
    await click('#members button')
    await shows('#member-keys', /k29/)
    await agent.kill()
    await shows('#member .problem', /No response/)
    await page.$eval('#member', (dialog) => dialog.scrollTo(0, 10000))
    await picture('phone-old-dialog')
    const isOnTop = await page.$eval('#member form button', (button) => {
      const { x, y, width, height } = button.getBoundingClientRect()
      return button.ownerDocument.elementFromPoint(x + width / 2, y + height / 2) === button
    })
    assert.ok(isOnTop)
  })

  test('tells a crash from a join, and warns of duplicates and suspects', async (t) => {
    // The members stay suspected, because an isolated node waits this many intervals.
    const patient = { 'detector-isolation': '1000' }
    const agent = await startAgent(t, { name: 'a', ...patient })
    const options = { name: 'b', seed: agent.peer, ...patient }
    const crashing = await startAgent(t, options)
    const { page, shows, enter } = await open(t, agent)
    await shows('#events', /b is alive/)
    await crashing.kill()
    const other = await startAgent(t, { ...options, bind: crashing.peer })
    await shows('#events', /b restarted without leaving/)
    const duplicate = await startAgent(t, options)
    /** @param {string} selector */
    const color = (selector) => page.evaluate(`getComputedStyle(document.querySelector('${selector}')).color`)
    await shows('#members .duplicate .state', /duplicate/)
    const healthy = await color('#members .alive .state')
    assert.notEqual(await color('#members .duplicate .state'), healthy)
    assert.notEqual(await color('#health'), healthy)
    await enter('#filter', 'duplicate')
    await shows('#members', /^(?!.*\nalive\n).*duplicate/s)
    await enter('#filter', 'suspected')
    for (const { child } of [other, duplicate]) child.kill('SIGSTOP')
    await shows('#members .suspected .state', /suspected/)
    assert.notEqual(await color('#members .suspected .state'), healthy)
  })

  test('still tells a crash from a join after a flood of keys', async (t) => {
    const agent = await startAgent(t, { name: 'a' })
    const options = { name: 'b', seed: agent.peer }
    const crashing = await startAgent(t, options)
    const { shows } = await open(t, agent)
    await shows('#events', /b is alive/)
    await startAgent(t, { name: 'big', seed: agent.peer, set: Array.from({ length: 3000 }, (_, n) => `k${n}=1`) })
    await shows('#members', /big.* 30\d\d keys/s)
    await crashing.kill()
    await startAgent(t, { ...options, bind: crashing.peer })
    await shows('#events', /^(?!.*Missed).*b (restarted without leaving|has failed)/s)
    await shows('#hour', /[23] joined/)
  })

  test('follows a member to another port while its dialog is open', async (t) => {
    const agent = await startAgent(t, { name: 'a' })
    const options = { name: 'b', seed: agent.peer }
    const first = await startAgent(t, { ...options, set: 'run=first' })
    const { shows, click } = await open(t, agent, '?filter=run')
    await click('#members button')
    await shows('#member', /first/)
    await first.stop()
    await startAgent(t, { ...options, set: 'run=second' })
    await shows('#member', /alive for.*second/s)
  })

  test('shows the characters that would reverse text as escapes', async (t) => {
    const agent = await startAgent(t)
    await agent.request({ do: 'shared_set', key: 'a\u202eb', value: 'c\u202ed', note: 'e\u202ef' })
    const { shows } = await open(t, agent, '?kind=all')
    await shows('#shared-keys', /a\\u202eb.*c\\u202ed.*e\\u202ef/s)
    assert.doesNotMatch(await shows('body', /set the shared key/), /\u202e/)
  })

  test('shows a text as its lines, across the table', async (t) => {
    const agent = await startAgent(t)
    const text = Array.from({ length: 200 }, (_, n) => `line ${n}\tof "C:\\new" ${HOSTILE}`).join('\n')
    await agent.request({ do: 'shared_set', key: 'text', value: text })
    const { page, shows, click, picture } = await open(t, agent)
    await page.setViewport({ width: 1280, height: 900 })
    await click('#shared-keys button')
    assert.equal(await shows('#shared-keys .value', /line 199/), text)
    await picture('lines')
    const [value, table] = await Promise.all(['.value', 'tr'].map((it) => page.$eval(`#shared-keys ${it}`, (box) => box.clientWidth)))
    assert.ok(value > 0.9 * table, `${value} of ${table} px`)
  })

  test('closes a dialog with Back, and opens it again with Forward', async (t) => {
    const agent = await startAgent(t, { name: 'a' })
    agent.run(['shared', 'set', 'flag', '1'])
    const { page, shows, click } = await open(t, agent, '?keys=role')
    const isClosed = () => page.waitForFunction(`!document.querySelector('dialog[open]') && location.href.endsWith('/?keys=role')`)
    for (const [link, content] of [['#members button', /alive for/], ['#shared-keys a', /set by a/]]) {
      await click(link)
      await shows('dialog[open]', content)
      await page.goBack()
      await isClosed()
      await page.goForward()
      await shows('dialog[open]', content)
      await click('dialog[open] form button')
      await isClosed()
    }
    // The closed dialogs have left nothing to go back through.
    await page.goBack()
    assert.equal(page.url(), 'about:blank')
  })

  test('keeps every choice across a reload, also with the token in its address', async (t) => {
    const file = join(directory(t), 'token')
    writeFileSync(file, 'a-token-of-some-length', { mode: 0o600 })
    const agent = await startAgent(t, { name: 'a', 'http-token-file': file })
    const { page, shows, click, enter } = await open(t, { http: `user:a-token-of-some-length@${agent.http}` }, '?kind=unknown')
    const errors = []
    page.on('pageerror', (error) => errors.push(error.message))
    const choices = () => page.$$eval('#kind, #filter', (controls) => controls.map((it) => it.value))
    assert.deepEqual(await choices(), ['', 'members'])
    await page.select('#kind', 'shared')
    await enter('#filter', 'alive')
    await click('#members button')
    await page.reload()
    await shows('dialog[open]', /alive for/)
    assert.deepEqual(await choices(), ['alive', 'shared'])
    assert.deepEqual(errors, [])
  })

  test('fits long names on a phone, without cutting off their ends', async (t) => {
    const cluster = 'production_europe_west_4_checkout_and_carts'
    const name = 'checkout-service-canary-deployment-7d9f8b6c5d-x2k4q'
    const agent = await startAgent(t, { cluster, name, set: `service/${name}/http=1` })
    const { page, shows, picture } = await open(t, agent, '?offers=service/')
    await page.setViewport({ width: 375, height: 700 })
    await shows('#members .offers', /http=1/)
    await picture('phone-long-names', true)
    assert.equal(await page.evaluate('document.documentElement.scrollWidth'), 375)
    const cut = await page.$$eval('#members span', (spans) => spans.filter((it) => it.scrollWidth > it.clientWidth).length)
    assert.equal(cut, 0)
  })

  test('keeps selected text while the page around it changes', async (t) => {
    const agent = await startAgent(t)
    agent.run(['shared', 'set', 'b', 'selected', '--ttl', '50s'])
    const { page, shows } = await open(t, agent)
    const before = await shows('#shared-keys .expires', /in \d+ s/)
    await page.evaluate(`getSelection().selectAllChildren(document.querySelector('#shared-keys .value'))`)
    agent.run(['shared', 'set', 'a', 'above'])
    await shows('#shared-keys', /above/)
    await shows('#shared-keys [data-id=b] .expires', new RegExp(`^(?!${before})`))
    assert.equal(await page.evaluate('String(getSelection())'), '"selected"')
  })

  test('names the cause of a 401, and opens with a stray % in its address', async (t) => {
    const file = join(directory(t), 'token')
    writeFileSync(file, 'the-first-long-token', { mode: 0o600 })
    const agent = await startAgent(t, { 'http-token-file': file })
    const { page, shows } = await newTab(t)
    await page.authenticate({ username: 'any', password: 'the-first-long-token' })
    await page.goto(`http://${agent.http}/#100%`)
    await shows('#member', /100%.*no such member/s)
    await shows('#self', /sees it/)
    writeFileSync(file, 'the-second-long-token')
    await shows('#member .problem', /status 401: send the token/)
  })

  test('has readable values on a phone', async (t) => {
    const agent = await startAgent(t, { name: 'web-1', set: 'role=web' })
    await startAgent(t, { name: 'db-1', seed: agent.peer, set: 'role=db' })
    for (const mode of ['off', 'on']) {
      await agent.request({ do: 'shared_set', key: 'flags/checkout', value: JSON.parse(flag(mode)), note: `ada: turn it ${mode}` })
    }
    agent.run(['shared', 'set', 'maintenance', 'true', '--ttl', '1h'])
    const { page, shows, click, picture } = await open(t, agent, '?keys=role')
    await page.select('#kind', 'all')
    await click('#shared-keys button')
    await shows('#shared-keys', /"on"\}/)
    await page.setViewport({ width: 1280, height: 900 })
    await picture('desktop')
    await page.setViewport({ width: 375, height: 700 })
    await picture('phone', true)
    await click('#shared-keys a')
    await shows('#history', /turn it off/)
    await picture('phone-history')
    for (const table of ['#shared-keys', '#history-changes']) {
      assert.ok((await page.$eval(`${table} .value`, (value) => value.clientWidth)) > 280, table)
    }
    assert.equal(await page.evaluate('document.documentElement.scrollWidth'), 375)
  })
})
