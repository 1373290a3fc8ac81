'use strict'
// Runs a program as two workers, and replaces them on SIGHUP, as a process manager would.

const cluster = require('node:cluster')
const { once } = require('node:events')

async function replaceWorkers() {
  const old = Object.values(cluster.workers)
  await Promise.all([cluster.fork(), cluster.fork()].map((worker) => once(worker, 'listening')))
  for (const worker of old) worker.disconnect()
}

const [exec, ...args] = process.argv.slice(2)
cluster.setupPrimary({ exec, args })
process.on('SIGHUP', replaceWorkers)
replaceWorkers()
