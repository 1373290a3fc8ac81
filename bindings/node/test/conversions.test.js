'use strict'
// Compares values.js with reference-values.js on random data. To keep going with further seeds:
//
//     FUZZ_SECONDS=600 FUZZ_SEED=2 node bindings/node/test/conversions.test.js

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { runInNewContext } = require('node:vm')
const values = require('../values')
const reference = require('./reference-values')

const FIRST_SEED = Number(process.env.FUZZ_SEED ?? 0) * 2 ** 24
const FUZZ_MS = Number(process.env.FUZZ_SECONDS ?? 0) * 1000
const SEEDS = 5000

const EDGES = [0n, 10n ** 15n, 9n * 10n ** 15n, 2n ** 53n, 2n ** 63n, 2n ** 64n, 10n ** 21n]
const FLOATS = [-0, 0.1 + 0.2, 5e-324, 1e-7, 1e300, Number.MAX_VALUE, NaN, -Infinity]
const KEYS = ['a', 'b', '0', '7', '__proto__', 'toJSON', 'constructor', '$bytes', 'value', 'result']
const PIECES = [
  ...['"', '\\', '\\"', ':', ',', '[', ']', '{', '}', ' ', '\n', '\0', '-', '.', 'e', 'E+', '0'],
  ...['é', '漢', '😀', '$&', '$bytes', 'AP8=', '"\\ud800"', '\\ud800', '9007199254740993'],
]

class Row {}

/** Makes the same data for the same seed. Its getters and `toJSON` change with every use. */
class Random {
  #state

  constructor(seed) {
    this.#state = seed
  }

  below(limit) {
    this.#state = (this.#state + 0x9e3779b9) | 0
    const mixed = Math.imul(this.#state ^ (this.#state >>> 16), 0x85ebca6b)
    return (Math.imul(mixed ^ (mixed >>> 13), 0xc2b2ae35) >>> 8) % limit
  }

  pick(items) {
    return items[this.below(items.length)]
  }

  several(make) {
    return Array.from({ length: this.below(5) }, make)
  }

  integer() {
    return (this.pick(EDGES) + BigInt(this.below(5) - 2)) * this.pick([1n, -1n])
  }

  float() {
    if (this.below(3) === 0) return this.pick(FLOATS)
    return (this.below(1e6) / 7) * 10 ** (this.below(40) - 20)
  }

  string() {
    if (this.below(50) === 0) return this.pick(['\ud800', '\udc00', 'a\ud83d'])
    return this.several(() => (this.below(5) ? this.pick(PIECES) : this.integer())).join('')
  }

  key() {
    return this.below(4) ? this.pick(KEYS) : this.string()
  }

  bytes() {
    return Buffer.from(this.several(() => this.below(256)))
  }

  value(depth = 0) {
    if (this.below(25) === 0) return this.oddity(depth)
    if (this.below(5) > depth) {
      return this.below(3) ? this.object(depth) : this.several(() => this.value(depth + 1))
    }
    return this.pick([
      () => this.pick([null, true, false, 1, 'AP8=']),
      () => this.integer(),
      () => Number(this.integer()),
      () => this.float(),
      () => this.string(),
      () => this.bytes(),
    ])()
  }

  object(depth) {
    const object = this.below(10) ? {} : this.pick([new Row(), Object.create(null)])
    this.several(() => {
      const value = this.value(depth + 1)
      const field = this.below(10) ? { value } : { get: onlyOnce(value) }
      const enumerable = this.below(20) > 0
      Object.defineProperty(object, this.key(), { ...field, enumerable, configurable: true })
    })
    return object
  }

  oddity(depth) {
    const inner = () => this.value(depth + 1)
    const wrap = (item) => this.pick([[item], { item }])
    return this.pick([
      () => this.pick([undefined, Symbol.iterator, () => {}, new Map(), new Error(), Array(2)]),
      () => this.pick([new Date(0), new Date(NaN), new Float32Array(1), new ArrayBuffer(1)]),
      () => Object(this.pick([1, -0, 'AP8=', true, 2n ** 60n])),
      () => new Uint8Array([1, 2, 3]).subarray(this.below(4)),
      () => ({ $bytes: this.bytes().toString('base64'), ...(this.below(2) && { a: undefined }) }),
      () => ({ toJSON: onlyOnce(inner()) }),
      () => Object.assign([inner()], { toJSON: onlyOnce(inner()) }),
      () => new Proxy(wrap(inner()), {}),
      () => FOREIGN,
      () => Array.from({ length: 122 + this.below(10) }).reduce(wrap, inner()),
    ])()
  }

  /** JSON as another program may write it, with spaces, escapes and repeated keys. */
  json(depth = 0) {
    const space = () => this.pick(['', '', '', ' ', '\t\r'])
    const field = () => `${JSON.stringify(this.key())}${space()}:${this.json(depth + 1)}`
    const containers = [
      () => `[${this.several(() => this.json(depth + 1))}]`,
      () => `{${this.several(field)}}`,
    ]
    const scalars = [
      () => this.pick(['null', 'true', '-0', '-0.0', '1', '"AP8="']),
      () => `${this.integer()}`,
      () => `${this.integer()}${this.pick(['.0', 'e0', 'E-3', '.12345678901234567890'])}`,
      () => `1${this.pick(['e', 'E-', 'e+', '.'])}00000000000000000002`,
      () => '9'.repeat(this.below(100) ? 1 + this.below(25) : 9999 + this.below(3)),
      () => JSON.stringify(this.float()),
      () => JSON.stringify(this.string()),
      () => `{"${this.pick(['$', '\\u0024'])}bytes":"${this.bytes().toString('base64')}"}`,
    ]
    return space() + this.pick(this.below(5) > depth ? containers : scalars)() + space()
  }

  line() {
    const name = this.pick(['value', 'message', 'result', 'found'])
    return `{"call":${this.integer()},"${name}":${this.json()}}`
  }

  mutate(text) {
    const start = this.below(text.length)
    return text.slice(0, start) + this.pick(['', ...PIECES]) + text.slice(start + this.below(3))
  }
}

const FOREIGN = runInNewContext('({ list: [1, { a: 2 }] })')

function onlyOnce(value) {
  const values = [value]
  return () => (values.length > 0 ? values.pop() : 'read twice')
}

function outcomeOf(convert) {
  try {
    return { result: convert() }
  } catch ({ name, message }) {
    return { name, message }
  }
}

/** Checks that both modules give the same result or error, and that there are many of each. */
function compare(convert, fuzzMs = 0) {
  const end = performance.now() + fuzzMs
  let count = 0
  let refusals = 0
  for (; count < SEEDS || performance.now() < end; count++) {
    const seed = FIRST_SEED + count
    const actual = outcomeOf(() => convert(values, new Random(seed)))
    const expected = outcomeOf(() => convert(reference, new Random(seed)))
    assert.deepEqual({ seed, ...actual }, { seed, ...expected })
    if (actual.name) refusals++
  }
  assert(refusals > count / 20 && refusals < count * 0.8, `${refusals} of ${count} were refused`)
  return `${count} inputs, ${refusals} refused`
}

test('values are written and refused as by the reference', (t) => {
  const write = ({ jsonOf }, random) => jsonOf('k', random.value(random.below(4)))
  t.diagnostic(compare(write, FUZZ_MS / 6))
})

test('calls are written and refused as by the reference', (t) => {
  const write = ({ callJsonOf }, random) => callJsonOf('it', random.value(random.below(4)))?.text
  t.diagnostic(compare(write, FUZZ_MS / 6))
})

test("Seneca's messages are written as by the reference", (t) => {
  t.diagnostic(compare(({ stringify }, random) => stringify(random.value(2)), FUZZ_MS / 6))
})

test('lines, some of them damaged, are read as by the reference', (t) => {
  const read = ({ parseLine }, random) => {
    const line = random.line()
    return parseLine(random.below(2) ? line : random.mutate(line))
  }
  t.diagnostic(compare(read, FUZZ_MS / 2))
})

test('a result can be nested more deeply than the stack', () => {
  const depth = 100_000
  const json = `${'['.repeat(depth)}9007199254740993${']'.repeat(depth)}`
  let { result } = values.parseLine(`{"result":${json}}`)
  for (let level = 0; level < depth; level++) result = result[0]
  assert.equal(result, 9007199254740993n)
})

test('a value is serialized in one piece', (t) => {
  const rows = Array(100).fill({ name: 'a', id: 2n ** 60n, bytes: Buffer.alloc(1) })
  const { mock } = t.mock.method(JSON, 'stringify')
  values.jsonOf('k', rows)
  assert(mock.callCount() <= 2)
})

test('a line without large integers is only read by JSON.parse', (t) => {
  const message = { id: '12345678901234567890', at: 1234567890123456, score: 0.1 + 0.2 }
  const line = JSON.stringify({ call: Number.MAX_SAFE_INTEGER, message })
  const parse = t.mock.method(JSON, 'parse').mock
  const replace = t.mock.method(String.prototype, 'replace').mock
  values.parseLine(line)
  assert.deepEqual([parse.callCount(), replace.callCount()], [1, 0])
})
