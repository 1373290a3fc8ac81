// Records the results of Seneca's own packages for patterns, messages and relaxed JSON. Tests of
// crates/service compare their results with these.
//
//   npm install --prefix 3 seneca@3.38.0
//   npm install --prefix 0 seneca@0.9.3
//   node record_patterns.js 3 0
//
// writes two files, which are the same each time:
// - patrun.jsonl: on each line a list of patterns, and then messages, each with the index of the
//   pattern that patrun 7.3 finds among those that match, or -1 if none does.
// - jsonic.jsonl: on each line a text, and its value in jsonic 2.16 and in 0.2. null: it is not an
//   object, or cannot be written as JSON.
'use strict'

const fs = require('fs')
const path = require('path')

const [folder3, folder0] = process.argv.slice(2).map((folder) => path.resolve(folder))
const from = (folder, name) => require(require.resolve(name, { paths: [folder] }))
const { Patrun, Gex } = from(folder3, 'patrun')
const jsonic3 = from(folder3, 'jsonic')
const jsonic0 = from(folder0, 'jsonic')

let state = 785
/** Draws from a linear congruential generator, so that every run writes the same files. */
function below(limit) {
  state = (Math.imul(state, 1664525) + 1013904223) >>> 0
  return Math.floor((state / 2 ** 32) * limit)
}
const oneOf = (list) => list[below(list.length)]
const some = (limit, make) => Array.from({ length: below(limit + 1) }, make)

// ---- Patterns and messages

const FEW = { keys: ['a', 'b', 'c', 'd'], values: ['1', '2'], globs: ['*'] }
const GLOBS = {
  keys: ['a', 'b', 'c'],
  values: ['x', 'xy', 'xyz', ''],
  globs: ['*', 'x*', '*y', '?', 'x?', '*y*', 'x*z', '??*', 'x*y*z'],
}
const ODD = {
  keys: ['a', 'B', 'é', '\u{1f600}', '\uff21', 'a b', '10', '9', 'a.b', '\u{10000}', '\ue000'],
  values: [1, '1', '1.0', true, 'true', 0, -0, '-0', 0.1, 1e21, '1e+21', 1e-7, '1e-7', 123456789012345680000, 'é', '\u{1f600}', null, ' '],
  globs: ['?', '??', '*', '1*', '*e*', 't??e'],
}
const ESCAPES = {
  keys: ['a', 'b'],
  values: ['*', '?', '**', 'x*', 'x?y', 'x*y', 'x.y', '[x]', '(x)', 'x\ny', '^', '$', '\\', '\\*', 'a-z', '{1}'],
  globs: ['**', '*?', 'x**', 'x*?y', '***', '****', '**?', '?**?', '*?*', 'x.*', '[*]', '(*)', 'x*y', '\\*', '*\n*', '^*$', '[a-z]*', '{?}'],
}
const STRUCTURES = [[], [1, 2], ['x'], [[1, [2]], null, true], [null], {}, { a: 1 }, [{}, 'x']]
const STRUCTURES_AS_TEXT = { keys: ['a', 'b'], values: ['', '1,2', 'x', '1,2,,true', '[object Object]', '[object Object],x'], globs: [] }

function pattern(pool) {
  const pair = () => [oneOf(pool.keys), oneOf(below(3) || !pool.globs.length ? pool.values : pool.globs)]
  return Object.fromEntries(Array.from({ length: below(15) ? 1 + below(4) : 0 }, pair))
}

function message(pool) {
  const values = pool === STRUCTURES_AS_TEXT ? STRUCTURES.concat(pool.values) : pool.values.concat([null])
  const globbed = pool === ESCAPES || pool === ODD ? [] : pool.globs
  const keys = pool.keys.filter(() => below(5))
  return Object.fromEntries(keys.map((key) => [key, below(12) || !globbed.length ? oneOf(values) : oneOf(globbed)]))
}

const isGlob = (value) => /[*?]/.test(value)

/** Whether every pair of the pattern matches. This compares without the trie of patrun. */
function matches(pattern, message) {
  return Object.entries(pattern).every(([key, value]) => {
    if (value == null) return true
    if (message[key] == null) return false
    return isGlob(value) ? Gex(value).match(message[key]) : String(value) === String(message[key])
  })
}

/** The number of literal characters and of `?` wildcards. `**` and `*?` are literal. */
function specificity(value) {
  if (!isGlob(value)) return [Infinity, 0]
  const tokens = value.replace(/\*[*?]/g, 'x')
  return [tokens.replace(/[*?]/g, '').length, tokens.split('?').length]
}

/**
 * Sorts patterns so that patrun, which tries globs in the order of insertion, tries the most
 * specific one first.
 */
function mostSpecificFirst(a, b) {
  const pairs = (pattern) => Object.keys(pattern).filter((key) => pattern[key] != null).sort().map((key) => [key, String(pattern[key])])
  const [left, right] = [pairs(a), pairs(b)]
  for (let i = 0; i < Math.min(left.length, right.length); i++) {
    const [[key, value], [otherKey, other]] = [left[i], right[i]]
    if (key !== otherKey) return key < otherKey ? -1 : 1
    if (value === other) continue
    const [one, two] = [specificity(value), specificity(other)]
    return two[0] - one[0] || two[1] - one[1] || (value < other ? -1 : 1)
  }
  return left.length - right.length
}

function recordPatrun(pool, sets, messages) {
  return Array.from({ length: sets }, () => {
    const patterns = Array.from({ length: 2 + below(7) }, () => pattern(pool)).sort(mostSpecificFirst)
    const answers = Array.from({ length: messages }, () => {
      const sent = message(pool)
      const patrun = Patrun({ gex: true })
      patterns.forEach((pattern, index) => matches(pattern, sent) && patrun.add(pattern, index))
      return [sent, patrun.find(sent) ?? -1]
    })
    return [patterns, ...answers]
  })
}

const patrun = [
  ...recordPatrun(FEW, 120, 10),
  ...recordPatrun(GLOBS, 120, 10),
  ...recordPatrun(ODD, 60, 10),
  ...recordPatrun(ESCAPES, 60, 10),
  ...recordPatrun(STRUCTURES_AS_TEXT, 20, 10),
]

// ---- Relaxed JSON

const TEXTS = [
  'role:api,cmd:add,left:2,right:3', '{role:api,cmd:add}', '{role:api,cmd:add', 'role:api}', 'role:api,', 'role:api,,cmd:add', ',role:api',
  '{}', '{,a:1}', 'a:', 'a:,b:1', '{a:}', ' a : 1 , b : 2 ', 'a:b c', 'a:1 b:2', 'a:1\nb:2', 'a:1\r\nb:2', 'a:1 2', 'a b:1', 'a:"x" b:1',
  'a:"x"y', 'a:x"y', "a:it's", "a:'it''s'", "a:'it\\'s'", 'a:true x', 'a:[1 2]', 'a:[1,,2]', 'a:[,1]', 'a:[1,]', 'a:[]', 'a:[ ]', 'a:[a:1]',
  'a:{b:{c:[{d:e}]}}', 'a:{b:1},a:{c:2}', 'a:1,a:2', 'a:b:1', 'a:127.0.0.1:80', 'a:http://x/y', 'a:x#y', 'a:x//y', 'a:x/*y*/', 'a:/x/y', 'a:1 #x',
  'a:`x`', '`a`:1', 'a:"\\n\\t\\b\\f\\r\\/\\\\\\""', 'a:"\\u0041\\ud83d\\ude00"', 'a:"\\x41"', 'a:"\\q"', 'a:"\n"', 'a:"x', "a:'", '"a":1', "'a b':1",
  '"":1', ':1', '{a}', 'a', 'a,b', '[1,2]', '1', 'true', '"a"', '{a:1}}', '{a:1}x', '{{a:1}}', '{a:1},{b:2}', 'a:x{y', 'a:x[y', 'a:x]y', 'a:]',
  'a:{},b:1', 'a:[1]b:2', 'a:{b:1}c:2', 'a$:1', '$a:1', 'a*:1', 'a.b:1', 'a-b:1', 'a/b:1', 'é:1', '日本:語', '😀:😀', '__proto__:1', 'true:1',
  '1.0:2', 'a:x;y', 'a:x=y', 'a:(x)', 'a:<x>', 'a:@x', 'a:*', 'a:ab*', 'a:?', 'a:x\\y', 'a:%20', 'a:!x', 'a:x|y&z', 'a:\tb', 'a:\nb', 'a\n:1',
]
const NUMBERS = ['0', '1', '017', '00', '12', '1_000', '1_', '_1', '1__0', '0x10', '0xfF', '0X10', '0x', '0b11', '0b2', '0o17', '0o8', '0x1_0', '0x_1']
const FRACTIONS = ['', '.', '.5', '.50', '.5_0', '.5_', '._5', '._', '..5', '.5.5', '.0']
const EXPONENTS = ['', 'e3', 'E+3', 'e-3', 'e', 'e1_0', 'e+', 'e1.5', 'e-7', 'x']
for (const sign of ['', '-', '+', '--'])
  for (const number of ['', ...NUMBERS])
    for (const fraction of FRACTIONS)
      for (const exponent of EXPONENTS) if (below(12) === 0) TEXTS.push(`a:${sign}${number}${fraction}${exponent}`)
const PIECES = ['a', 'b', '1', 'x y', ':', ':', ':', ',', ',', '{', '}', '[', ']', '"', "'", '"q"', "'q'", ' ', 'true', 'null', '\\', '-', '.', '\n']
for (let i = 0; i < 900; i++) TEXTS.push('a:1,b:' + some(7, () => oneOf(PIECES)).join(''))

function read(jsonic, text) {
  try {
    const result = jsonic(text)
    const json = JSON.stringify(result, (_, value) => (Number.isFinite(value) || typeof value !== 'number' ? value : { infinite: true }))
    const isObject = result !== null && typeof result === 'object' && !Array.isArray(result)
    return isObject && !json.includes('infinite') ? result : null
  } catch (_) {
    return null
  }
}

const jsonic = [...new Set(TEXTS)].map((text) => [text, read(jsonic3, text), read(jsonic0, text)])

const recorded = path.join(__dirname, '../../crates/service/tests/recorded')
const write = (name, lines) => fs.writeFileSync(path.join(recorded, name), lines.map((line) => JSON.stringify(line) + '\n').join(''))
write('patrun.jsonl', patrun)
write('jsonic.jsonl', jsonic)
