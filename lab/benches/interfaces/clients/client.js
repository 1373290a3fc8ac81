'use strict'
// The Node.js client. ../members.py describes the protocol.

const grapevine = require('../../../../bindings/node')
const { answerRequests, settingsFrom } = require('./protocol')

const WAIT = { timeout: 60_000 }
const PATTERN = 'cmd:echo'

/** @type {grapevine.Node} */
let node
/** @type {grapevine.Topic} */
let topic
/** @type {grapevine.Stream<grapevine.Delivery>} */
let messages
/** @type {ReturnType<grapevine.Node['watch']>} */
let followed

answerRequests({
  async start(_, ...words) {
    node = await grapevine.attach({ control: settingsFrom(words).control })
    topic = node.topic('news')
    return [node.addr]
  },
  set: (value, key) => node.set(key, value),
  get: async (_, key) => [await node.get(key)],
  find: async (_, prefix) => (await node.find(prefix)).map((entry) => entry.value),
  async watch(_, prefix) {
    const changes = node.watch(prefix)
    const entries = await changes.initial()
    await changes.return()
    return entries.map((entry) => entry.value)
  },
  async follow(_, prefix) {
    followed = node.watch(prefix)
    await followed.initial()
  },
  async burst(value, prefix, count) {
    const numbers = Array.from({ length: Number(count) }, (_, it) => String(it).padStart(4, '0'))
    await Promise.all(numbers.map((number) => node.set(prefix + number, value)))
    const values = []
    while (values.length < numbers.length) values.push((await followed.next()).value?.value)
    return values
  },
  async share(value, key) {
    await node.shared.set(key, value, { ...WAIT, wait: true })
    return [await node.shared.get(key)]
  },
  async subscribe() {
    messages = await topic.subscribe()
  },
  publish: (value) => topic.publish(value, WAIT),
  async receive() {
    const { value: delivery } = await messages.next()
    if (delivery.event !== 'message') throw new Error('messages were missed')
    return [delivery.value]
  },
  serve: () => node.serve(PATTERN, (message) => message),
  async discover() {
    if (!(await node.waitFor(PATTERN, WAIT))) throw new Error('nobody offers the action')
  },
  call: async (value) => [await node.act(PATTERN, value)],
}).then(() => node?.close())
