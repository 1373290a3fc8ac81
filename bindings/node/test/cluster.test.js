'use strict'
// The recipe examples/node/cluster.js under load.

const assert = require('node:assert/strict')
const { spawn } = require('node:child_process')
const { once } = require('node:events')
const { symlinkSync } = require('node:fs')
const { get } = require('node:http')
const { join } = require('node:path')
const { createInterface } = require('node:readline')
const { json } = require('node:stream/consumers')
const { test } = require('node:test')
const { TIMEOUT_MS, collect, defer, folder, start, startAgent, until } = require('./support')

async function request(port) {
  const [response] = await once(get({ host: '127.0.0.1', port, agent: false }), 'response')
  assert.equal(response.statusCode, 200)
  return (await json(response)).hello
}

test('four workers are replaced three times, as one member and without a failed request', async (t) => {
  const other = await start(t)
  const events = collect(other.subscribe())
  const { control } = await startAgent(t, { args: [`--seed=${other.addr}`] })
  const modules = folder()
  symlinkSync(join(__dirname, '..'), join(modules, 'grapevine-cluster'))
  const server = spawn(process.execPath, [join(__dirname, '../../../examples/node/cluster.js'), '0'], {
    env: { ...process.env, GRAPEVINE_CONTROL: control, NODE_PATH: modules },
    stdio: ['ignore', 'pipe', 'inherit'],
  })
  const exited = once(server, 'exit')
  defer(t, () => server.kill('SIGKILL'))
  const lines = collect(createInterface({ input: server.stdout }))
  await until('the workers listen', () => lines.length === 1)
  const port = Number(lines[0].split(' ').pop())
  assert(await other.waitFor('role:web,cmd:hello', { timeout: TIMEOUT_MS }))

  const [counts, workers, failures] = [{ requests: 0, calls: 0 }, new Set(), []]
  let isLoaded = true
  defer(t, () => (isLoaded = false))
  const load = async (kind, send) => {
    while (isLoaded) {
      await send().then(
        ({ worker }) => workers.add(worker),
        (error) => failures.push(`${kind}: ${error.message}`),
      )
      counts[kind]++
    }
  }
  const loads = Array.from({ length: 8 }).flatMap(() => [
    load('requests', () => request(port)),
    load('calls', () => other.act('role:web,cmd:hello')),
  ])
  for (let round = 1; round <= 4; round++) {
    await until(`the workers of round ${round} answer`, () => lines.length === round && workers.size === 4 * round)
    if (round < 4) server.kill('SIGHUP')
  }
  isLoaded = false
  await Promise.all(loads)
  t.diagnostic(`${counts.requests} HTTP requests, ${counts.calls} calls, ${failures.length} failures`)
  assert.deepEqual(failures, [])
  assert.deepEqual(
    (await other.members()).map(({ state }) => state),
    ['alive', 'alive'],
  )
  assert.deepEqual(
    events.filter(({ event }) => /failed|left|withdrawn|missed/.test(event)),
    [],
  )

  const [crashed, ...signaled] = [...workers].slice(-4)
  process.kill(crashed, 'SIGKILL')
  for (const pid of signaled) process.kill(pid, 'SIGTERM')
  await until('only the crashed worker is replaced', async () => {
    const pids = (await other.actAll('role:web,cmd:hello')).map(({ result }) => result?.worker)
    return signaled.every((pid) => pids.includes(pid)) && pids.some((pid) => pid && !workers.has(pid))
  })
  server.kill('SIGTERM')
  assert.deepEqual(await exited, [0, null])
})
