'use strict'
// Which agent GRAPEVINE_BIND and GRAPEVINE_LISTEN select. These are the rules of
// crates/cli/src/gossip_port.rs, and tests/front_ends.json keeps the two in step.

const { isIP, isIPv6 } = require('node:net')
const { refused } = require('./errors')

const MAX_PORT = 65_535
// Unlike `trim`, this leaves a byte order mark, as the agent does.
const SPACE_AROUND = /^\p{White_Space}+|\p{White_Space}+$/gu
const HOSTNAME = /^[\p{Alphabetic}\p{N}._*-]+$/u
const WITH_PORT = /^(.*):(\+?\d+)$/s

/**
 * The gossip port of an agent with this environment. 0 stands for any free port, and undefined for
 * the default. Throws if the agent would refuse either variable's syntax.
 * @returns {number | undefined}
 */
function gossipPort() {
  const bind = textOf('GRAPEVINE_BIND')
  const listen = textOf('GRAPEVINE_LISTEN')
  const forCalls = listen ? portOf('GRAPEVINE_LISTEN', listen) : undefined
  if (bind) return isBareHost(bind) ? undefined : portOf('GRAPEVINE_BIND', bind)
  if (forCalls === MAX_PORT) throw unreadable('GRAPEVINE_LISTEN')
  return forCalls && forCalls + 1
}

/** @param {string} variable */
function textOf(variable) {
  return process.env[variable]?.replace(SPACE_AROUND, '')
}

/** @param {string} text */
function isBareHost(text) {
  return isHostname(text) || (!text.includes('%') && isIP(text.replace(/^\[(.*)\]$/, '$1')) !== 0)
}

/**
 * @param {string} variable
 * @param {string} text
 */
function portOf(variable, text) {
  const [, host = '', port] = WITH_PORT.exec(text) ?? []
  const [, bare = ''] = /^\[([^%]*(?:%\d+)?)\]:\d+$/.exec(text) ?? []
  const isHost = isHostname(host) || isIP(host) !== 0 || isIPv6(bare)
  if (!isHost || Number(port) > MAX_PORT) throw unreadable(variable)
  return Number(port)
}

/** @param {string} text */
function isHostname(text) {
  return HOSTNAME.test(text) && /[^\d.]/.test(text)
}

/** @param {string} variable */
function unreadable(variable) {
  return refused(
    'config',
    `cannot tell which agent ${variable} selects; write HOST:PORT without quotes or a comment, ` +
      'like 127.0.0.1:9000, or set GRAPEVINE_CONTROL',
  )
}

module.exports = { gossipPort }
