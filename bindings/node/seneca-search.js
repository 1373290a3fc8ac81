'use strict'
// Finds the action for one message by the rule for absent actions in docs/reference/CALLS.md.
// The process's list of patterns may be out of date, so the agent has the last word.

/** @typedef {import('./seneca-router').Pattern} Pattern */
/** @typedef {import('./seneca-router').Routes} Routes */
/** @typedef {import('./seneca-router').Directory} Directory */
/** @typedef {import('./seneca-router').Fields} Fields */

/**
 * The patterns to choose from: the listed or else the departed ones, apart from those `ignored`.
 * @typedef {{ ignored: Pattern[], isDeparted?: boolean }} Among
 */

/**
 * @typedef {object} Target
 * @property {Pattern} [remote]
 * @property {Pattern[]} [skip] The patterns that a call to `remote` must pass over.
 * @property {import('./seneca-router').Action} [local] The action to run if nothing is `remote`.
 * @property {boolean} [isBlocked]
 * @property {Pattern} [standsFor] For a fallback, the pattern whose call it takes.
 * @property {true} [hasFallback] The call should fail rather than wait for a handler.
 * @property {boolean} [hasSuccessor] If the call is refused, another last resort is left.
 * @property {true} [isDeparted] The call only asks the agent about a departed pattern.
 */

// The errors after which the agent repeats an idempotent call at another provider.
const LOST = ['connection_lost', 'stopped']

class Search {
  #routes
  #directory
  #msg
  #find
  #madeBy
  /**
   * The patterns that the agent has said are neither offered nor recorded.
   * @type {Pattern[]}
   */
  #gone = []
  /**
   * The patterns that had no provider left for a call with `hasFallback`.
   * @type {Pattern[]}
   */
  #unserved = []
  /**
   * The patterns in `#unserved` that may still have a handler, for example on a drained member.
   * @type {Pattern[]}
   */
  #declined = []
  /**
   * The error for the first of the gone patterns that the agent remembers.
   * @type {Error | undefined}
   */
  #departure
  /**
   * The error of a try after which an idempotent call may have run.
   * @type {Error | undefined}
   */
  #lost

  /**
   * @param {Routes} routes
   * @param {Directory} directory
   * @param {Fields} msg
   * @param {(among: Among) => Target} find
   * @param {string[]} [madeBy] The patterns of the actions that have led to the message.
   */
  constructor(routes, directory, msg, find, madeBy = []) {
    this.#madeBy = madeBy
    this.#routes = routes
    this.#directory = directory
    this.#msg = msg
    this.#find = find
  }

  /** The target that the message belongs to, whether or not it has a provider. */
  get best() {
    return this.#find({ ignored: this.#gone })
  }

  /**
   * The target to try now. Throws if only a departed pattern matches.
   * @returns {Target}
   */
  next() {
    const { best } = this
    if (!best.remote) return best.local ? best : this.#lastResort()
    const fallbacks = this.fallbacksFor(best.remote)
    if (fallbacks.length === 0) return best
    const targets = this.#routes.isAbsent(best.remote) ? fallbacks : [best, ...fallbacks]
    const untried = targets.find(({ remote }) => !remote?.isAmong(this.#unserved))
    if (untried) return { ...untried, hasFallback: true }
    // None has a provider in service. If none has a handler at all, the call waits for the best.
    const [lastResort, successor] = targets.filter(({ remote }) => remote?.isAmong(this.#declined))
    return lastResort ? { ...lastResort, hasSuccessor: Boolean(successor) } : targets[0]
  }

  /**
   * The fallbacks that come right after a pattern, up to the first action that isn't one.
   * @param {Pattern} best
   * @returns {Target[]}
   */
  fallbacksFor(best) {
    const routes = this.#routes
    // Observers' messages go to all of them, and the agent has no fallbacks for such calls.
    const isObserved = (/** @type {Pattern} */ pattern) => this.#directory.isObserved(pattern)
    if (!routes.hasFallbacks || (isObserved(best) && !routes.isAbsent(best))) return []
    const ignored = [...this.#gone, ...routes.absentFor(this.#msg), best]
    const fallbacks = []
    for (;;) {
      const target = { ...this.#find({ ignored }), standsFor: best }
      const { remote, local } = target
      // As a fallback, such an action would send the same message again.
      if (this.#madeBy.includes(remote?.name ?? local?.pattern)) return fallbacks
      if (local && routes.localFallbacks.has(local.pattern)) return [...fallbacks, target]
      if (!remote || !routes.isRemoteFallback(remote) || isObserved(remote)) return fallbacks
      fallbacks.push(target)
      ignored.push(remote)
    }
  }

  /**
   * Learns from the `error` of a call to `remote`, and throws it unless another try may succeed.
   * @param {Pattern} remote
   * @param {Target} target
   * @param {any} error
   */
  async recover(remote, { hasFallback, hasSuccessor, standsFor }, error) {
    if (hasSuccessor && error.notRun && error.code !== 'act_not_found') {
      this.#declined = this.#declined.filter(({ name }) => name !== remote.name)
      return
    }
    if (hasFallback && this.#msg.idempotent$ && LOST.includes(error.code) && !error.notRun) {
      this.#lost = error
      this.#unserved.push(remote)
      return
    }
    if (error.code !== 'act_not_found' || !error.notRun) throw error
    const { absent, recorded } = error.details ?? {}
    const isRecorded = absent !== undefined && recorded !== false
    // The call belongs to a more specific pattern that this process hasn't heard of yet.
    if (isRecorded && this.#directory.parse(absent).name !== remote.name) throw error
    const refreshed = this.#directory.refresh()
    if (hasFallback) {
      this.#unserved.push(remote)
      if (absent === undefined) this.#declined.push(remote)
      // Its remaining providers may not be fallbacks, and a call never skips those.
      if (standsFor) await refreshed
      return
    }
    // A new agent can't know what was absent before it started.
    if (isRecorded || this.#routes.isUnconfirmed(remote)) throw error
    if (absent === undefined) this.#routes.departed.forget(remote)
    else this.#departure ??= error
    this.#gone.push(remote)
  }

  /**
   * Keeps an error from saying that nothing has run, if an earlier try may have.
   * @param {any} error
   */
  mostTruthful(error) {
    return (error.notRun && this.#lost) || error
  }

  /** @returns {Target} */
  #lastResort() {
    if (this.#departure) throw this.#departure
    return { ...this.#find({ ignored: this.#gone, isDeparted: true }), isDeparted: true }
  }
}

module.exports = { Search }
