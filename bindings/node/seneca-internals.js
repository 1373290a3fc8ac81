'use strict'
// Everything that depends on Seneca's internals. None of it writes to Seneca's router, where other
// members' patterns would change how the application's own patterns match.

const VERSIONS = /^(3\.38\.\d+|4\.0\.0-rc5)$/
const INTERNALS = ['order.add.add', 'private$.actdef', 'private$.ge.gate', 'private$.stats.actmap']

/** For each instance, the hooks of its latest member, such as a second try after a failed start. */
const installed = new WeakMap()

class Internals {
  #seneca

  constructor(seneca) {
    const advice = 'Gossip(seneca) needs an instance of Seneca 3.38 or 4.0.0-rc5'
    if (!seneca?.root) throw new TypeError(advice)
    if (!VERSIONS.test(seneca.version)) throw new TypeError(`${advice}, not ${seneca.version}`)
    for (const path of INTERNALS) {
      const value = path.split('.').reduce((object, key) => object?.[key], seneca.root)
      if (!value) throw new TypeError(`${advice}, unmodified; this one has no ${path}`)
    }
    this.#seneca = seneca.root
  }

  /**
   * `choose(delegate, msg, local)` returns the action that runs a message. `adopt(action, fields,
   * isStrict)` gets each action, now and when one is added. `prepare` replaces the functions `run`
   * and `onTimeout` of each message that is queued.
   */
  install(hooks) {
    const seneca = this.#seneca
    if (!installed.has(seneca)) {
      this.#interceptFind()
      this.#interceptQueue(seneca.private$.ge)
      seneca.order.add.add({ name: 'grapevine', exec: ({ data }) => this.#adopt(data.actdef) })
    }
    installed.set(seneca, hooks)
    for (const action of Object.values(seneca.private$.actdef)) if (action.raw) this.#adopt(action)
  }

  /** Lets `around(original, ...args)` stand in for one of Seneca's methods. */
  interceptMethod(name, around) {
    const original = this.#seneca[name]
    this.#seneca[name] = function (...args) {
      return around(() => original.apply(this, args), ...args)
    }
  }

  /** The action that plain Seneca would run for a message, if any. */
  findLocal(msg) {
    return this.#seneca.find(msg, { exact: false })
  }

  /** The first of an action's local priors that has another pattern, if any. */
  generalPriorOf(action) {
    let prior = action.priordef
    while (prior?.raw && prior.pattern === action.pattern) prior = prior.priordef
    return prior?.raw && prior
  }

  /** Creates an action that is not in the router, and calls `run({seneca, msg, meta, reply})`. */
  define({ pattern, plugin = {} }, run) {
    function func(msg, reply) {
      run({ seneca: this, msg, meta: this.private$.act.meta, reply })
    }
    const id = `grapevine/${pattern}`
    this.#countCalls(pattern)
    const { name: plugin_name, tag: plugin_tag, fullname: plugin_fullname } = plugin
    const origin = { plugin, plugin_name, plugin_tag, plugin_fullname }
    return { id, name: 'remote', func, pattern, client: true, rules: {}, priorpath: '', ...origin }
  }

  /** Names the pattern that a held message has gone to, for Seneca's errors and logs. */
  rename({ seneca, meta }, pattern) {
    this.#countCalls(pattern)
    seneca.private$.act.def.pattern = pattern
    meta.pattern = pattern
  }

  /** Makes `run` the prior of an action, unless that has a local one. */
  appendPrior(action, run) {
    if (action.priordef?.raw) return
    action.priordef = { ...this.define({ pattern: '' }, run), id: `grapevine/after/${action.id}` }
    this.#seneca.private$.actdef[action.priordef.id] = action.priordef
  }

  /**
   * Hands a message to a local action, as if that were a prior, so that subscribers don't see it
   * twice. Without an action, Seneca applies `default$` or fails with `act_not_found`.
   */
  runLocally(action, { seneca, msg, reply }, timeout$) {
    seneca.act({ ...msg, timeout$, prior$: action?.id ?? 'grapevine/none' }, reply)
  }

  /** The pattern of the action that `seneca.close()` runs. */
  get closePattern() {
    return this.#seneca.version.startsWith('3') ? 'role:seneca,cmd:close' : 'sys:seneca,cmd:close'
  }

  #countCalls(pattern) {
    this.#seneca.private$.stats.actmap[pattern] ??= { calls: 0, done: 0, fails: 0, time: {} }
  }

  #interceptFind() {
    const seneca = this.#seneca
    const find = seneca.find.bind(seneca)
    // Seneca also calls `find` to choose the prior of a new action, and with flags for `has`.
    let isAdding = false
    const beforePrior = () => void (isAdding = true)
    seneca.order.add.add({ name: 'grapevine_prior', before: 'prior', exec: beforePrior })
    seneca.find = function (msg, flags) {
      const isMessage = !isAdding && !flags && typeof msg === 'object' && msg !== null
      isAdding = false
      const local = find(msg, flags)
      return isMessage ? installed.get(seneca).choose(this, msg, local) : local
    }
  }

  #interceptQueue(executor) {
    const { add, gate } = executor
    executor.gate = () => this.#interceptQueue(gate())
    executor.add = (work) => {
      const { prepare } = installed.get(this.#seneca)
      const { run, onTimeout } = prepare({ run: work.fn, onTimeout: work.ontm })
      return add(Object.assign(work, { fn: run, ontm: onTimeout }))
    }
    return executor
  }

  #adopt(action) {
    // An action that another one `handle`s isn't in the router.
    if (action.priorpath && !action.priordef) return
    const isStrict = action.raw.strict$?.add ?? this.#seneca.options().strict.add
    installed.get(this.#seneca).adopt(action, action.raw, isStrict)
  }
}

/** Whether a message must run in this process, and without waiting for the cluster. */
function staysLocal({ fixedmeta }, msg) {
  const isBuiltIn = msg.role === 'seneca' || msg.sys === 'seneca'
  return isBuiltIn || msg.local$ || msg.direct$ || fixedmeta?.local || fixedmeta?.direct
}

module.exports = { Internals, staysLocal }
