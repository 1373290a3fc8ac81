'use strict'
// The Node.js workers of the chaos test. ../README.md describes what every worker does.
// With CHAOS_CONTROL the worker attaches to an agent, and with CHAOS_SENECA it uses Seneca.

const { openSync, writeSync } = require('node:fs')
const { createInterface } = require('node:readline')
const { setTimeout: sleep } = require('node:timers/promises')

const { CHAOS_WORKER: NAME, CHAOS_CONTROL, CHAOS_SENECA, CHAOS_SETTINGS } = process.env
const grapevine = require(process.env.CHAOS_NODE_PACKAGE)
const ledger = openSync(process.env.CHAOS_LEDGER, 'a')
const patterns = process.argv.slice(2)
const DATA = JSON.parse(process.env.CHAOS_DATA)
const CANCEL_MS = 50
let callsUnderWay = 0

function explode() {
  throw new Error('a hostile getter')
}

const failure = (fields) => Object.assign(new Error('failed'), { code: 'chaos' }, fields)
const THROWN = [
  () => new TypeError('\0\n\ud800'),
  () => undefined,
  () => null,
  () => Symbol('chaos'),
  () => Object.create(null),
  () => Object.defineProperty(new Error(), 'message', { get: explode }),
  () => new Proxy({}, { get: (_, key) => (key === 'then' ? undefined : explode()) }),
  () => failure({ details: { big: 1n } }),
]

function record(event, id, data = {}) {
  writeSync(ledger, `${Date.now() / 1000} ${NAME} ${event} ${id} ${JSON.stringify(data)}\n`)
}

function describe({ code, message, notRun, details }) {
  return { code, message: message.slice(0, 300), not_run: notRun, details }
}

/** Makes the call of a command with `send`, which resolves to the report for the ledger. */
async function call(command, send) {
  const [verb, timeout, option, chaos, pool, ...plan] = command.split(' ')
  const [id] = plan
  const message = { chaos, pool, plan: plan.join(' ') }
  callsUnderWay++
  record('issued', id)
  try {
    const report = await send({ verb, timeout: Number(timeout), option, id, message })
    delete report.result?.padding
    record('ended', id, report)
  } catch (error) {
    record('ended', id, { error: describe(error) })
    throw error
  } finally {
    callsUnderWay--
  }
}

async function handle(pattern, { plan }, left, send) {
  const [id, behavior, digits, ...words] = plan.split(' ')
  const number = Number(digits)
  const rest = words.join(' ')
  // A Seneca action cannot say that it has not run.
  if (behavior === 'refuse' && !CHAOS_SENECA) {
    record('refused', id)
    throw failure({ notRun: true })
  }
  record('started', id, { left, pattern })
  const result = { id, by: NAME, pattern }
  try {
    switch (behavior) {
      case 'sleep':
      case 'late':
        return await sleep(number, result)
      case 'hang':
        return await new Promise(() => {})
      case 'fail':
      case 'refuse':
        throw failure()
      case 'fail-on':
        if (rest === NAME) throw failure()
        return await sleep(20, result)
      case 'hang-on':
        return await sleep(rest === NAME ? number : 20, result)
      case 'throw':
        // Seneca's callbacks take only real errors.
        throw THROWN[CHAOS_SENECA ? (number % 2) * 7 : number % THROWN.length]()
      case 'large':
      case 'oversized':
        return { ...result, padding: 'x'.repeat(number) }
      case 'unencodable':
        return Object.assign(result, { bad: [1n << 70n, result, { toJSON: explode }][number % 3] })
      case 'nest':
        await sleep(number)
        await call(rest, send)
        return result
      case 'exit':
        return process.exit(3)
      default:
        return result
    }
  } finally {
    record('finished', id)
  }
}

/** Watches the shared keys and subscribes. Returns a function that carries out an operation. */
async function share(node) {
  const topic = node.topic('chaos')
  const follow = async (event, stream) => {
    for await (const item of stream) record(event, '-', item)
  }
  record('following', '-')
  follow('changed', node.shared.watch())
  follow('delivered', await topic.subscribe())
  record('subscribed', '-')
  // Messages don't wait for earlier ones, because the package promises to keep their order.
  const operations = {
    set: (id, key) => node.shared.set(key, Number(id), { wait: true }),
    delete: (_, key) => node.shared.delete(key, { wait: true }),
    list: async () => ({ entries: await node.shared.list() }),
    publish: (id) => topic.publish(Number(id)),
  }
  return async (command) => {
    const [verb, id, key] = command.split(' ')
    const report = operations[verb](id, key).catch((error) => ({ error: describe(error) }))
    record('done', id, await report)
  }
}

async function startNode(settings) {
  const node = await (CHAOS_CONTROL
    ? grapevine.attach({ control: CHAOS_CONTROL })
    : grapevine.start(settings))
  async function send({ verb, timeout, option, id, message }) {
    const options = { timeout }
    if (verb === 'tell-all') return { sent: await node.tellAll(message, DATA, options) }
    if (verb === 'act-all') {
      const answers = await node.actAll(message, DATA, options)
      const plain = ({ name, error, result }) => (error ? { name, error: describe(error) } : { name, result })
      return { answers: answers.map(plain) }
    }
    if (['idempotent', 'detached', 'prior'].includes(option)) options[option] = true
    if (option === 'shard') options.shard = id
    if (option === 'cancel') options.signal = AbortSignal.timeout(CANCEL_MS)
    try {
      return { result: await node.act(message, DATA, options) }
    } catch (error) {
      if (options.signal?.aborted) return { canceled: true }
      throw error
    }
  }
  for (const pattern of patterns) {
    await node.serve(pattern, (message, { timeout }) => handle(pattern, message, timeout, send))
  }
  return { send, sharing: share(node), leave: () => node.leave() }
}

async function startSeneca(settings) {
  const seneca = require(CHAOS_SENECA)({ log: 'silent' })
  const sendWith = (instance) => (command) => {
    const message = { ...command.message, timeout$: command.timeout }
    if (command.option === 'idempotent') message.idempotent$ = true
    if (command.option === 'shard') message.shard$ = command.id
    const method = command.option === 'prior' ? 'prior' : 'act'
    return new Promise((resolve, reject) => {
      instance[method](message, (error, result) => {
        if (error) reject(Object.assign(new Error(error.message), { code: error.code }))
        else resolve({ result })
      })
    })
  }
  for (const pattern of patterns) {
    seneca.add(pattern, function (message, reply, meta) {
      const handled = handle(pattern, message, meta.timeout, sendWith(this))
      handled.then((result) => reply(null, result), reply)
    })
  }
  await new Promise((resolve) => seneca.ready(resolve))
  const option = ([name, value]) => `--${name.replace(/[._]/g, '-')}=${value}`
  const args = Object.entries(settings)
    .filter(([name]) => name !== 'listen' && name !== 'bind')
    .map(option)
  const member = await grapevine(seneca).start({ pin: patterns, args })
  return { send: sendWith(seneca), leave: () => member.close() }
}

async function main() {
  const settings = Object.fromEntries(CHAOS_SETTINGS.split(' ').map((pair) => pair.split('=')))
  const { send, sharing, leave } = await (CHAOS_SENECA ? startSeneca : startNode)(settings)
  process.on('SIGTERM', async () => {
    await sleep(1000)
    await leave().catch(console.error)
    while (callsUnderWay > 0) await sleep(20)
    process.exit(0)
  })
  Promise.resolve(sharing).then(() => record('ready', '-'))
  for await (const command of createInterface({ input: process.stdin })) {
    if (/^(set|delete|list|publish) /.test(command)) sharing.then((operate) => operate(command))
    else call(command, send).catch(() => {})
  }
  process.exit(1)
}

main()
