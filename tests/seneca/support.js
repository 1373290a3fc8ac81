'use strict'
// Helpers for the tests of the Seneca plugin. They use Seneca 3.38, unless SENECA is seneca-3.27 or seneca-4.

const assert = require('node:assert/strict')
const { execFile, spawn } = require('node:child_process')
const { createSocket } = require('node:dgram')
const { once } = require('node:events')
const { mkdtempSync, rmSync } = require('node:fs')
const Module = require('node:module')
const { createServer } = require('node:net')
const { tmpdir } = require('node:os')
const { join } = require('node:path')
const { createInterface } = require('node:readline')
const { after, afterEach } = require('node:test')
const { setTimeout: sleep } = require('node:timers/promises')
const { promisify } = require('node:util')
const Gossip = require('../../bindings/node')

const SENECA = process.env.SENECA || 'seneca-3'
if (SENECA === 'seneca-3.27') require('./old-seneca')
const Seneca = require(SENECA)
// Plugins require `seneca`, which is installed under the name of each version.
const load = Module.prototype.require
Module.prototype.require = function (name) {
  return load.call(this, name === 'seneca' ? SENECA : name)
}

// A busy machine takes seconds to start a few processes.
const TIMEOUT_MS = 60_000
const FAST = ['--interval', '200ms']

const instances = new Set()
const processes = new Set()
const folder = mkdtempSync(join(tmpdir(), 'grapevine-seneca-'))
// Use only control sockets of the agents that these tests start.
process.env.XDG_RUNTIME_DIR = folder
delete process.env.GRAPEVINE_CONTROL

afterEach(async () => {
  // Close the instances first, while the processes can confirm that they leave.
  await Promise.all([...instances].map(close))
  for (const child of processes) child.kill('SIGKILL')
  processes.clear()
})
after(() => rmSync(folder, { recursive: true }))

/** Creates a Seneca instance. `actions` is {pattern: (message, instance, meta) => result}. */
function seneca(actions = {}) {
  const instance = Seneca({ log: 'silent', timeout: TIMEOUT_MS })
  instances.add(instance)
  add(instance, actions)
  return instance
}

function add(instance, actions) {
  for (const [pattern, action] of Object.entries(actions)) {
    instance.add(pattern, async function (message, respond, meta) {
      let result
      try {
        result = await action(message, this, meta)
      } catch (error) {
        return respond(error)
      }
      respond(null, result)
    })
  }
}

async function close(instance) {
  instances.delete(instance)
  await new Promise((resolve) => instance.close(resolve))
}

/** Starts a member. It offers these actions if the options have a pin. */
async function member(options, actions) {
  const instance = seneca(actions)
  const joined = await Gossip(instance).start({ args: FAST, ...options })
  return { instance, joined, addr: joined.addr, act: (...message) => act(instance, ...message) }
}

function act(instance, ...message) {
  return new Promise((resolve, reject) => {
    instance.act(...message, (error, result) => (error ? reject(error) : resolve(result)))
  })
}

/** Starts two members: a server with these actions and this pin, and a client. */
async function pair(pin, actions, options) {
  const server = await member({ pin, ...options }, actions)
  const client = await member({ seeds: [server.addr] })
  return { server, client }
}

function ready(instance) {
  return new Promise((resolve) => instance.ready(() => resolve(instance)))
}

/** Resolves to a function that says what a gateway does with a message. */
async function gateway(instance, allow, options) {
  // Seneca 3's TCP transport replaces the helpers that the gateway needs.
  const modern = Seneca({ log: 'silent', legacy: false })
  const { internalize_msg, externalize_reply } = (await ready(modern)).export('transport/utils')
  Object.assign((await ready(instance)).export('transport/utils'), { internalize_msg, externalize_reply })
  await close(modern)
  await ready(instance.use(require('seneca-promisify')).use(require('@seneca/gateway'), { allow, ...options }))
  return async (msg) => {
    const { out } = await instance.export('gateway/handler')(msg)
    return out?.by ?? out?.code
  }
}

async function until(what, condition) {
  const deadline = Date.now() + TIMEOUT_MS
  while (!(await condition())) {
    assert(Date.now() < deadline, `not within ${TIMEOUT_MS} ms: ${what}`)
    await sleep(20)
  }
}

async function fails(promise, code) {
  const error = await promise.then(
    (result) => assert.fail(`${code} expected, got ${JSON.stringify(result)}`),
    (error) => error,
  )
  assert.equal(error.code, code, error.message)
  return error
}

/** Starts an agent that does not belong to an instance of the package. */
async function startAgent(...args) {
  const program = process.env.GRAPEVINE || 'grapevine'
  const child = spawn(program, ['agent', '--json', ...FAST, ...args], { stdio: ['ignore', 'pipe', 'inherit'] })
  processes.add(child)
  const [line] = await once(createInterface({ input: child.stdout }), 'line')
  return { child, ...JSON.parse(line) }
}

/** Ends a pattern's absence in the cluster of the agent at `control`. */
function retire(control, pattern) {
  return promisify(execFile)(process.env.GRAPEVINE || 'grapevine', ['retire', '--control', control, pattern])
}

/** Finds a free TCP port, with a free UDP port above it. */
async function freePort() {
  for (;;) {
    const server = createServer().listen(0, '127.0.0.1')
    await once(server, 'listening')
    const { port } = server.address()
    const socket = createSocket('udp4').bind(port + 1, '127.0.0.1')
    const isFree = await once(socket, 'listening').catch(() => false)
    await Promise.all([server, socket].map((open) => new Promise((done) => open.close(done))))
    if (isFree) return port
  }
}

module.exports = {
  FAST,
  SENECA,
  Seneca,
  TIMEOUT_MS,
  act,
  add,
  close,
  fails,
  folder,
  freePort,
  gateway,
  member,
  pair,
  processes,
  ready,
  retire,
  seneca,
  startAgent,
  until,
}
