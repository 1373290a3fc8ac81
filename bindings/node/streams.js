'use strict'
// Watches and subscriptions as async iterators. Each has its own connection to the agent.

const { aborted, checkOptions, checkString, copyOf, milliseconds, refused } = require('./errors')
const { Link } = require('./link')
const { LinkedMap } = require('./linked-map')
const { parseLine } = require('./values')
const { Deadline, Waiters, onAbort } = require('./waiting')

// Reading pauses at this many unread events or characters. Once its own buffer is full too, the
// agent drops events, and reports their number as `missed`.
const MAX_EVENTS = 512
const MAX_CHARS = 1 << 20
const INITIAL_MS = 10_000

/** An async iterator over the items of a source: a `View` or a `Queue`. */
class Stream {
  #source
  #link
  #items = this.#read()
  #waiters = new Waiters()
  #isClosed = false
  #problem
  #signal

  /** `open` and `reconnects` work as in `Link`. */
  constructor(source, { open, reconnects, signal }) {
    this.#source = source
    this.#signal = signal
    this.#link = new Link({
      parse: parseLine,
      open,
      reconnects,
      timeout: Infinity,
      setUp: (agent) => source.follow(agent).then(() => this.#wake()),
      onEvent: (event, agent, line) => {
        if (this.#isClosed) return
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

  /** Resolves once the agent has confirmed the stream. Rejects if the stream ends before that. */
  async confirmed() {
    await this.#link.connected(new Deadline(Infinity, this.#signal))
  }

  /** Resolves once the source has its initial state. */
  async synced(timeout) {
    const deadline = new Deadline(timeout, this.#signal)
    while (!this.#source.isSynced) {
      deadline.throwIfAborted()
      if (this.#problem) throw copyOf(this.#problem)
      if (await this.#waiters.wait(deadline)) continue
      const text = "the agent hasn't sent all entries; `waitJoined` shows why"
      throw refused(this.#link.agent ? 'not_joined' : 'no_agent', text)
    }
  }

  /** Tells a subscriber that messages aren't getting through. */
  reportOutage() {
    this.#source.reportOutage?.()
    this.#wake()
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

  async [Symbol.asyncDispose]() {
    await this.return()
  }

  async *#read() {
    while (!this.#isClosed) {
      if (this.#signal?.aborted) throw aborted(this.#signal)
      const item = this.#source.take()
      if (item) yield item
      else if (this.#problem) throw copyOf(this.#problem)
      else await this.#waiters.wait(new Deadline(Infinity))
    }
  }

  #wake() {
    this.#waiters.wakeAll()
  }
}

/** The stream of a `View`. */
class Watch extends Stream {
  #view

  constructor(view, options) {
    super(view, options)
    this.#view = view
  }

  async initial(options = {}) {
    const { timeout } = checkOptions(options, ['timeout'])
    await this.synced(milliseconds('timeout', timeout) ?? INITIAL_MS)
    return this.#view.takeAll()
  }
}

/** The live view. It keeps one pending change for each entry, however slow the reader is. */
class View {
  isSynced = false
  #request
  #prefix
  #hasFollowed = false
  // The agent's last line about each entry. A restarted agent reports what differs from them.
  #known = new Map()
  #pending = new LinkedMap()

  /** `request` is `watch` or `shared_watch`. */
  constructor(request, prefix) {
    this.#request = request
    this.#prefix = checkString('prefix', prefix)
  }

  async follow(agent) {
    const resume = this.#hasFollowed
    this.#hasFollowed = true
    await agent.requestInParts('known', this.#known.values())
    await agent.request(this.#request, { prefix: this.#prefix, resume })
  }

  add({ event, ...entry }, _agent, line) {
    if (event === 'synced') this.isSynced = true
    if (event !== 'change') return
    // A member with another name may take over the address.
    const id = JSON.stringify([entry.peer, entry.name, entry.key])
    const isRemoved = entry.change === 'removed'
    if (isRemoved) this.#known.delete(id)
    else this.#known.set(id, line)
    const isNewToReader = (this.#pending.get(id) ?? entry).change === 'added'
    if (isRemoved && isNewToReader) this.#pending.delete(id)
    else if (isRemoved) this.#pending.set(id, entry)
    else this.#pending.set(id, { ...entry, change: isNewToReader ? 'added' : 'updated' })
  }

  /** Returns all entries, instead of the pending changes. */
  takeAll() {
    const pending = this.#pending
    this.#pending = new LinkedMap()
    const changes = Array.from(this.#known, ([id, line]) => pending.get(id) ?? parseLine(line))
    return changes.map(({ event, change, ...entry }) => entry)
  }

  take() {
    return this.#pending.shift()
  }
}

/** Events in arrival order. It stops reading from the agent while it is full. */
class Queue {
  #agent
  #events = []
  #chars = 0

  add(event, agent, { length }) {
    this.#agent = agent
    this.#events.push({ event, length })
    this.#chars += length
    const isFull = this.#events.length >= MAX_EVENTS || this.#chars >= MAX_CHARS
    if (isFull) agent.setPaused(true)
  }

  /** Adds a `missed` event, unless the reader has yet to see the same one. */
  addGap() {
    if (this.#events.at(-1)?.event.count === 0) return
    this.#events.push({ event: { event: 'missed', count: 0 }, length: 0 })
  }

  take() {
    if (this.#events.length <= 1) this.#agent?.setPaused(false)
    const { event, length = 0 } = this.#events.shift() ?? {}
    this.#chars -= length
    return event
  }
}

/** The current state as events, and all events from then on. */
class EventQueue extends Queue {
  #prefix
  #hasFollowed = false

  constructor(prefix) {
    super()
    this.#prefix = checkString('prefix', prefix)
  }

  async follow(agent) {
    const resume = this.#hasFollowed
    this.#hasFollowed = true
    await agent.request('events', { prefix: this.#prefix, resume })
  }
}

/** The messages of a topic, and the gaps between them. */
class MessageQueue extends Queue {
  #topic
  // There is no gap to report before the application has its subscription.
  hasBegun = false

  constructor(topic) {
    super()
    this.#topic = topic
  }

  async follow(agent) {
    const resume = this.hasBegun
    await agent.request('subscribe', { topic: this.#topic, resume })
    if (this.hasBegun && !resume) this.addGap()
    this.hasBegun = true
  }

  reportOutage() {
    if (this.hasBegun) this.addGap()
  }

  add(event, agent, line) {
    if (event.event === 'message' || event.event === 'missed') super.add(event, agent, line)
  }
}

module.exports = { EventQueue, MessageQueue, Stream, View, Watch }
