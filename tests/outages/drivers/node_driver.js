'use strict'
// Makes the runner's requests with the Node.js package.

const { createInterface } = require('node:readline')
const { attach } = require(process.env.GRAPEVINE_NODE_PACKAGE ?? '../../../bindings/node')

function say(fields) {
  console.log(JSON.stringify(fields))
}

async function perform(node, { do: kind, name, pattern, ...options }) {
  if (options.timeout) options.timeout *= 1000
  if (kind === 'call') await node.act(pattern, { name }, options)
  if (kind === 'publish') await node.topic('news').publish(name, options)
  if (kind === 'set') await node.shared.set(`keys/${name}`, name, options)
  if (kind === 'delete') await node.shared.delete(`keys/${name}`, options)
  if (kind === 'retire') await node.retire(`cmd:old,name:${name}`, options)
  if (kind === 'watch') {
    for await (const { change, key } of node.shared.watch('keys/')) {
      say({ report: `${change} ${key.replace('keys/', '')}` })
    }
  }
  if (kind === 'subscribe') {
    for await (const { event, value } of await node.topic('news').subscribe()) {
      say({ report: event === 'missed' ? event : value })
    }
  }
}

async function main([control, patience]) {
  const node = await attach({ control, timeout: Number(patience) * 1000 })
  say({ attached: true })
  for await (const line of createInterface({ input: process.stdin })) {
    const request = JSON.parse(line)
    const { name } = request
    perform(node, request).then(
      () => say({ name }),
      ({ code, notRun, message }) => say({ name, code: String(code), not_run: notRun, message }),
    )
  }
}

main(process.argv.slice(2))
