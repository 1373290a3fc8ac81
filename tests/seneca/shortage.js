'use strict'
// A process for plugin.test.js. Its first agent cannot be started, because all file descriptors are
// in use. It prints {"code":…}, the reason, and then {"addr":…} once another agent has started.

const { closeSync, openSync } = require('node:fs')
const { setTimeout: sleep } = require('node:timers/promises')
const Gossip = require('../../bindings/node')
const { seneca, print } = require('./seneca')

async function main() {
  const member = Gossip(seneca(process.env.SENECA === 'seneca-4' ? '4' : '3'))
  const open = []
  try {
    for (;;) open.push(openSync('/dev/null'))
  } catch {
    // There are no more.
  }
  const error = await member.start().catch((error) => error)
  open.forEach((descriptor) => closeSync(descriptor))
  print({ code: error.code })
  while (!member.addr) await sleep(20)
  print({ addr: member.addr })
}

process.stdin.on('end', () => process.exit(0)).resume()
main()
