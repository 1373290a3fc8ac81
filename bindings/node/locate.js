'use strict'
// Finds the binary, and the control socket of a running agent. See crates/cli/src/place.rs.

const { once } = require('node:events')
const fs = require('node:fs')
const { connect } = require('node:net')
const { tmpdir } = require('node:os')
const { basename, dirname, join, resolve } = require('node:path')
const { refused } = require('./errors')
const { checkMayConnect, isDenied, notPermitted } = require('./permissions')
const { reserveStandardStreams } = require('./standard-streams')

const DEFAULT_PORT = 9000
const SERVICE_CONTROL = '/run/grapevine/control.sock'
// The longest path of a Unix socket on macOS and the BSDs.
const MAX_PATH_BYTES = 103
// The most links that Linux follows in one path.
const MAX_LINKS = 40
// The mode of a directory like /tmp, which is sticky and open to all.
const PUBLIC_MODE = 0o1002
const PACKED = join(__dirname, 'bin', `grapevine-${process.platform}-${process.arch}`)

/** Picks the binary to run: `program`, then $GRAPEVINE, then the bundled binary, then PATH. */
function findProgram(program) {
  return program || process.env.GRAPEVINE || (fs.existsSync(PACKED) ? PACKED : 'grapevine')
}

/** The socket from an option or $GRAPEVINE_CONTROL, as a path that survives a `chdir`. */
function givenControl(control) {
  checkNotBlank(control)
  const path = control ?? process.env.GRAPEVINE_CONTROL
  return path?.trim() ? resolve(path) : undefined
}

/** A blank path comes from an unset variable, so the default socket isn't what was meant. */
function checkNotBlank(control) {
  if (control === undefined || control === null) return
  if (typeof control !== 'string' || control.trim() === '')
    throw refused('config', 'control is empty; give the path of a socket, or leave it out')
}

/** The control socket of this user's agent with this gossip port, or undefined if none runs. */
async function runningControl(port) {
  const { XDG_RUNTIME_DIR: runtime, TMPDIR, HOME } = process.env
  const user = process.getuid()
  // The agent's environment may differ: cron, for example, does not set XDG_RUNTIME_DIR.
  const name = `grapevine-${port}.sock`
  const own = `grapevine-${user}`
  const temporary = [resolve(TMPDIR || '/tmp', own), join(temporaryFolder(join(own, name)), own)]
  const atHome = HOME?.startsWith('/') ? [join(HOME, own)] : []
  const folders = [`/run/user/${user}`, ...temporary, ...atHome].filter((it) => isPrivate(it))
  if (runtime?.startsWith('/') && isPrivate(`${runtime}/.`, 0o002)) folders.unshift(runtime)
  for (const folder of folders) {
    const control = join(folder, name)
    if (await isRunning(control)) return control
  }
}

/** The socket that `grapevine members` would use, given `gossipPort()`, if there is an agent. */
async function defaultControl(port) {
  await checkMayConnect()
  const own = await runningControl(port ?? DEFAULT_PORT)
  if (own || port !== undefined) return own
  // If this user can't access the directory, the connection error will say so.
  return fs.existsSync(dirname(SERVICE_CONTROL)) ? SERVICE_CONTROL : undefined
}

/** Creates a private directory that can hold a control socket. */
function makeFolder(prefix) {
  const parent = temporaryFolder(`${prefix}XXXXXX/control.sock`)
  try {
    return fs.mkdtempSync(join(parent, prefix))
  } catch (error) {
    if (!isDenied(error)) throw error
    throw notPermitted("create the agent's control socket", `--allow-fs-write=${parent}`)
  }
}

/** TMPDIR, or /tmp if that is unwritable, a stranger's, or too long for this socket. */
function temporaryFolder(socket) {
  const folder = resolve(tmpdir())
  try {
    fs.accessSync(folder, fs.constants.W_OK | fs.constants.X_OK)
    checkNotPlanted(folder)
    return Buffer.byteLength(join(folder, socket)) <= MAX_PATH_BYTES ? folder : '/tmp'
  } catch {
    return '/tmp'
  }
}

/** Throws if another user could be standing in for the agent. Call it before every connection. */
function checkControl(control) {
  const folder = dirname(control)
  if (basename(folder) === `grapevine-${process.getuid()}` && !isPrivate(folder)) {
    throw new Error(`the directory of ${control} is missing or not private`)
  }
  checkNotPlanted(control)
}

/** Throws if the path is missing, or leads through a stranger's file in a directory like /tmp. */
function checkNotPlanted(path, depth = 0) {
  if (depth > MAX_LINKS) throw new Error(`${path} leads through too many links`)
  let directory = '/'
  for (const name of path.split('/').filter(Boolean)) {
    const part = directory + name
    const found = fs.lstatSync(part)
    const isPublic = (fs.statSync(directory).mode & PUBLIC_MODE) === PUBLIC_MODE
    if (isPublic && isOfStranger(found) && name !== '.' && name !== '..') {
      throw new Error(
        `${part} belongs to another user, and anyone could have put it there; if you trust it, ` +
          'connect as that user, or give it to one of your groups (not group 0)',
      )
    }
    if (found.isSymbolicLink()) {
      const target = fs.readlinkSync(part)
      checkNotPlanted(target.startsWith('/') ? target : directory + target, depth + 1)
    }
    directory = `${part}/`
  }
}

function isOfStranger({ uid, gid }) {
  // On macOS and the BSDs, every file in /tmp inherits group 0.
  return uid !== 0 && uid !== process.geteuid() && (gid === 0 || !process.getgroups().includes(gid))
}

/** In a directory that is not private, another user could impersonate the agent. */
function isPrivate(folder, forbidden = 0o077) {
  try {
    const stats = fs.lstatSync(folder)
    return stats.isDirectory() && stats.uid === process.getuid() && (stats.mode & forbidden) === 0
  } catch {
    return false
  }
}

async function isRunning(control) {
  reserveStandardStreams()
  const socket = connect(control)
  try {
    await once(socket, 'connect')
    return true
  } catch (error) {
    // If we may not ask, a socket counts as running, and the attempt to use it names the flag.
    return isDenied(error) && fs.existsSync(control)
  } finally {
    socket.destroy()
  }
}

module.exports = {
  checkControl,
  checkNotBlank,
  defaultControl,
  findProgram,
  givenControl,
  makeFolder,
  runningControl,
}
