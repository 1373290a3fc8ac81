'use strict'
// Checks that the top of the agent's web page isn't green during trouble. `.ci/page` runs this.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { copyFileSync } = require('node:fs')
const { join } = require('node:path')
const { describe, test } = require('node:test')
const { directory, row, startAgent, startProvider, useBrowser } = require('./support')

const RECORDED = join(__dirname, '../../crates/cli/tests/program/recorded/896a5bd9/data')
const CANARY = 'cmd:pay,tenant:acme'

describe("the web page's summary", () => {
  const { open } = useBrowser()

  /**
   * Starts a caller, and a general action with a canary whose pattern is recorded.
   * @param {import('node:test').TestContext} t
   */
  async function withCanary(t) {
    const agent = await startAgent(t, { name: 'api' })
    const general = await startProvider(t, 'general', agent)
    await general.serve(['cmd:pay'])
    const canary = await startProvider(t, 'canary', agent)
    await canary.serve([CANARY])
    const tab = await open(t, agent, '?shared=grapevine/.routes/')
    await tab.shows(row(CANARY), /served/)
    await tab.shows('#shared-keys', /routes/)
    return { agent, general, canary, ...tab }
  }

  test('counts the actions that fail, and lists the worst first', async (t) => {
    const agent = await startAgent(t, { name: 'api' })
    await agent.serve(['a:flaky'], { error: { message: 'no' }, errors: 1 })
    await agent.serve(['z:broken'], { error: { message: 'no' } })
    await agent.serve(['m:slow'], { delay: 600_000 })
    const { shows, onPhone } = await open(t, agent)
    await shows('#health.good', /alone: no other live members/)
    for (const message of ['a:flaky', 'z:broken']) await assert.rejects(agent.request({ do: 'act', message }))
    for (let n = 0; n < 15; n++) await agent.request({ do: 'act', message: 'a:flaky' })
    agent.request({ do: 'act', message: 'm:slow', timeout_ms: 600_000 }).catch(() => {})
    await shows('#counts', /failing actions\s+2/)
    await shows('#health.bad', /calls are failing/)
    await shows('#actions', /^z:broken\W+calls fail.*100% fail.*a:flaky.*6.3% fail.*m:slow.*in progress: 1 made, 1 being handled/s)
    await onPhone('failing')
  })

  test('counts the calls that match nothing, even without any action', async (t) => {
    const agent = await startAgent(t)
    const { shows, onPhone } = await open(t, agent)
    await assert.rejects(agent.request({ do: 'act', message: 'cmd:unknown' }), /act_not_found/)
    await shows('#counts', /call that matched no action\s+1/)
    await shows('#health.bad', /calls are failing/)
    await shows('#actions', /Calls that match no action.*100% fail/s)
    await onPhone('unmatched')
  })

  test('shows the failing calls for a retired pattern', async (t) => {
    const { agent, general, canary, shows } = await withCanary(t)
    for (const provider of [canary, general]) provider.run(['leave'])
    await shows(row(CANARY), /absent/)
    agent.run(['retire', CANARY])
    await shows(row(CANARY), /retired.*go to another action, or match none/s)
    await assert.rejects(agent.request({ do: 'act', message: CANARY }), /act_not_found/)
    await shows('#actions tr', /100% fail/)
    await shows('#health.bad', /calls are failing/)
  })

  test('raises no alarm for an absent pattern while a fallback takes its calls', async (t) => {
    const { agent, general, canary, shows, onPhone } = await withCanary(t)
    const fallback = await startProvider(t, 'fallback', agent)
    await fallback.serve(['cmd:pay'], { fallback: true })
    for (const provider of [general, canary]) provider.run(['leave'])
    await shows(row(CANARY), /goes to the fallback cmd:pay/)
    await agent.request({ do: 'act', message: CANARY })
    await shows('#counts', /^(?!.*(absent|failing))/s)
    await shows('#health.good', /joined/)
    await onPhone('fallback')
    fallback.run(['leave'])
    await shows('#counts', /absent action with no calls at this agent\s+1/)
  })

  /**
   * Starts a caller, a fallback, and a canary that refuses a call.
   * @param {import('node:test').TestContext} t
   */
  async function withRefusingCanary(t) {
    const agent = await startAgent(t, { name: 'api' })
    const fallback = await startProvider(t, 'fallback', agent)
    await fallback.serve(['cmd:pay'], { fallback: true })
    const canary = await startProvider(t, 'canary', agent)
    await canary.serve([CANARY], { error: { message: 'busy', not_run: true } })
    const tab = await open(t, agent)
    for (const pattern of ['cmd:pay', CANARY]) await tab.shows(row(pattern), /served/)
    await agent.request({ do: 'act', message: CANARY })
    await tab.shows('#health.warning', /calls are moving to a fallback/)
    return { agent, fallback, canary, ...tab }
  }

  test('warns while a canary refuses its calls, but not once it is drained or has stopped', async (t) => {
    const { agent, canary, shows, onPhone } = await withRefusingCanary(t)
    await shows('#actions tr', /acme.*calls move to a fallback.*\/s moved/s)
    await shows('#counts', /action whose calls move to a fallback\s+1/)
    await onPhone('moving')
    agent.run(['drain', 'canary'])
    await shows('#health.good', /joined$/)
    agent.run(['undrain', 'canary'])
    await shows('#health.warning', /moving/)
    canary.run(['leave'])
    await shows('#health.good', /joined$/)
    await agent.request({ do: 'act', message: CANARY })
    await shows('#counts', /^(?!.*(absent|failing|move))/s)
  })

  test('blames the fallback that has died, rather than the canary that had ended', async (t) => {
    const { agent, fallback, canary, shows } = await withRefusingCanary(t)
    await startAgent(t, { name: 'bystander', seed: agent.peer })
    canary.run(['leave'])
    await shows('#health.good', /joined$/)
    await agent.request({ do: 'act', message: CANARY })
    await fallback.kill()
    await shows('#counts', /failed\s+1/)
    await shows('#health.warning', /joined$/)
    await assert.rejects(agent.request({ do: 'act', message: CANARY }), /act_not_found/)
    await shows('#actions tr', /^cmd:pay\W+down.*last offered by fallback/s)
  })

  test('marks the provider that fails every call, and sorts the others by name', async (t) => {
    const agent = await startAgent(t, { name: 'api' })
    for (const name of ['c', 'a', 'broken', 'b']) {
      const error = name === 'broken' ? { message: 'no' } : undefined
      await (await startProvider(t, name, agent)).serve(['cmd:pay'], { error })
    }
    const { shows } = await open(t, agent)
    await shows(row('cmd:pay'), /a, b, broken, c/)
    for (let n = 0; n < 300; n++) await agent.request({ do: 'act', message: 'cmd:pay' }).catch(() => {})
    await shows(row('cmd:pay'), /broken \(ejected\), a, b, c/)
  })

  test('warns of stale keys after a restart without peers', async (t) => {
    const options = { name: 'a', 'data-dir': directory(t) }
    const agent = await startAgent(t, options)
    const peer = await startAgent(t, { seed: agent.peer })
    peer.run(['shared', 'set', 'flag', 'true'])
    await (await open(t, agent)).shows('#shared-keys', /flag/)
    await peer.kill()
    await agent.stop()
    const restarted = await startAgent(t, { ...options, bind: agent.peer })
    const { shows, onPhone } = await open(t, restarted)
    await shows('#doubts', /keys may be stale, because it is out of touch/)
    await shows('#health.warning', /alone/)
    await onPhone('stale')
    await startAgent(t, { seed: restarted.peer })
    await shows('#health.good', /joined/)
  })

  test('warns of withheld keys until they are decided', async (t) => {
    const data = directory(t)
    for (const file of ['shared-keys', 'shared-keys.withheld']) copyFileSync(join(RECORDED, file), join(data, file))
    const agent = await startAgent(t, { cluster: 'shop', 'data-dir': data })
    const { shows } = await open(t, agent)
    await shows('#doubts', /withholding \d+ saved key/)
    await shows('#health.warning', /alone/)
    agent.run(['shared', 'withheld', 'drop', '--all'])
    await shows('#health.good', /alone/)
  })

  // The firewall's rules must never reach the host's own network.
  const skip = !process.env.HAS_NAMESPACE && 'it needs the network namespace that .ci/page creates'
  test('shows failing calls and doubts its keys during a partition', { skip }, async (t) => {
    const far = '127.0.0.5'
    const agent = await startAgent(t, { name: 'api' })
    const provider = await startAgent(t, { name: 'mailer', seed: agent.peer, bind: `${far}:0`, listen: `${far}:0` })
    await provider.serve(['role:mail'])
    const { shows, onPhone } = await open(t, agent)
    await shows(row('role:mail'), /served/)
    await agent.request({ do: 'act', message: 'role:mail' })
    await shows('#health.good', /joined/)

    execFileSync('nft', [`add table ip split; add chain ip split in { type filter hook input priority 0; };
      add rule ip split in ip saddr ${far} drop; add rule ip split in ip daddr ${far} drop`])
    await assert.rejects(agent.request({ do: 'act', message: 'role:mail', timeout_ms: 500 }))
    await shows('#counts', /failing action\s+1/)
    await shows('#health.bad', /isolated.*calls are failing/)
    await shows('#doubts', /keys may be stale/)
    await onPhone('partition')

    execFileSync('nft', ['delete table ip split'])
    await shows('header', /^(?!.*stale).*joined/s)
  })
})
