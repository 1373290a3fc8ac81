'use strict'
// A connection to a `grapevine agent`. Requests, replies and events are lines of JSON.

const { spawn } = require('node:child_process')
const { EventEmitter } = require('node:events')
const { connect } = require('node:net')
const { PassThrough } = require('node:stream')
const { setTimeout: sleep } = require('node:timers/promises')
const { GrapevineError, refused } = require('./errors')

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
// Calls have the time-out of their caller, so a pattern needs none of its own.
const SERVE_TIMEOUT_MS = 86_400_000
// After the last process has withdrawn a pattern, calls wait this long for the next process.
const LINGER_MS = 5000
// The longest wait for running handlers after a withdrawal, and the time between two checks.
const DRAIN_MS = 30_000
const DRAIN_CHECK_MS = 20
// The time for pending replies when a connection to a control socket is closed.
const DETACH_MS = 1000
// The time between two checks of the address of an agent that is still joining.
const ADDRESS_CHECK_MS = 250

class Agent {
  #transport
  #lastId = 0
  #replies = new Map()
  #problem
  #hasServed = false
  // The numbers of the calls that this connection has received and not answered yet.
  #unanswered = new Set()

  /**
   * `transport` is the result of `spawnAgent` or `connectAgent`. `onEvent` receives each event.
   * `onEnd` receives an error once the agent has ended, or if it cannot be reached.
   */
  constructor(transport, onEvent, onEnd = () => {}) {
    this.#transport = transport
    transport.input.on(
      'data',
      splitLines((line) => this.#take(line, onEvent)),
    )
    this.ended = transport.ended.then((problem) => {
      this.#problem = problem
      for (const { reject } of this.#replies.values()) reject(problem)
      this.#replies.clear()
      this.#unanswered.clear()
      onEnd(problem)
      return problem
    })
  }

  /** The reason why the connection has ended, or undefined while it is open. */
  get problem() {
    return this.#problem
  }

  /** Sends a request. Resolves to the reply; rejects with the agent's error. */
  request(name, fields) {
    if (this.#problem) return Promise.reject(this.#problem)
    const id = ++this.#lastId
    let line
    try {
      line = JSON.stringify({ id, do: name, ...fields }) + '\n'
    } catch (error) {
      return Promise.reject(refused('invalid_message', `it cannot be written as JSON: ${error.message}`))
    }
    const length = Buffer.byteLength(line)
    if (length > MAX_LINE_BYTES) {
      const text = `it has ${length} bytes as JSON; at most ${MAX_LINE_BYTES} can be sent, so split it`
      return Promise.reject(refused('message_too_large', text))
    }
    return new Promise((resolve, reject) => {
      this.#replies.set(id, { resolve, reject })
      this.#transport.output.write(line)
    })
  }

  /** Resolves to the current `addr` and `name` of the agent. */
  async identity() {
    const { members } = await this.request('members')
    const { peer, name } = members.find((member) => member.self)
    return { addr: peer, name }
  }

  /**
   * Keeps passing the identity to `update` until the agent has joined, because an agent that binds
   * to all addresses may choose another one until then. Never rejects.
   */
  async followIdentity(update) {
    try {
      for (;;) {
        const { health } = await this.request('health')
        update(await this.identity())
        if (health !== 'joining') return
        await sleep(ADDRESS_CHECK_MS, undefined, { ref: false })
      }
    } catch {
      // The connection has ended. The next one asks again.
    }
  }

  /** Offers a pattern, given as an object. Its calls arrive as events. */
  serve(pattern) {
    this.#hasServed = true
    return this.request('serve', { pattern: JSON.stringify(pattern), timeout_ms: SERVE_TIMEOUT_MS })
  }

  /** Answers a call with `{result}` or `{error}`. Never rejects. */
  async answer(call, answer) {
    try {
      await this.request('reply', { call, ...answer })
    } catch ({ code, message }) {
      // The caller waits until it gets an answer, unless its call is unknown to the agent.
      if (code === 'unknown_call') return
      // An error whose details cannot be sent keeps its code.
      const error = answer.error
        ? { ...answer.error, message: answer.error.message.slice(0, MAX_LOG_CHARS), details: undefined }
        : { code: 'result_not_objarr', message: `the result cannot be sent: ${message}` }
      await this.request('reply', { call, error }).catch(() => {})
    } finally {
      this.#unanswered.delete(call)
    }
  }

  /** Withdraws all patterns, and waits until the calls that have arrived are answered. */
  async withdraw() {
    if (!this.#hasServed) return
    // An agent that hangs must not keep this process from ending.
    const timer = setTimeout(() => this.#transport.close(), DRAIN_MS)
    try {
      // `waiting` includes calls that are still on their way to this process.
      const withdraw = () => this.request('withdraw', { linger_ms: LINGER_MS })
      while ((await withdraw()).waiting > 0 || this.#unanswered.size > 0) await sleep(DRAIN_CHECK_MS)
    } catch {
      // The connection has ended, so no call can be answered any more.
    } finally {
      clearTimeout(timer)
    }
  }

  /** Stops or resumes reading. The agent limits what waits for a slow reader. */
  setPaused(isPaused) {
    if (isPaused) this.#transport.input.pause()
    else this.#transport.input.resume()
  }

  /**
   * Ends an agent that was started here, or the connection to another one. Resolves once that is
   * done.
   */
  async close() {
    this.setPaused(false)
    this.#transport.close()
    await this.ended
  }

  #take(line, onEvent) {
    let message
    try {
      message = JSON.parse(line)
    } catch {
      return
    }
    if (message?.event === 'call') this.#unanswered.add(message.call)
    if (typeof message?.event === 'string') return onEvent(message)
    const waiting = this.#replies.get(message?.id)
    if (!waiting) return
    this.#replies.delete(message.id)
    if (!message.error) return waiting.resolve(message)
    const { code, message: text, details, not_run } = message.error
    waiting.reject(new GrapevineError(code, text, { details, notRun: not_run === true }))
  }
}

/** Starts an agent as a child process. */
function spawnAgent(program, args, env) {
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
function connectAgent(control) {
  const socket = connect(control)
  let problem = new GrapevineError('agent_ended', `the Grapevine agent at ${control} has closed the connection`)
  socket.on('error', ({ syscall, code, message }) => {
    if (syscall !== 'connect') return
    problem = refused('no_agent', `cannot reach a Grapevine agent: ${message}`, { cause: code })
  })
  const ended = new Promise((resolve) => socket.on('close', () => resolve(problem)))
  const close = () => {
    socket.end()
    const timer = setTimeout(() => socket.destroy(), DETACH_MS)
    ended.then(() => clearTimeout(timer))
  }
  return { input: socket, output: socket, ended, close }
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

function notStarted(program, error) {
  const text =
    error.code === 'ENOENT'
      ? `cannot find the program ${program}; install it with ` +
        '`cargo install --path crates/cli --profile small`, or set the option ' +
        '`program` or the variable GRAPEVINE to its path'
      : `cannot run ${program}: ${error.message}`
  return refused('no_agent', text, { isTemporary: SHORTAGES.has(error.code) })
}

function endedWith(status, signal, log) {
  const lines = log.trim().split('\n')
  // After wrong options (status 2) the first line has the reason, and the others explain the usage.
  const why = status === 2 ? lines[0] : lines.pop()
  const text = `the Grapevine agent has ended with ${signal ?? `status ${status}`}${why && `: ${why}`}`
  return new GrapevineError('agent_ended', text, { details: { status } })
}

module.exports = { Agent, connectAgent, spawnAgent }
