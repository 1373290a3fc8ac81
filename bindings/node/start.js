'use strict'
// Creates a node, by spawning a dedicated agent or by attaching to a running one.

const { rmSync } = require('node:fs')
const { join, resolve } = require('node:path')
const { checkOptions, milliseconds, refused, signalOf, traced } = require('./errors')
const { gossipPort } = require('./gossip-port')
const { checkNotBlank, defaultControl, findProgram, givenControl, makeFolder } = require('./locate')
const { Node } = require('./node')
const { argumentsOf, checkNoMore, environment, findUnknown, normalize } = require('./settings')
const { connectAgent, spawnAgent } = require('./transport')
const { checkVariables } = require('./unread-variables')

const START_MS = 60_000
const ATTACH_MS = 10_000

/**
 * The directories that hold the control sockets of spawned agents.
 * @type {Set<string>}
 */
const folders = new Set()
process.on('exit', () => folders.forEach(removeFolder))

/**
 * Spawns a dedicated agent. Resolves once its sockets are bound; it may not have joined yet.
 * @param {object} options
 * @param {unknown[]} extra
 */
async function start(options = {}, ...extra) {
  checkNoMore(extra)
  const { program, signal, control, capacity, ...settings } = normalize(options)
  signalOf({ signal })
  checkNotBlank(control)
  return traced(async () => {
    try {
      checkVariables(settings)
      const own = { control, signal, capacity }
      return await spawnNode(findProgram(program), argumentsOf(settings), own)
    } catch (/** @type {any} */ error) {
      // The agent exits with status 2 if its options are invalid.
      if (error.code !== 'config' && error.details?.status !== 2) throw error
      throw (await findUnknown(settings, findProgram(program))) ?? refused('config', error.message)
    }
  })
}

/**
 * @param {string} program
 * @param {string[]} args
 * @param {{ control?: string, signal?: AbortSignal, capacity?: number }} options
 */
function spawnNode(program, args, { control, signal, capacity }) {
  /** @type {string} */
  let path
  const open = () => {
    const folder = control ? undefined : makeFolder('grapevine-node-')
    path = resolve(control || join(/** @type {string} */ (folder), 'control.sock'))
    const transport = spawnAgent(program, [`--control=${path}`, ...args], environment())
    if (folder) {
      folders.add(folder)
      transport.ended.then(() => removeFolder(folder))
    }
    return transport
  }
  const connect = () => connectAgent(path)
  return Node.open({ open, connect, signal, capacity, timeout: START_MS, isAttached: false })
}

/**
 * Attaches to the agent running on this host, waiting up to `timeout` for it.
 * @param {import('grapevine-cluster').AttachOptions} options
 * @param {unknown[]} extra
 */
async function attach(options = {}, ...extra) {
  checkNoMore(extra)
  checkOptions(options, ['control', 'timeout', 'required', 'capacity', 'signal'])
  const { signal, capacity, required: isRequired = true } = options
  const control = givenControl(options.control)
  const port = control ? undefined : gossipPort()
  const timeout = milliseconds('timeout', options.timeout) ?? ATTACH_MS
  let path = control
  /** @type {InstanceType<typeof Node> | undefined} */
  let node = undefined
  const open = async () => {
    // Once attached, stay with this agent: another one may belong to another cluster.
    if (!control && !node?.addr) path = await defaultControl(port)
    if (path) return connectAgent(path)
    throw refused(
      'no_agent',
      'no Grapevine agent runs; start `grapevine agent`, or set GRAPEVINE_CONTROL',
    )
  }
  const settings = { open, connect: open, signal, capacity, timeout, isAttached: true, isRequired }
  node = await traced(() => Node.open(settings))
  return node
}

/** @param {string} folder */
function removeFolder(folder) {
  folders.delete(folder)
  rmSync(folder, { recursive: true, force: true })
}

module.exports = { attach, start }
