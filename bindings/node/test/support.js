'use strict'
// Test helpers. GRAPEVINE is the path to the binary.

const assert = require('node:assert/strict')
const { execFileSync, spawn } = require('node:child_process')
const { once } = require('node:events')
const { mkdtempSync, readFileSync, rmSync } = require('node:fs')
const { createServer } = require('node:net')
const { tmpdir } = require('node:os')
const { join, resolve } = require('node:path')
const { createInterface } = require('node:readline')
const { setTimeout: sleep } = require('node:timers/promises')
const grapevine = require('..')

assert(process.env.GRAPEVINE, 'set GRAPEVINE to the path of the program')
const PROGRAM = resolve(process.env.GRAPEVINE)
// A busy machine takes seconds to start a few processes.
const TIMEOUT_MS = 60_000
// Fast gossip, but no false failures on a busy machine.
const FAST = { interval: 100, 'detector.tolerance': 300, 'detector.isolation': 300 }
const FAST_OPTIONS = ['--interval=100ms', '--detector-tolerance=300', '--detector-isolation=300']

const root = mkdtempSync(join(tmpdir(), 'grapevine-test-'))
process.on('exit', () => rmSync(root, { recursive: true, force: true }))
for (const name of Object.keys(process.env)) {
  if (name.startsWith('GRAPEVINE_') || name === 'RUST_LOG') delete process.env[name]
}

const cleanups = new WeakMap()

/** Runs `cleanup` after the test, the latest one first. */
function defer(t, cleanup) {
  if (!cleanups.has(t)) {
    cleanups.set(t, [])
    t.after(async () => {
      for (const cleanup of cleanups.get(t).reverse()) await cleanup()
    })
  }
  cleanups.get(t).push(cleanup)
}

function folder() {
  return mkdtempSync(join(root, 't'))
}

async function start(t, settings) {
  const node = await grapevine.start({ ...FAST, ...settings })
  defer(t, () => node.close())
  return node
}

async function attach(t, options) {
  const node = await grapevine.attach({ timeout: TIMEOUT_MS, ...options })
  defer(t, () => node.close())
  return node
}

/** Starts an agent as a separate process. `stop` resolves when it has exited. */
async function startAgent(t, { control = join(folder(), 'control'), args = [] } = {}) {
  const options = ['--json', '--log=error', '--listen=127.0.0.1:0', `--control=${control}`, ...FAST_OPTIONS, ...args]
  const child = spawn(PROGRAM, ['agent', ...options], { stdio: ['ignore', 'pipe', 'inherit'] })
  const exited = once(child, 'exit')
  const stop = (signal = 'SIGKILL') => (child.kill(signal), exited)
  defer(t, () => stop('SIGTERM'))
  const { value } = await createInterface({ input: child.stdout })[Symbol.asyncIterator]().next()
  return { ...JSON.parse(value), control, stop, child }
}

/**
 * An agent that records `requests`, and the shared `writes` among them. `answer` chooses the reply
 * to a write, if any. It reads nothing while its `socket` is paused.
 */
async function fakeAgent(t, { features = ['shared_edits', 'routes'], answer = () => ({}) } = {}) {
  const agent = { control: join(folder(), 'control'), features, requests: [], writes: [] }
  const server = createServer((socket) => {
    agent.socket = socket
    agent.restart = () => once(socket.end(), 'close')
    createInterface({ input: socket.on('error', () => {}) }).on('line', (line) => {
      const { id, ...request } = JSON.parse(line)
      const isWrite = ['shared_set', 'shared_delete'].includes(request.do)
      agent.requests.push(request)
      if (isWrite) agent.writes.push(request)
      const health = { peer: 'fake', health: 'alone', features: agent.features, call_timeout_ms: 50_000 }
      const reply = isWrite ? answer(request) : { ...health, stamp: 1, failed: [], dropped: [] }
      if (reply && socket.writable) socket.write(`${JSON.stringify({ id, ...reply })}\n`)
    })
  })
  await once(server.listen(agent.control), 'listening')
  defer(t, () => server.close())
  return agent
}

/** Freezes an agent. Resolves to a function that thaws it. */
async function freeze(t, { child }) {
  const thaw = () => child.kill('SIGCONT')
  child.kill('SIGSTOP')
  defer(t, thaw)
  const state = () =>
    process.platform === 'linux'
      ? readFileSync(`/proc/${child.pid}/stat`, 'utf8').split(')')[1]
      : execFileSync('ps', ['-o', 'stat=', '-p', child.pid])
  await until('it has stopped', () => state().includes('T'))
  return thaw
}

async function until(what, condition) {
  const deadline = Date.now() + TIMEOUT_MS
  while (!(await condition())) {
    assert(Date.now() < deadline, `not within ${TIMEOUT_MS} ms: ${what}`)
    await sleep(10)
  }
}

/** Reads a stream into the returned array, in the background. */
function collect(stream) {
  const items = []
  const read = async () => {
    for await (const item of stream) items.push(item)
  }
  read()
  return items
}

/** A promise with a method that resolves it. */
function gate(t) {
  const { promise: opened, resolve: open } = Promise.withResolvers()
  defer(t, open)
  return Object.assign(opened, { open })
}

module.exports = { PROGRAM, TIMEOUT_MS, attach, collect, defer, fakeAgent, folder, freeze, gate, start, startAgent, until }
