'use strict'
// `watch` and `subscribe` as async iterators. Each has its own connection to the agent.

const { setTimeout: sleep } = require('node:timers/promises')
const { Link } = require('./link')

// With so many unread events, reading stops. The agent then drops events, and reports `missed`.
const MAX_EVENTS = 512
// The time that other processes have to set their keys again at a restarted agent.
const RESTORE_MS = 1000

/** An async iterator over the items of a source: a `View` or an `EventQueue`. */
class Stream {
  #source
  #link
  #items = this.#read()
  #wake = () => {}
  #isClosed = false
  #problem

  /** `open` and `reconnects` are those of a `Link`. */
  constructor(source, { open, reconnects }) {
    this.#source = source
    this.#link = new Link({
      open,
      reconnects,
      setUp: async (agent) => {
        await source.follow(agent)
        this.#wake()
      },
      onEvent: (event, agent) => {
        source.add(event, agent)
        this.#wake()
      },
    })
    this.ended = this.#link.ended.then((problem) => {
      this.#problem = problem
      this.#wake()
    })
  }

  next() {
    return this.#items.next()
  }

  /** Ends the iteration, also while `next` waits. */
  async return() {
    this.#isClosed = true
    this.#wake()
    await this.#link.close()
    return { done: true, value: undefined }
  }

  [Symbol.asyncIterator]() {
    return this
  }

  async *#read() {
    while (!this.#isClosed) {
      const item = this.#source.take()
      if (item) yield item
      else if (this.#problem) throw this.#problem
      else await new Promise((resolve) => (this.#wake = resolve))
    }
  }
}

/** The live view. It keeps one pending change for each entry, however slow the reader is. */
class View {
  #prefix
  #joined
  // The entries as the reader knows them, and the newer ones: `undefined` stands for a removal.
  #reported = new Map()
  #pending = new Map()
  // Entries from an earlier connection that the current one has not mentioned yet.
  #unconfirmed = new Set()

  /** `joined(agent)` resolves once a restarted agent knows the cluster. */
  constructor(prefix, joined) {
    this.#prefix = prefix
    this.#joined = joined
  }

  async follow(agent) {
    this.#unconfirmed = new Set([...this.#reported.keys(), ...this.#pending.keys()])
    await agent.request('watch', { prefix: this.#prefix })
    if (this.#unconfirmed.size === 0) return
    await this.#joined(agent)
    await sleep(RESTORE_MS, undefined, { ref: false })
    // A watch does not mark the end of its first entries, so ask which ones exist.
    const { found } = await agent.request('find', { prefix: this.#prefix })
    const existing = new Set(found.map(idOf))
    for (const id of this.#unconfirmed) if (!existing.has(id)) this.#remove(id)
    // The others count as confirmed, because the watch reports them.
    this.#unconfirmed.clear()
  }

  add({ event, change, ...entry }) {
    if (event !== 'change') return
    const id = idOf(entry)
    this.#unconfirmed.delete(id)
    const known = this.#reported.get(id)
    if (change === 'removed') this.#remove(id)
    else if (change === 'added' && known?.json === JSON.stringify(entry.value)) this.#pending.delete(id)
    else this.#pending.set(id, entry)
  }

  take() {
    const [first] = this.#pending
    if (!first) return undefined
    const [id, entry] = first
    const known = this.#reported.get(id)
    this.#pending.delete(id)
    if (!entry) {
      this.#reported.delete(id)
      return { change: 'removed', ...known.entry }
    }
    this.#reported.set(id, { entry, json: JSON.stringify(entry.value) })
    return { change: known ? 'updated' : 'added', ...entry }
  }

  #remove(id) {
    if (this.#reported.has(id)) this.#pending.set(id, undefined)
    else this.#pending.delete(id)
  }
}

function idOf({ peer, key }) {
  return `${peer} ${key}`
}

/** The current state as events, and all events from then on. */
class EventQueue {
  #prefix
  #joined
  #agent
  #events = []

  /** `joined(agent)` resolves once a restarted agent knows the cluster. */
  constructor(prefix, joined) {
    this.#prefix = prefix
    this.#joined = joined
  }

  async follow(agent) {
    // `missed` tells the reader to replace what it knows with the state that follows.
    if (this.#agent) await this.#joined(agent)
    await agent.request('subscribe', { prefix: this.#prefix })
    this.#use(agent)
  }

  add(event, agent) {
    this.#use(agent)
    this.#events.push(event)
    if (this.#events.length >= MAX_EVENTS) agent.setPaused(true)
  }

  take() {
    if (this.#events.length <= 1) this.#agent?.setPaused(false)
    return this.#events.shift()
  }

  #use(agent) {
    // The number of events between two connections is unknown.
    if (this.#agent && this.#agent !== agent) this.#events.push({ event: 'missed', count: 0 })
    this.#agent = agent
  }
}

module.exports = { EventQueue, Stream, View }
