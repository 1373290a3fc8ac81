'use strict'
// Deadlines, bounded queues and retries, for requests that cannot be sent immediately.

const { setImmediate: nextTurn } = require('node:timers/promises')
const { aborted, milliseconds, refused } = require('./errors')
const { LinkedMap } = require('./linked-map')

const MAX_WAITING = 10_000
const WARNING_PERIOD_MS = 60_000
const WAIT_MS = 10_000
const RETRY_MS = 20
const MAX_RETRY_MS = 1000
// Node.js runs a longer timer immediately.
const MAX_TIMER_MS = 2 ** 31 - 1

/** The callbacks of each signal. They share a listener, because Node.js warns of more than ten. */
const abortCallbacks = new WeakMap()

/** The end of a wait: after some time, or when a signal is aborted. */
class Deadline {
  #end

  /** `isEstimate` means that only the agent knows the real timeout, and so may take longer. */
  constructor(ms, signal, { isEstimate = false } = {}) {
    this.#end = performance.now() + ms
    this.signal = signal
    this.isEstimate = isEstimate
  }

  /** The remaining time, in whole milliseconds. */
  get left() {
    return Math.max(0, Math.ceil(this.#end - performance.now()))
  }

  /** This deadline, but at most `ms` from now. */
  within(ms) {
    return new Deadline(Math.min(ms, this.left), this.signal)
  }

  throwIfAborted() {
    if (this.signal?.aborted) throw aborted(this.signal)
  }
}

/** A bounded queue of waiting tasks. */
class Waiters {
  // Each task's `rank`, and the function `wake`, which is also its key.
  #waiting = new LinkedMap()
  #quietUntil = 0

  /** Resolves to true when woken, or to false at the deadline. Rejects if the queue is full. */
  async wait(deadline, rank = 0) {
    deadline.throwIfAborted()
    if (this.#waiting.size >= MAX_WAITING) {
      const text = `${MAX_WAITING} requests are already waiting`
      if (performance.now() >= this.#quietUntil) {
        this.#quietUntil = performance.now() + WARNING_PERIOD_MS
        process.emitWarning(`${text} for the Grapevine agent, so further ones are refused`)
      }
      throw refused('overloaded', text)
    }
    return new Promise((resolve, reject) => {
      const end = (settle, outcome) => {
        clearTimeout(timer)
        unlisten()
        this.#waiting.delete(wake)
        settle(outcome)
      }
      const wake = () => end(resolve, true)
      const timer = startTimer(deadline.left, () => end(resolve, false))
      const unlisten = onAbort(deadline.signal, () => end(reject, aborted(deadline.signal)))
      this.#waiting.set(wake, { wake, rank })
    })
  }

  /** Wakes the oldest task. Returns false if there is none. */
  wakeOne() {
    const task = this.#waiting.shift()
    task?.wake()
    return task !== undefined
  }

  /** Wakes all tasks, the lowest rank first. */
  wakeAll() {
    if (this.#waiting.size === 0) return
    for (const { wake } of this.#waiting.takeAll().sort((a, b) => a.rank - b.rank)) wake()
  }
}

/** Limits the number of simultaneous calls. Further ones wait. */
class Slots {
  #free
  #waiters = new Waiters()

  constructor(limit) {
    this.#free = limit
  }

  /** Takes a slot if one is free. */
  tryTake() {
    if (this.#free === 0) return false
    this.#free--
    return true
  }

  /** Waits until `release` hands over a slot. */
  async wait(deadline, timeoutError = notSent) {
    if (!(await this.#waiters.wait(deadline))) throw timeoutError()
  }

  release() {
    if (!this.#waiters.wakeOne()) this.#free++
  }
}

/** Counts the work that a shutdown has to wait for. */
class Tasks {
  #count = 0
  #waiters = new Waiters()

  get count() {
    return this.#count
  }

  get isIdle() {
    return this.#count === 0
  }

  begin() {
    this.#count++
  }

  end() {
    if (--this.#count === 0) this.#waiters.wakeAll()
  }

  /** Resolves once no task is left, or at the deadline. */
  async finished(deadline) {
    if (this.#count > 0) await this.#waiters.wait(deadline)
  }
}

/** The deadline in the options of a request that waits in the agent. */
function waitDeadline({ timeout, signal }) {
  return new Deadline(milliseconds('timeout', timeout) ?? WAIT_MS, signal, { isEstimate: true })
}

/** Calls `send` with backoff, for as long as it is refused as overloaded and there is time. */
async function repeatIfOverloaded(deadline, send) {
  for (let pause = RETRY_MS; ; pause = Math.min(pause * 2, MAX_RETRY_MS)) {
    try {
      return await send()
    } catch (error) {
      // A handler that has run may have failed with the same code.
      const isRefused = error.code === 'overloaded' && error.notRun
      if (!isRefused || pause >= deadline.left) throw error
      await new Waiters().wait(deadline.within(pause))
      // A busy process wakes up late, and a try without any time would only hide the refusal.
      if (deadline.left === 0) throw error
    }
  }
}

/** Calls `callback` when `signal`, if any, is aborted. Returns a function that cancels this. */
function onAbort(signal, callback) {
  if (!signal) return () => {}
  const callbacks = abortCallbacks.getOrInsertComputed(signal, () => new Set())
  if (callbacks.size === 0) signal.addEventListener('abort', runAbortCallbacks)
  callbacks.add(callback)
  return () => {
    callbacks.delete(callback)
    if (callbacks.size === 0) signal.removeEventListener('abort', runAbortCallbacks)
  }
}

function runAbortCallbacks() {
  for (const callback of abortCallbacks.get(this)) callback()
}

function startTimer(ms, callback) {
  return setTimeout(callback, Math.min(ms, MAX_TIMER_MS))
}

/** Rejects in the next turn. Otherwise, a loop that keeps trying would block the leave itself. */
async function refuseAsStopped() {
  await nextTurn()
  throw refused('stopped', 'the node was closed')
}

function notSent() {
  return refused('action_timeout', 'the call timed out before it could be sent')
}

module.exports = {
  Deadline,
  MAX_WAITING,
  Slots,
  Tasks,
  WAIT_MS,
  Waiters,
  notSent,
  onAbort,
  refuseAsStopped,
  repeatIfOverloaded,
  startTimer,
  waitDeadline,
}
