'use strict'
// `start` doesn't read settings from the environment, so it must refuse the variables that matter.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { existsSync, readFileSync } = require('node:fs')
const { join } = require('node:path')
const { test } = require('node:test')
const { promisify } = require('node:util')
const { Gossiper } = require('..')
const { variables } = require('../../../tests/front_ends.json')
const { PROGRAM, defer, folder, start, startAgent, until } = require('./support')

/**
 * @param {import('node:test').TestContext} t
 * @param {string} name
 * @param {string} text
 */
function setVariable(t, name, text) {
  process.env[name] = text
  t.after(() => delete process.env[name])
}

/**
 * Replaces the placeholders in a row's settings.
 * @param {Record<string, unknown>} settings
 */
function withPaths(settings = {}) {
  const entries = Object.entries(settings).map(([name, value]) => {
    if (value !== 'KEYS' && value !== 'DIRECTORY') return [name, value]
    const path = join(folder(), name)
    if (value === 'KEYS') execFileSync(PROGRAM, ['keygen', '--output', path], { stdio: 'ignore' })
    return [name, path]
  })
  return Object.fromEntries(entries)
}

/**
 * @param {import('node:test').TestContext} t
 * @param {object} options
 */
function startGossiper(t, options) {
  const gossiper = new Gossiper({ port: 0, ...options })
  defer(t, () => promisify(gossiper.stop).call(gossiper))
  return promisify(gossiper.start).call(gossiper)
}

for (const row of variables) {
  test(JSON.stringify(row), async (t) => {
    const settings = withPaths(row.settings)
    setVariable(t, row.variable, row.text ?? 'x')
    const started = start(t, settings)
    if (!row.needs) return void (await started)
    const message = RegExp(`${row.variable} is set.*pass \`${row.needs}\`.*unset the variable`)
    await assert.rejects(started, { code: 'config', message })
  })
}

test('no other variable of the agent is taken for one of those', async (t) => {
  const help = execFileSync(PROGRAM, ['agent', '--help'], { encoding: 'utf8' })
  const names = new Set(help.match(/GRAPEVINE_\w+/g))
  for (const name of ['SEED', 'KEY_FILE', 'DATA_DIR', 'PIN', 'FALLBACK'])
    assert(names.delete(`GRAPEVINE_${name}`))
  for (const name of names) setVariable(t, name, 'x')
  await start(t, { listen: '127.0.0.1:0' })
})

test('a configuration file may make the node listen, so it needs a pin', async (t) => {
  setVariable(t, 'GRAPEVINE_PIN', 'role:api')
  await assert.rejects(start(t, { config: 'agent.toml' }), /GRAPEVINE_PIN is set/)
})

test('a Gossiper follows the same rules, and its presharedKey counts as a key', async (t) => {
  const settings = { listen: '127.0.0.1:0' }
  for (const [name, remedy] of Object.entries({
    DATA_DIR: { settings: { ...settings, dataDir: [] } },
    PINS: { settings: { ...settings, pin: 'role:api' } },
    KEY_FILE: { settings, presharedKey: 'correct horse battery staple' },
  })) {
    setVariable(t, `GRAPEVINE_${name}`, 'x')
    await assert.rejects(startGossiper(t, { settings }), /is set.*pass `settings\./)
    await startGossiper(t, remedy)
    delete process.env[`GRAPEVINE_${name}`]
  }
})

test("an agent's commands inherit its variables, except for its data directory", async (t) => {
  const notes = folder()
  /** @param {string} name */
  const noting = (name) => `env >${notes}/$$ && mv ${notes}/$$ ${notes}/${name}`
  setVariable(t, 'GRAPEVINE_DATA_DIR', join(folder(), 'data'))
  setVariable(t, 'GRAPEVINE_ZONE', 'west')
  const first = await start(t, { data_dir: [] })
  const args = [
    `--seed-command=${noting('seed')}; echo ${first.addr}`,
    `--on-event=${noting('event')}`,
    `--serve=cmd:note=${noting('call')}`,
  ]
  await startAgent(t, { args })
  await first.waitFor('cmd:note')
  await first.act('cmd:note')
  for (const name of ['seed', 'event', 'call']) {
    await until(`the ${name} command has run`, () => existsSync(join(notes, name)))
    const environment = readFileSync(join(notes, name), 'utf8')
    assert.match(environment, /^GRAPEVINE_ZONE=west$/m)
    assert.doesNotMatch(environment, /GRAPEVINE_DATA_DIR/)
  }
})

test('GRAPEVINE_SEED is refused unless the node has chosen its seeds', async (t) => {
  const first = await start(t)
  process.env.GRAPEVINE_SEED = first.addr
  t.after(() => delete process.env.GRAPEVINE_SEED)
  const refusal = { code: 'config', message: /GRAPEVINE_SEED is set/ }
  await assert.rejects(start(t), refusal)
  await assert.rejects(start(t, { seed: undefined }), refusal)

  assert.equal(await (await start(t, { seed: [] })).waitJoined(), 1)
  assert.equal(await (await start(t, { seed: process.env.GRAPEVINE_SEED })).waitJoined(), 2)
  await start(t, { seedCommand: 'echo 127.0.0.1:1' })
  process.env.GRAPEVINE_SEED = ''
  await start(t)
})

test('a Gossiper refuses GRAPEVINE_SEED unless it has seeds, even none', async (t) => {
  process.env.GRAPEVINE_SEED = '127.0.0.1:1'
  t.after(() => delete process.env.GRAPEVINE_SEED)
  const begin = (gossiper) => promisify(gossiper.start).call(gossiper)
  await assert.rejects(begin(new Gossiper({ port: 0 })), /GRAPEVINE_SEED is set.*`seeds: /)
  const alone = await begin(new Gossiper({ port: 0, seeds: [] }))
  await promisify(alone.stop).call(alone)
})
