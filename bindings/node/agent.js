'use strict'
// A connection to a `grapevine agent`. Requests, replies and events are lines of JSON.

const { spawn } = require('node:child_process')
const { EventEmitter } = require('node:events')
const { lstatSync } = require('node:fs')
const { connect } = require('node:net')
const { join } = require('node:path')
const { PassThrough } = require('node:stream')

// The agent answers a longer line with an error without the id of the request.
const MAX_LINE_BYTES = 1 << 20
// Results have up to 8 MiB. Longer lines are skipped, to limit the memory.
const MAX_INPUT_BYTES = 64 << 20
// The length of the agent's latest log that is kept, to explain why the agent has ended.
const MAX_LOG_CHARS = 1000
// Without confirmations, an agent leaves after one interval, but at least 5 s and at most 30 s.
const LEAVE_MS = 35_000
// A program that could not be started for one of these reasons may start later.
const SHORTAGES = new Set(['EAGAIN', 'EMFILE', 'ENFILE', 'ENOMEM'])

/** The errors of calls for which no action was run. */
const notRun = new WeakSet()

class Agent {
  #link
  #lastId = 0
  #replies = new Map()
  #problem

  /**
   * `link` is the result of `start` or `attach`. `onEvent` receives each event. `onEnd` receives an
   * error once the agent has ended, or if it cannot be reached.
   */
  constructor(link, onEvent, onEnd) {
    this.#link = link
    link.input.on(
      'data',
      splitLines((line) => this.#take(line, onEvent)),
    )
    this.ended = link.ended.then((problem) => {
      this.#problem = problem
      for (const { reject } of this.#replies.values()) reject(problem)
      this.#replies.clear()
      onEnd(problem)
    })
  }

  /** Sends a request. Resolves to the reply; rejects with the agent's error. */
  request(name, fields) {
    if (this.#problem) return Promise.reject(this.#problem)
    const id = ++this.#lastId
    let line
    try {
      line = JSON.stringify({ id, do: name, ...fields }) + '\n'
    } catch (error) {
      return Promise.reject(coded('invalid_message', `it cannot be written as JSON: ${error.message}`))
    }
    const length = Buffer.byteLength(line)
    if (length > MAX_LINE_BYTES) {
      const text = `it has ${length} bytes as JSON; at most ${MAX_LINE_BYTES} can be sent, so split it`
      return Promise.reject(coded('message_too_large', text))
    }
    return new Promise((resolve, reject) => {
      this.#replies.set(id, { resolve, reject })
      this.#link.output.write(line)
    })
  }

  /**
   * Ends an agent that was started here, or the connection to another one. Resolves once that is
   * done.
   */
  async close() {
    this.#link.close()
    await this.ended
  }

  #take(line, onEvent) {
    let message
    try {
      message = JSON.parse(line)
    } catch {
      return
    }
    if (typeof message?.event === 'string') return onEvent(message)
    const waiting = this.#replies.get(message?.id)
    if (!waiting) return
    this.#replies.delete(message.id)
    if (!message.error) return waiting.resolve(message)
    const error = coded(message.error.code, message.error.message, message.error.details)
    if (message.error.not_run) notRun.add(error)
    waiting.reject(error)
  }
}

/** Starts an agent as a child process. */
function start(program, args, env) {
  let log = ''
  const child = spawnOrFail(program, ['agent', '--stdio', ...args], { env, stdio: 'pipe' })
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
  // A child that could not be started may have no streams.
  const { stdin = new PassThrough(), stdout = new PassThrough(), stderr = new PassThrough() } = child
  // Ignore errors of the pipes, because `ended` has the reason.
  for (const stream of [stdin, stdout, stderr]) stream.on('error', () => {})
  stderr.on('data', (chunk) => {
    process.stderr.write(chunk)
    log = (log + chunk).slice(-MAX_LOG_CHARS)
  })
  const close = () => {
    // Keep the input open: the agent first waits for the answers to running calls.
    stdin.write('{"do":"leave"}\n')
    const timer = setTimeout(() => child.kill('SIGKILL'), LEAVE_MS)
    ended.then(() => clearTimeout(timer))
  }
  return { input: stdout, output: stdin, ended, close }
}

/** Like `spawn`, but all errors are events. `spawn` throws some, such as a lack of memory. */
function spawnOrFail(...args) {
  try {
    return spawn(...args)
  } catch (error) {
    const child = new EventEmitter()
    process.nextTick(() => child.emit('error', error))
    return child
  }
}

/** Connects to the control socket of an agent. */
function attach(control) {
  const socket = connect(control)
  let problem = coded('agent_ended', `the Grapevine agent at ${control} has closed the connection`)
  socket.on('error', ({ syscall, message }) => {
    if (syscall === 'connect') problem = coded('agent_not_started', `cannot reach a Grapevine agent: ${message}`)
  })
  const ended = new Promise((resolve) => socket.on('close', () => resolve(problem)))
  return { input: socket, output: socket, ended, close: () => socket.destroySoon() }
}

/**
 * Finds the control socket of an agent with this gossip port, at the default path of
 * `grapevine agent`. Resolves to undefined if no agent runs there.
 */
async function findControl(port) {
  const { XDG_RUNTIME_DIR: runtime, TMPDIR } = process.env
  const folder = runtime?.startsWith('/') ? runtime : join(TMPDIR || '/tmp', `grapevine-${process.getuid()}`)
  try {
    // In a temporary folder, another user could imitate the agent.
    const { uid, mode } = lstatSync(folder)
    if (uid !== process.getuid() || mode & 0o022) return
  } catch {
    return
  }
  const control = join(folder, `grapevine-${port}.sock`)
  return new Promise((resolve) => {
    const socket = connect(control, () => resolve(control))
    socket.on('connect', () => socket.destroy())
    socket.on('error', () => resolve())
  })
}

/** Calls `onLine` with each line, without its end. */
function splitLines(onLine) {
  let parts = []
  let length = 0
  return (chunk) => {
    for (let start = 0; start < chunk.length;) {
      const end = chunk.indexOf(10, start)
      const part = chunk.subarray(start, end < 0 ? chunk.length : end)
      length += part.length
      if (length <= MAX_INPUT_BYTES) parts.push(part)
      else parts = []
      if (end < 0) return
      if (length <= MAX_INPUT_BYTES) onLine(Buffer.concat(parts).toString())
      parts = []
      length = 0
      start = end + 1
    }
  }
}

/** An error with a code, and with the fields of `details` as its own. */
function coded(code, message, details) {
  const error = new Error(String(message ?? code))
  for (const [key, value] of Object.entries(isObject(details) ? details : {})) {
    if (!(key in Object.prototype) && !(key in error)) error[key] = value
  }
  error.code = String(code)
  return error
}

function isObject(value) {
  return value !== null && typeof value === 'object' && !Array.isArray(value)
}

function notStarted(program, error) {
  const text =
    error.code === 'ENOENT'
      ? `cannot find the program ${program}; install it with \`cargo install --path cli\`, or set the option ` +
        '`program` or the variable GRAPEVINE to its path'
      : `cannot run ${program}: ${error.message}`
  return coded('agent_not_started', text, { isTemporary: SHORTAGES.has(error.code) })
}

function endedWith(status, signal, log) {
  const lines = log.trim().split('\n')
  // After wrong options (status 2) the first line has the reason, and the others explain the usage.
  const why = status === 2 ? lines[0] : lines.pop()
  const text = `the Grapevine agent has ended with ${signal ?? `status ${status}`}${why && `: ${why}`}`
  return coded('agent_ended', text, { status })
}

module.exports = { Agent, attach, coded, findControl, notRun, start }
