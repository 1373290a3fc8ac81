'use strict'
// An HTTP server whose four workers share one member: the local agent.
//
//     grapevine agent --listen 127.0.0.1:8999 &    # gossip uses the next port, 9000
//     node cluster.js 8080 &                       # in a project that depends on grapevine-cluster
//     curl localhost:8080
//     grapevine act role:web,cmd:hello
//     kill -HUP $!                                 # replaces the workers; no request fails

const cluster = require('node:cluster')
const { once } = require('node:events')
const { createServer } = require('node:http')
const { setTimeout: sleep } = require('node:timers/promises')
const { attach } = require('grapevine-cluster')

const WORKERS = 4

async function primary() {
  let isStopping = false
  // Resolves once the worker listens. It is replaced if it crashes.
  const startWorker = () =>
    new Promise((resolve) => {
      if (isStopping) return
      const worker = cluster.fork().once('listening', resolve)
      worker.once('exit', () => {
        if (!worker.exitedAfterDisconnect) resolve(sleep(1000).then(startWorker))
      })
    })
  // The old workers stop only when the new ones are ready.
  const replaceWorkers = async () => {
    const old = Object.values(cluster.workers)
    const [{ port }] = await Promise.all(Array.from({ length: WORKERS }, startWorker))
    const running = old.filter((worker) => worker.isConnected())
    await Promise.all(running.map((worker) => once(worker.disconnect(), 'exit')))
    console.log(`${WORKERS} workers listen on port ${port}`)
  }
  let replaced = replaceWorkers()
  process.on('SIGHUP', () => (replaced = replaced.then(replaceWorkers)))
  for (const signal of ['SIGINT', 'SIGTERM']) {
    process.once(signal, () => {
      isStopping = true
      cluster.disconnect()
    })
  }
}

async function worker() {
  // Signals from Ctrl-C and systemd reach every process, but the primary stops the workers.
  for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => {})
  const disconnected = once(cluster.worker, 'disconnect')
  const node = await attach({ required: false })
  await node.serve('role:web,cmd:hello', async () => {
    await sleep(30) // A stand-in for real work, such as a database query.
    return { worker: process.pid }
  })
  const server = createServer(async (request, response) => {
    try {
      const members = await node.members({ states: ['alive'] })
      const hello = await node.act('role:web,cmd:hello')
      response.end(JSON.stringify({ members: members.length, hello }) + '\n')
    } catch (error) {
      response.writeHead(503).end(`${error.message}\n`)
    }
  })
  // A server that closes drops its idle connections, even one whose first request is on its way.
  const closeIdle = server.closeIdleConnections.bind(server)
  server.closeIdleConnections = () => setTimeout(closeIdle, 1000).unref()
  server.listen(Number(process.argv[2] ?? 8080), '127.0.0.1')
  // This event follows the last HTTP response. `close` then finishes any pending calls.
  await disconnected
  await node.close()
}

if (cluster.isPrimary) primary()
else worker()
