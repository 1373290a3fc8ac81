'use strict'
// The tarball, as a user installs it.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { existsSync, readFileSync, symlinkSync, writeFileSync } = require('node:fs')
const { delimiter, join, resolve } = require('node:path')
const { test } = require('node:test')
const { PROGRAM, TIMEOUT_MS, folder } = require('./support')

/** Creates a project with the package and the README's example. `bin` is last on its PATH. */
function install(bundled) {
  const cwd = folder()
  const bin = folder()
  const { GRAPEVINE, PATH, ...others } = process.env
  const path = PATH.split(delimiter).filter((folder) => !existsSync(join(folder, 'grapevine')))
  path.push(bin)
  const env = { ...others, PATH: path.join(delimiter), npm_config_cache: folder(), npm_config_offline: 'true' }
  const options = { cwd, env, encoding: 'utf8', stdio: 'pipe', timeout: TIMEOUT_MS }
  const run = (program, ...args) => execFileSync(program, args, options)

  const packed = run(join(__dirname, '../pack'), folder(), bundled).trim()
  const scripts = { start: 'node example.mjs' }
  writeFileSync(join(cwd, 'package.json'), JSON.stringify({ scripts }))
  run('npm', 'install', '--no-audit', packed)
  const [, example] = /```js\n(.*?)```/s.exec(readFileSync(join(__dirname, '../README.md'), 'utf8'))
  writeFileSync(join(cwd, 'example.mjs'), example)
  return { cwd, bin, run }
}

test('the packed file runs the README without any other program', () => {
  const { cwd, run } = install(PROGRAM)
  for (const name of ['LICENSE-MIT', 'LICENSE-APACHE', 'LICENSE-THIRD-PARTY', 'index.d.ts']) {
    assert(existsSync(join(cwd, 'node_modules/grapevine-cluster', name)), name)
  }
  assert(!existsSync(join(cwd, 'node_modules/seneca')))
  assert.match(run('npx', 'grapevine', '--version'), /^grapevine \d/)
  assert.match(run(process.execPath, 'example.mjs'), /sum: 5/)
})

test('without a binary for this platform, npm scripts use the installed CLI', () => {
  const binaries = folder()
  writeFileSync(join(binaries, 'grapevine-aix-ppc64'), '')
  const { bin, run } = install(binaries)
  assert.throws(() => run('npm', 'start'), /cargo install grapevine-cli/)

  symlinkSync(resolve(PROGRAM), join(bin, 'grapevine'))
  assert.match(run('npx', 'grapevine', '--version'), /^grapevine \d/)
  assert.match(run('npm', 'start'), /sum: 5/)
})
