'use strict'
// The two ways to reach an agent: the pipes of a child process, and a control socket.

const { spawn } = require('node:child_process')
const { EventEmitter } = require('node:events')
const { Socket } = require('node:net')
const { PassThrough } = require('node:stream')
const { GrapevineError, refused } = require('./errors')
const { checkControl } = require('./locate')
const { forwardLog } = require('./log')
const { isDenied, mayNotConnect, notPermitted } = require('./permissions')
const { reserveStandardStreams } = require('./standard-streams')

// How much of the agent's recent log to keep, to explain why it exited.
const MAX_LOG_CHARS = 1000
// A leaving agent is killed once it hasn't reported a running node for this long. The leave itself
// has no such limit, because the agent decides how long its handover may take.
const LEAVE_MS = 35_000
// The ID of the request that stops a spawned agent. All other IDs are numbers.
const LEAVE_ID = 'leave'
// These spawn errors are temporary, so a retry may succeed.
const SHORTAGES = new Set(['EAGAIN', 'EMFILE', 'ENFILE', 'ENOMEM'])
// The errors of a write to an agent that has exited.
const GONE = new Set(['EPIPE', 'ECONNRESET'])
// How long to wait for pending replies when a connection to a control socket is closed.
const DETACH_MS = 1000
// The agent's options that carry values or commands, and so may contain secrets.
const PRIVATE_OPTION = /^--(set|seed-command|serve|on-event)(=|$)/

/** The agents that this process has spawned. */
const children = new Set()
// An agent that has had a signal takes its parent's exit for a leave rather than a crash.
process.on('exit', (status) => {
  if (Number(status) !== 0) return
  for (const child of children) child.kill('SIGTERM')
})

/**
 * Starts an agent as a child process. It ignores the signals that a terminal or systemd sends to
 * all processes of a service, because this process still needs it while it shuts down.
 * @param {string} program
 * @param {string[]} args
 * @param {NodeJS.ProcessEnv} env
 * @param {string} [key] An encryption key, which only the agent's standard input gets to see.
 */
function spawnAgent(program, args, env, key) {
  let log = ''
  // Every user of the host can read a command line, and its length is limited.
  const isPrivate = args.some((argument) => PRIVATE_OPTION.test(argument))
  const visible = isPrivate ? ['--options-from-stdin'] : args
  const command = ['agent', '--stdio', '--follow-parent', ...visible]
  if (key !== undefined) command.push('--key-from-stdin')
  reserveStandardStreams()
  const child = spawnOrFail(program, command, { env, stdio: 'pipe' })
  const ended = new Promise((resolve) => {
    child.on('error', (error) => {
      // An error can also come from `kill`, while the process runs.
      if (child.pid === undefined) resolve(notStarted(program, error))
    })
    child.on('close', (status, signal) => resolve(endedWith(status, signal, log)))
    // A command that the agent has started may keep the pipes open.
    child.on('exit', (status, signal) => {
      const end = () => {
        child.stdout.destroy()
        child.stderr.destroy()
        resolve(endedWith(status, signal, log))
      }
      setTimeout(end, 1000).unref()
    })
  })
  if (child.pid !== undefined) {
    children.add(child)
    forwardLog(child.stderr)
  }
  ended.then(() => children.delete(child))
  // A child that could not be started may have no streams.
  const {
    stdin = new PassThrough(),
    stdout = new PassThrough(),
    stderr = new PassThrough(),
  } = child
  // Ignore pipe errors, because `ended` reports the reason.
  for (const stream of [stdin, stdout, stderr]) stream.on('error', () => {})
  // As on a command line, a lone surrogate becomes U+FFFD.
  if (isPrivate) stdin.write(`${JSON.stringify(args.map((it) => it.toWellFormed()))}\n`)
  if (key !== undefined) stdin.write(`${key}\n`)
  stderr.on('data', (chunk) => {
    log = (log + chunk).slice(-MAX_LOG_CHARS)
  })
  const close = () => {
    // Keep the input open: the agent first waits for the answers to running calls.
    stdin.write(`{"id":"${LEAVE_ID}","do":"leave"}\n`)
    const timer = setTimeout(() => child.kill('SIGKILL'), LEAVE_MS)
    ended.then(() => clearTimeout(timer))
    return timer
  }
  return { input: stdout, output: stdin, ended, close }
}

/**
 * Like `spawn`, but all errors are events. `spawn` throws some, such as a lack of memory.
 * @param {[string, string[], object]} args
 */
function spawnOrFail(...args) {
  try {
    return spawn(...args)
  } catch (error) {
    const child = new EventEmitter()
    process.nextTick(() => child.emit('error', error))
    return /** @type {import('node:child_process').ChildProcessWithoutNullStreams} */ (child)
  }
}

/**
 * Keeps reading after a write has found the agent gone. A busy process would otherwise lose the
 * replies that are waiting for it, and repeat requests that took effect long ago.
 */
class ControlSocket extends Socket {
  /** @type {Socket['_write']} */
  _write(chunk, encoding, done) {
    super._write(chunk, encoding, unlessGone(done))
  }

  /** @type {NonNullable<Socket['_writev']>} */
  _writev(chunks, done) {
    super._writev?.(chunks, unlessGone(done))
  }
}

/** @param {(error?: Error | null) => void} done */
function unlessGone(done) {
  return (/** @type {any} */ error) => done(GONE.has(error?.code) ? null : error)
}

/** @param {string} control The path of the agent's control socket. */
function connectAgent(control) {
  const socket = new ControlSocket()
  try {
    checkControl(control)
    reserveStandardStreams()
    socket.connect(control)
  } catch (/** @type {any} */ error) {
    socket.destroy(Object.assign(error, { syscall: 'connect', code: error.code ?? 'ENOENT' }))
  }
  let problem = new GrapevineError(
    'agent_ended',
    `the Grapevine agent at ${control} has closed the connection`,
  )
  socket.on('error', (/** @type {NodeJS.ErrnoException} */ { syscall, code, message }) => {
    if (syscall !== 'connect') return
    if (code === 'EACCES') message += '; its user can give your group access with --control-group'
    problem = refused('no_agent', `cannot reach a Grapevine agent: ${message}`, { cause: code })
    if (isDenied({ code })) problem = mayNotConnect()
  })
  const ended = new Promise((resolve) => socket.on('close', () => resolve(problem)))
  const close = () => {
    socket.end()
    const timer = setTimeout(() => socket.destroy(), DETACH_MS)
    ended.then(() => clearTimeout(timer))
  }
  return { input: socket, output: socket, ended, close }
}

/** @type {(program: string, error: any) => Error} */
function notStarted(program, error) {
  if (isDenied(error)) return notPermitted('spawn an agent', '--allow-child-process')
  const text =
    error.code === 'ENOENT'
      ? `cannot find the binary ${program}; install it with ` +
        '`cargo install grapevine-cli`, or set the ' +
        '`program` option or the GRAPEVINE environment variable to its path'
      : `cannot run ${program}: ${error.message}`
  return refused('no_agent', text, { isTemporary: SHORTAGES.has(error.code) })
}

/** @type {(status: number | null, signal: string | null, log: string) => Error} */
function endedWith(status, signal, log) {
  const lines = log.trim().split('\n')
  // For invalid options (status 2), the first line gives the reason and the rest is usage text.
  const why = status === 2 ? lines[0] : lines.pop()
  const cause = signal ?? `status ${status}`
  const text = `the Grapevine agent exited with ${cause}${why && `: ${why}`}`
  return new GrapevineError('agent_ended', text, { details: { status } })
}

module.exports = { LEAVE_ID, connectAgent, spawnAgent }
