'use strict'
// Tracks which call the running code answers, across `await`, timers and callbacks.

const { AsyncLocalStorage } = require('node:async_hooks')

const storage = new AsyncLocalStorage()

/**
 * The `IncomingCall` whose handler has led to the running code, unless it has been answered. Timers
 * and connections keep the context in which they were created, often for much longer than that.
 */
function currentCall() {
  const call = storage.getStore()
  return call?.isAnswered ? undefined : call
}

/** Runs `task` on behalf of `call`, or of no call if that is undefined. */
function runFor(call, task, ...args) {
  return storage.run(call, task, ...args)
}

module.exports = { currentCall, runFor }
