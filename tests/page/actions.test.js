'use strict'
// Looks at actions and drains on the agent's web page in Chromium. `.ci/page` runs this.

const assert = require('node:assert/strict')
const { describe, test } = require('node:test')
const { row, startAgent, startProvider, useBrowser } = require('./support')

const HOSTILE = '<img src=x onerror=alert(1)>'
const DRY_RUN = 'cmd:purge,dry:true'

describe("the web page's actions", () => {
  const { open } = useBrowser()

  test('show an absent pattern like a failed member, until it is retired', async (t) => {
    const agent = await startAgent(t, { name: 'api' })
    await (await startProvider(t, 'general', agent)).serve(['cmd:purge'])
    const careful = await startProvider(t, 'careful', agent)
    await careful.serve([DRY_RUN])
    const { page, shows, click, enter } = await open(t, agent, '?shared=grapevine/.routes/')
    await shows(row(DRY_RUN), /served\s+careful/)
    await shows('#shared-keys', /routes/)
    await careful.kill()
    await shows(row(DRY_RUN), /absent\s+last offered by careful/)
    await shows('#counts', /absent action with no calls at this agent\s+1/)

    await assert.rejects(agent.request({ do: 'act', message: DRY_RUN }), /act_not_found/)
    await shows('#actions tr', /dry:true.*absent, calls fail.*100% fail/s)
    await shows('#counts', /failed\s+1.*failing action\s+1/s)
    /** @param {string} selector */
    const colors = (selector) =>
      page.$eval(selector, (box) => [box, box.querySelector('.state')].map((it) => it.ownerDocument.defaultView.getComputedStyle(it).borderTopColor))
    assert.deepEqual(await colors(row(DRY_RUN)), await colors('#members .failed'))
    await enter('#offers', 'dry')
    await shows('#members-hint', /`cmd:purge,dry:true` is absent/)

    agent.run(['retire', DRY_RUN])
    await shows(row(DRY_RUN), /retired/)
    await shows('#counts', /^(?!.*absent)/s)
    await enter('#offers', ' ')
    await click('#members .failed')
    await shows('#member-actions', /last offered:\s+cmd:purge,dry:true/)
  })

  test('show a pattern without a record as absent once a call has missed it', async (t) => {
    const agent = await startAgent(t)
    const mailer = await startProvider(t, 'mailer', agent)
    await mailer.serve(['role:mail'])
    const { shows } = await open(t, agent)
    await shows(row('role:mail'), /served/)
    await agent.request({ do: 'act', message: 'role:mail' })
    await mailer.kill()
    await shows(row('role:mail'), /gone/)
    await assert.rejects(agent.request({ do: 'act', message: 'role:mail' }), /act_not_found/)
    await shows(row('role:mail'), /absent, calls fail\s+last offered by mailer/)
  })

  test('put failing and slow patterns first, among thousands', async (t) => {
    const agent = await startAgent(t)
    for (const name of ['a', 'b', 'c', 'd']) {
      await (await startProvider(t, name, agent)).serve(Array.from({ length: 500 }, (_, n) => `${name}:${n}`))
    }
    await agent.serve(['x:fast'])
    await agent.serve(['y:slow'], { delay: 2500 })
    await agent.serve(['z:broken'], { error: { message: 'no' } })
    const { page, shows, enter } = await open(t, agent)
    await shows('#actions-count', /^the first 100 of 2003$/)
    for (const message of ['x:fast', 'y:slow']) await agent.request({ do: 'act', message })
    await assert.rejects(agent.request({ do: 'act', message: 'z:broken' }))
    await shows('#actions', /^z:broken.*100% fail.*y:slow.*\d{4} ms.*x:fast.*not advertised.*a:0/s)
    assert.equal((await page.$$('#actions tr')).length, 100)
    await agent.serve(['zz:hung'], { delay: 600_000, prompt: 1 })
    await agent.request({ do: 'act', message: 'zz:hung' })
    agent.request({ do: 'act', message: 'zz:hung', timeout_ms: 600_000 }).catch(() => {})
    await shows('#actions', /^z:broken.*zz:hung.*y:slow/s)

    await enter('#action', 'd: 499')
    await shows('#actions-count', /^1 of 2004$/)
    await page.select('#action-state', 'absent')
    await shows('#actions-hint', /None of the matching actions is absent/)
    await enter('#action', 'y:slwo')
    await shows('#actions-hint', /No action's pattern has `y:slwo`/)
  })

  test('count received calls apart, and show patterns as text', async (t) => {
    const caller = await startAgent(t)
    const provider = await startProvider(t, 'worker', caller)
    const pattern = JSON.stringify({ cmd: HOSTILE })
    await provider.serve([pattern])
    await provider.serve(['{}'], { fallback: true })
    await (await open(t, caller)).shows('#actions', /\{\}.*worker \(fallback\).*<img/s)
    await caller.request({ do: 'act', message: pattern })
    const { page, shows } = await open(t, provider)
    await shows('#actions tr', /^(?!.*made).*<img.*[\d.]+\/s received/s)
    assert.equal(await page.$('img'), null)
  })

  test('mark a drained host, as do its card and its details', async (t) => {
    const agent = await startAgent(t, { name: 'api' })
    for (const name of ['pdf-1', 'pdf-2']) await (await startProvider(t, name, agent)).serve(['cmd:render'])
    const { page, shows, click } = await open(t, agent, '?state=drained&filter=drained')
    await shows(row('cmd:render'), /pdf-\d, pdf-\d/)
    agent.run(['drain', 'pdf-2', '--note', HOSTILE, '--ttl', '150m'])
    await shows(row('cmd:render'), /^(?!.*pdf-1 \().*pdf-2 \(drained\)/s)
    await shows('#counts', /alive\s+3.*drained\s+1/s)
    await shows('#shown', /^1 of 3$/)
    await shows('#members', /pdf-2.*drained for another 2 h \d+ min\n.*<img/s)
    await click('#actions .provider:has(.warning) a')
    await shows('#member-drain', /drained for another 2 h \d+ min\n.*<img/)
    assert.equal(await page.$('img'), null)
    agent.run(['undrain', 'pdf-2'])
    await page.waitForFunction(`!document.querySelector('#member-drain .warning, #actions .warning, #counts [data-id=drained]')`)
  })

  test('list a drain whose member is gone, and drains among the events', async (t) => {
    const agent = await startAgent(t, { name: 'api' })
    const host = await startProvider(t, 'pdf-1', agent)
    const { shows, enter, onPhone } = await open(t, agent)
    await shows('#members', /pdf-1/)
    agent.run(['drain', 'pdf-1', '--note', 'new disk'])
    await shows('#events', /pdf-1 was drained by api\n.*new disk/)
    host.run(['leave'])
    await shows('#members .left', /pdf-1/)
    // Unlike the command, this request leaves the drain in place.
    await agent.request({ do: 'forget', peer: 'pdf-1' })
    await shows('#members .gone', /pdf-1.*drained.*new disk/s)
    await shows('#counts', /drained\s+1/)
    await onPhone('drain')
    await enter('#filter', 'drained')
    await shows('#shown', /^1 of 2$/)
    agent.run(['undrain', 'pdf-1'])
    await shows('#events', /pdf-1 is no longer drained \(ended by api\)/)
    await shows('#counts', /^(?!.*drained)/s)
  })

  test('list the remaining providers in place', async (t) => {
    const agent = await startAgent(t)
    await Promise.all(Array.from({ length: 8 }, async (_, n) => (await startProvider(t, `p${n}`, agent)).serve(['role:svc1'])))
    const { page, shows, click } = await open(t, agent, '?action=role:svc')
    await shows(row('role:svc1'), /and 2 more/)
    await click('#actions button')
    await shows(row('role:svc1'), /(p\d, ){8}show fewer/)
    assert.equal(await page.$eval('#action', (field) => field.value), 'role:svc')
  })

  test('keep the focus in a row that moves up', async (t) => {
    const agent = await startAgent(t)
    await agent.serve(['a:idle', 'z:broken'], { error: { message: 'no' } })
    const { page, shows } = await open(t, agent)
    await shows('#actions', /^a:idle.*z:broken/s)
    await page.focus(`${row('z:broken')} a`)
    await assert.rejects(agent.request({ do: 'act', message: 'z:broken' }))
    await shows('#actions', /^z:broken.*a:idle/s)
    assert.ok(await page.$(`${row('z:broken')} a:focus`))
  })

  test('fit on a phone', async (t) => {
    const agent = await startAgent(t, { name: 'api' })
    const pattern = 'cmd:render_quarterly_statement_for_enterprise_customers,tenant:acme'
    await (await startProvider(t, 'checkout_service_canary_deployment_7d9f8b6c5d_x2k4q', agent)).serve([pattern])
    const { page, shows, onPhone } = await open(t, agent)
    await shows(row(pattern), /served/)
    await agent.request({ do: 'act', message: pattern })
    await shows(row(pattern), /made.* ms/s)
    await onPhone('long-action')
    assert.ok(await page.$eval('#actions-table', (table) => table.scrollWidth === table.clientWidth))
  })
})
