'use strict'
// An Express application with a feature flag and a cache. It keeps running without its agent.
//
//     grapevine agent &
//     node shop.js 8080 &    # in a project that depends on express and grapevine-cluster
//     grapevine shared set flags/checkout new
//     curl localhost:8080/checkout
//     curl localhost:8080/prices/tea
//     curl -X DELETE localhost:8080/prices/tea

const express = require('express')
const { attach } = require('grapevine-cluster')

const ITEMS = ['tea', 'coffee']

async function queryDatabase(item) {
  return { cents: item.length, as_of: Date.now() / 1000 }
}

async function main() {
  const node = await attach({ timeout: 1000, required: false })

  async function flag(name, fallback) {
    // This fails only if the process has never reached an agent that has the flags.
    return (await node.shared.get(`flags/${name}`).catch(() => undefined)) ?? fallback
  }
  await flag('checkout') // from the first read on, this process has a copy of all flags

  const cache = new Map()

  async function price(item) {
    if (!cache.has(item)) cache.set(item, { expires: 0 })
    const slot = cache.get(item) // an invalidation during the query removes this slot
    if (slot.expires < performance.now()) {
      slot.price = await queryDatabase(item)
      slot.expires = performance.now() + 60_000 // during an outage, only this limits its age
    }
    return slot.price
  }

  async function follow(invalidations) {
    for await (const { event, value } of invalidations) {
      if (event === 'missed') cache.clear()
      else cache.delete(value)
    }
  }
  follow(await node.topic('prices').subscribe())

  const app = express()
  app.get('/checkout', async (request, response) => {
    response.json({ design: await flag('checkout', 'old'), worker: process.pid })
  })
  app.get('/prices/:item', async ({ params: { item } }, response) => {
    if (ITEMS.includes(item)) response.json(await price(item))
    else response.sendStatus(404)
  })
  app.delete('/prices/:item', async ({ params: { item } }, response) => {
    await node.topic('prices').publish(item, { timeout: 1000 }) // reaches every process
    response.json({})
  })
  const server = app.listen(Number(process.argv[2] ?? 8080), '127.0.0.1')
  server.on('close', () => node.close())
  // A server that closes drops its idle connections, even one whose first request is on its way.
  const closeIdle = server.closeIdleConnections.bind(server)
  server.closeIdleConnections = () => setTimeout(closeIdle, 1000).unref()
}

main()
