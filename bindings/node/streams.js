'use strict'
// `watch` and `subscribe` as async iterators. Each has its own connection to the agent.

const { aborted, copyOf } = require('./errors')
const { Link } = require('./link')
const { onAbort } = require('./waiting')

// With so many unread events, reading stops. The agent then drops events, and reports `missed`.
const MAX_EVENTS = 512
// Node.js defines the symbol in this way from version 18.18 on.
const ASYNC_DISPOSE = Symbol.asyncDispose ?? Symbol.for('nodejs.asyncDispose')

/** An async iterator over the items of a source: a `View` or an `EventQueue`. */
class Stream {
  #source
  #link
  #items = this.#read()
  #wake = () => {}
  #isClosed = false
  #problem
  #signal

  /** `open` and `reconnects` are those of a `Link`. */
  constructor(source, { open, reconnects, signal }) {
    this.#source = source
    this.#signal = signal
    this.#link = new Link({
      open,
      reconnects,
      setUp: (agent) => source.follow(agent),
      onEvent: (event, agent, line) => {
        source.add(event, agent, line)
        this.#wake()
      },
    })
    const abort = () => {
      this.#wake()
      this.#link.close()
    }
    const unlisten = onAbort(signal, abort)
    if (signal?.aborted) abort()
    this.ended = this.#link.ended.then((problem) => {
      unlisten()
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

  async [ASYNC_DISPOSE]() {
    await this.return()
  }

  async *#read() {
    while (!this.#isClosed) {
      if (this.#signal?.aborted) throw aborted(this.#signal)
      const item = this.#source.take()
      if (item) yield item
      else if (this.#problem) throw copyOf(this.#problem)
      else await new Promise((resolve) => (this.#wake = resolve))
    }
  }
}

/** The live view. It keeps one pending change for each entry, however slow the reader is. */
class View {
  #prefix
  #hasFollowed = false
  // The agent's last line about each entry. A restarted agent reports what differs from them.
  #known = new Map()
  #pending = new Map()

  constructor(prefix) {
    this.#prefix = prefix
  }

  async follow(agent) {
    const resume = this.#hasFollowed
    this.#hasFollowed = true
    await agent.requestInParts('known', this.#known.values())
    await agent.request('watch', { prefix: this.#prefix, resume })
  }

  add({ event, ...entry }, _agent, line) {
    if (event !== 'change') return
    const id = `${entry.peer} ${entry.key}`
    const isRemoved = entry.change === 'removed'
    if (isRemoved) this.#known.delete(id)
    else this.#known.set(id, line)
    const isNewToReader = (this.#pending.get(id) ?? entry).change === 'added'
    if (isRemoved && isNewToReader) this.#pending.delete(id)
    else if (isRemoved) this.#pending.set(id, entry)
    else this.#pending.set(id, { ...entry, change: isNewToReader ? 'added' : 'updated' })
  }

  take() {
    const [first] = this.#pending
    if (!first) return undefined
    const [id, entry] = first
    this.#pending.delete(id)
    return entry
  }
}

/** The current state as events, and all events from then on. */
class EventQueue {
  #prefix
  #agent
  #events = []

  constructor(prefix) {
    this.#prefix = prefix
  }

  async follow(agent) {
    const resume = this.#agent !== undefined
    this.#agent = agent
    await agent.request('subscribe', { prefix: this.#prefix, resume })
  }

  add(event, agent) {
    this.#events.push(event)
    if (this.#events.length >= MAX_EVENTS) agent.setPaused(true)
  }

  take() {
    if (this.#events.length <= 1) this.#agent?.setPaused(false)
    return this.#events.shift()
  }
}

module.exports = { ASYNC_DISPOSE, EventQueue, Stream, View }
