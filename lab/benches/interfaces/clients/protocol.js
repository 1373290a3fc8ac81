'use strict'
// What the clients for Node.js and Seneca have in common. ../members.py describes the protocol.

const { createConnection } = require('node:net')
const { createInterface } = require('node:readline')

/**
 * Takes the value whose turn it is, and the request's arguments. Returns a list of results, if any.
 * @typedef {(value: any, ...words: string[]) => unknown} Action
 */

/** @type {unknown[]} */
let values = []
let line = Buffer.alloc(0)
/** @type {unknown} */
let tree
/** @type {import('node:net').Socket | undefined} */
let socket
/** @type {(chunk: Buffer | string) => void} */
let onData

/** @type {Record<string, Action>} */
const COMMON_ACTIONS = {
  load(_, ...texts) {
    values = texts.map(parse)
    line = Buffer.from(`${texts[0]}\n`)
    tree = JSON.parse(texts[0])
  },
  encode: () => [Buffer.from(JSON.stringify(tree))],
  decode: () => [JSON.parse(line.toString())],
  connect(_, path) {
    socket = createConnection(path).on('data', (chunk) => onData(chunk))
  },
  echo: () =>
    new Promise((resolve) => {
      let missing = line.length
      onData = (chunk) => {
        missing -= chunk.length
        if (missing === 0) resolve([])
      }
      socket?.write(line)
    }),
}

/**
 * Answers requests until the input ends.
 * @param {Record<string, Action>} ownActions
 */
async function answerRequests(ownActions) {
  const actions = { ...COMMON_ACTIONS, ...ownActions }
  let results
  for await (const request of createInterface({ input: process.stdin })) {
    const [action, count, ...words] = request.split('\t')
    if (action === 'result') {
      console.log(stringify(results))
      continue
    }
    const perform = actions[action]
    for (let left = Number(count) - 1; left >= 0; left--) {
      results = await perform(values[left % 2], ...words)
    }
    console.log('ok')
  }
  socket?.destroy()
}

/**
 * Turns alternating names and values into an object.
 * @param {string[]} words
 * @returns {Record<string, string>}
 */
function settingsFrom(words) {
  const names = words.filter((_, index) => index % 2 === 0)
  return Object.fromEntries(names.map((name, index) => [name, words[2 * index + 1]]))
}

/**
 * Parses JSON with bytes and 64-bit integers. No string in the data has a long run of digits.
 * @param {string} json
 */
function parse(json) {
  const marked = json.replace(/(?<=[,:[])-?\d{17,}(?=[,}\]])/g, '{"$$int":"$&"}')
  return JSON.parse(marked, (_, value) => {
    if (value?.$int) return BigInt(value.$int)
    return value?.$bytes ? Buffer.from(value.$bytes, 'base64') : value
  })
}

/**
 * The inverse of `parse`.
 * @param {unknown} results
 */
function stringify(results) {
  const marked = JSON.stringify(results, (_, value) => {
    if (typeof value === 'bigint') return { $int: String(value) }
    return value?.type === 'Buffer' ? { $bytes: Buffer.from(value.data).toString('base64') } : value
  })
  return marked.replace(/\{"\$int":"(-?\d+)"\}/g, '$1')
}

module.exports = { answerRequests, settingsFrom }
