'use strict'
// Explains the refusals of Node.js's permission model (`node --permission`).

const { once } = require('node:events')
const { statSync } = require('node:fs')
const { connect } = require('node:net')
const { refused } = require('./errors')

/**
 * Whether the permission model has caused an error.
 * @param {{ code?: unknown }} error
 */
function isDenied(error) {
  return error.code === 'ERR_ACCESS_DENIED'
}

/**
 * The error for a task that was denied. Its code is `config`, because a retry can't succeed.
 * @param {string} task
 * @param {string} flags The flags that allow the task.
 */
function notPermitted(task, flags) {
  const text = `Node.js's permission model doesn't let this process ${task}; run node with ${flags}`
  return refused('config', text)
}

/** Connecting includes checking who owns each directory, from the root down to the socket. */
function mayNotConnect() {
  return notPermitted("connect to the agent's control socket", '--allow-net --allow-fs-read=*')
}

/**
 * Rejects if no control socket could be used, wherever it is. This makes real attempts, because
 * `process.permission.has` also says no under `--permission-audit`, which denies nothing.
 */
async function checkMayConnect() {
  if (!process.permission) return
  try {
    statSync('/')
    // This isn't a socket, so the attempt always fails, and only the reason matters.
    await once(connect('/dev/null'), 'connect')
  } catch (/** @type {any} */ error) {
    if (isDenied(error)) throw mayNotConnect()
  }
}

module.exports = { checkMayConnect, isDenied, mayNotConnect, notPermitted }
