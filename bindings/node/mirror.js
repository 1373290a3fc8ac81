'use strict'
// A copy of what an agent knows about its peers, for the synchronous reads of `Gossiper`.

const { EventEmitter } = require('node:events')

// A restarted peer joins first and sets its keys a moment later. Its old keys stay readable for
// this long, so that the ones it sets again don't expire in between.
const RESTART_MS = 2000

/** A member and its keys, with the fields and events of the original package's `PeerState`. */
class Peer extends EventEmitter {
  alive = true
  // For each key: `value`, `expires` and `version`, and whatever its owner needs to track it.
  entries = new Map()

  constructor(name) {
    super()
    this.rename(name)
  }

  rename(name) {
    const colon = name.lastIndexOf(':')
    this.name = name
    this.address = name.slice(0, colon).replace(/^\[|\]$/g, '')
    this.port = Number(name.slice(colon + 1))
  }

  getKeys() {
    return [...this.entries.keys()]
  }

  getValue(key) {
    return this.entries.get(String(key))?.value
  }

  get attrs() {
    const attribute = ([key, { value, version, expires }]) => [key, [value, version, expires]]
    return Object.fromEntries([...this.entries].map(attribute))
  }
}

class Mirror {
  // All members that the agent has mentioned. Only those that were seen alive are listed, which
  // leaves out the agent itself, and addresses at which nobody has ever answered.
  #peers = new Map()
  #listed
  #report
  // While `repair` runs, what events have said since it began: the peers whose state they have
  // reported, and for each peer the keys.
  #news

  /** Keeps the object `listed` up to date, and calls `report(event, peer, ...arguments)`. */
  constructor(listed, report) {
    this.#listed = listed
    this.#report = report
  }

  /** Applies an event from the agent. */
  take(event) {
    const { peer: name, key } = event
    switch (event.event) {
      case 'peer_alive':
      case 'peer_failed':
      case 'peer_left':
        this.#news?.states.add(name)
        return this.#setAlive(this.#peer(name), event.event === 'peer_alive')
      case 'peer_forgotten':
        this.#news?.states.add(name)
        this.#news?.forgotten.add(name)
        return this.#forget(this.#peer(name))
      case 'update':
        this.#news?.keysOf(name).add(key)
        return this.#update(this.#peer(name), event)
      case 'delete':
        this.#news?.keysOf(name).add(key)
        return this.#delete(this.#peer(name), event)
      case 'expire':
        this.#news?.keysOf(name).add(key)
        return this.#remove(this.#peer(name), key)
    }
  }

  /**
   * Catches up after a gap in the events, once the promise `ready` has resolved. `request(name,
   * fields)` asks the agent. A later repair replaces this one.
   *
   * Replies and events can overtake each other. So a reply only counts for what no event has
   * mentioned since the gap: everything else is kept up to date by events.
   */
  async repair(request, ready) {
    const news = new News()
    this.#news = news
    await ready
    const { members } = await request('members')
    if (this.#news !== news) return
    const others = new Map(
      members.filter(({ self }) => !self).map((member) => [member.peer, member]),
    )
    for (const [name, peer] of this.#peers) {
      if (!others.has(name) && !news.states.has(name) && news.keysOf(name).size === 0)
        this.#forget(peer)
    }
    for (const [name, { state }] of others) {
      if (!news.states.has(name)) this.#setAlive(this.#peer(name), state === 'alive')
    }
    for (const member of others.values()) {
      if (this.#news === news) await this.#repairKeys(request, member, news)
    }
    if (this.#news === news) this.#news = undefined
  }

  /** Makes a running repair ignore its remaining replies. */
  cancelRepair() {
    this.#news = undefined
  }

  async #repairKeys(request, { peer: name, generation }, news) {
    const ask = (what, fields) =>
      request(what, { peer: name, partial: true, ...fields }).catch(unlessGone)
    const isOpen = (key) =>
      this.#news === news && !news.forgotten.has(name) && !news.keysOf(name).has(key)
    const present = (await ask('keys'))?.keys ?? []
    const known = this.#peers.get(name)?.getKeys() ?? []
    const presentSet = new Set(present)
    for (const key of known) {
      if (isOpen(key) && !presentSet.has(key)) this.#delete(this.#peer(name), { key, generation })
    }
    for (const key of present) {
      if (!isOpen(key)) continue
      const entry = await ask('get', { key })
      if (!isOpen(key)) continue
      if (entry) this.#update(this.#peer(name), { ...entry, generation })
      else this.#delete(this.#peer(name), { key, generation })
    }
  }

  #peer(name) {
    return this.#peers.getOrInsertComputed(name, () => new Peer(name))
  }

  #isListed(peer) {
    return this.#listed[peer.name] === peer
  }

  #setAlive(peer, isAlive) {
    if (this.#isListed(peer)) {
      if (peer.alive === isAlive) return
      peer.alive = isAlive
      this.#report(isAlive ? 'peer_alive' : 'peer_failed', peer)
    } else if (isAlive) {
      this.#listed[peer.name] = peer
      this.#report('new_peer', peer)
      for (const [key, { value, expires }] of peer.entries)
        this.#report('update', peer, key, value, expires)
    }
  }

  #forget(peer) {
    this.#setAlive(peer, false)
    for (const key of peer.getKeys()) this.#remove(peer, key)
    if (this.#isListed(peer)) delete this.#listed[peer.name]
    this.#peers.delete(peer.name)
  }

  #update(peer, { key, value, generation, version, ttl_ms }) {
    const known = peer.entries.get(key)
    // Version 0 marks a value from before a restart.
    const isRepeated =
      known && (version === 0 || (known.generation === generation && known.version >= version))
    if (isRepeated) return
    // The original package also reports null, not undefined, for a peer's key without an expiry.
    const expires = ttl_ms === undefined ? null : Date.now() + ttl_ms
    peer.entries.set(key, { value, expires, generation, version })
    if (this.#isListed(peer)) this.#report('update', peer, key, value, expires)
  }

  #delete(peer, { key, generation }) {
    const known = peer.entries.get(key)
    if (!known || known.generation === generation) return this.#remove(peer, key)
    known.timer ??= setTimeout(() => {
      if (peer.entries.get(key) === known) this.#remove(peer, key)
    }, RESTART_MS).unref()
  }

  // The original package has no deletion, so `expire` is the only way to say that a key is gone.
  #remove(peer, key) {
    const known = peer.entries.get(key)
    if (!known) return
    peer.entries.delete(key)
    if (this.#isListed(peer)) this.#report('expire', peer, key, known.value, known.expires)
  }
}

class News {
  states = new Set()
  forgotten = new Set()
  #keys = new Map()

  keysOf(name) {
    return this.#keys.getOrInsertComputed(name, () => new Set())
  }
}

function unlessGone(error) {
  if (error.code !== 'not_found' && error.code !== 'unknown_peer') throw error
}

module.exports = { Mirror, Peer }
