'use strict'
// What other hosts, and other users of this one, can get from a member.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { readFileSync, writeFileSync } = require('node:fs')
const { join, resolve } = require('node:path')
const { test } = require('node:test')
const { folder, member } = require('./support')

const PROGRAM = resolve(String(process.env.GRAPEVINE))

for (const pin of [undefined, 'role:api']) {
  test(`a network address needs a key or permission, with the pin ${pin}`, async (t) => {
    t.after(() => delete process.env.GRAPEVINE_ALLOW_PLAINTEXT)
    const options = { pin, host: '0.0.0.0', args: ['--advertise=127.0.0.1', '--log=error'] }
    await assert.rejects(member(options), /grapevine keygen.*`key_file`.*`allow_plaintext`/)
    const keys = join(folder, `keys-${pin}`)
    execFileSync(PROGRAM, ['keygen', '--output', keys], { stdio: 'ignore' })
    await member({ ...options, key_file: keys })
    await member({ ...options, allow_plaintext: true })
    process.env.GRAPEVINE_ALLOW_PLAINTEXT = 'true'
    await member(options)
    await assert.rejects(member({ ...options, allow_plaintext: false }), /allow_plaintext/)
  })
}

test("a value in `args` is not on the agent's command line", async () => {
  const program = join(folder, 'program')
  const script = `#!/bin/sh\necho "$@" > "$0.log"\nexec "${PROGRAM}" "$@"\n`
  writeFileSync(program, script, { mode: 0o755 })
  await member({ program, args: ['--set', 'token=hunter2'] })
  assert.doesNotMatch(readFileSync(`${program}.log`, 'utf8'), /hunter2/)
})
