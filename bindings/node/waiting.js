'use strict'
// Bounded queues and retries, for requests that cannot be sent at once.

const { setTimeout: sleep } = require('node:timers/promises')
const { refused } = require('./errors')

// The agent's limits on simultaneous calls: for a program, without those of its handlers, and for
// each handler.
const CALLS = 64
const CALLS_OF_HANDLER = 16
const MAX_WAITING = 10_000
const RETRY_MS = 20
const MAX_RETRY_MS = 1000
// Node.js runs a longer timer at once.
const MAX_TIMER_MS = 2 ** 31 - 1

/** A bounded queue of waiting tasks. */
class Waiters {
  #waiting = new Set()

  /** Resolves to true when woken, or to false after `ms`. Rejects if the queue is full. */
  async wait(ms) {
    if (this.#waiting.size >= MAX_WAITING) throw refused('overloaded', `${MAX_WAITING} requests wait already`)
    return new Promise((resolve) => {
      const end = (isWoken) => {
        clearTimeout(timer)
        this.#waiting.delete(end)
        resolve(isWoken)
      }
      const timer = setTimeout(end, Math.max(0, Math.min(ms, MAX_TIMER_MS)), false)
      this.#waiting.add(end)
    })
  }

  /** Wakes the oldest task. Returns false if there is none. */
  wakeOne() {
    const [end] = this.#waiting
    end?.(true)
    return end !== undefined
  }

  wakeAll() {
    for (const end of this.#waiting) end(true)
  }
}

/** Limits the number of simultaneous calls. Further ones wait. */
class Slots {
  #free
  #waiters = new Waiters()

  constructor(limit) {
    this.#free = limit
  }

  /** Runs `task` once a slot is free. Rejects if none is free within `ms`. */
  async run(ms, task) {
    if (this.#free > 0) this.#free--
    else if (!(await this.#waiters.wait(ms))) throw notSent()
    try {
      return await task()
    } finally {
      if (!this.#waiters.wakeOne()) this.#free++
    }
  }
}

/** Calls `send` with back-off while `mayRepeat` accepts its error and `timeLeft()` suffices. */
async function repeat(send, timeLeft, mayRepeat) {
  for (let pause = RETRY_MS; ; pause = Math.min(pause * 2, MAX_RETRY_MS)) {
    try {
      return await send()
    } catch (error) {
      if (!mayRepeat(error) || pause >= timeLeft()) throw error
      await sleep(pause)
    }
  }
}

function isOverloaded(error) {
  // A handler that has run may have failed with the same code.
  return error.code === 'overloaded' && error.notRun
}

function notSent() {
  return refused('action_timeout', 'the call timed out before it could be sent')
}

/** Returns a function that gives the rest of `ms`, in whole milliseconds. */
function countdown(ms) {
  const deadline = performance.now() + ms
  return () => Math.max(0, Math.ceil(deadline - performance.now()))
}

module.exports = { CALLS, CALLS_OF_HANDLER, MAX_WAITING, Slots, Waiters, countdown, isOverloaded, notSent, repeat }
