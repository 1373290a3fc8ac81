'use strict'
// Runs programs under Node.js's permission model.

const assert = require('node:assert/strict')
const { execFile } = require('node:child_process')
const { resolve } = require('node:path')
const { promisify } = require('node:util')

const NET = '--allow-net'
const READ = '--allow-fs-read=*'
const SPAWN = '--allow-child-process'
const CONNECT = `${NET} ${READ}`
const PACKAGE = resolve(__dirname, '..')
const TIMEOUT_MS = 60_000

/**
 * Runs the body of an async function that can use `grapevine`, and waits until its process exits by
 * itself. Resolves to the `code` and `message` of what it has thrown, if anything.
 */
async function runRestricted(flags, body, env) {
  const script = `
    const grapevine = require(${JSON.stringify(PACKAGE)})
    const main = async () => { ${body} }
    main().catch(({ code, message }) => console.log(JSON.stringify({ code, message })))`
  const model = flags.includes('--permission-audit') ? [] : ['--permission']
  const args = [...model, `--allow-fs-read=${PACKAGE}`, ...flags, '--eval', script]
  const options = { env: { ...process.env, ...env }, timeout: TIMEOUT_MS }
  const { stdout } = await promisify(execFile)(process.execPath, args, options)
  return stdout ? JSON.parse(stdout) : undefined
}

function assertDenied(error, flags) {
  assert.equal(error?.code, 'config', error?.message)
  assert(error.message.endsWith(`run node with ${flags}`), error.message)
}

module.exports = { CONNECT, NET, READ, SPAWN, assertDenied, runRestricted }
