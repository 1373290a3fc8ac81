'use strict'
// A slow but plain serializer and parser, which conversions.test.js compares values.js with.

const { isBoxedPrimitive, isUint8Array } = require('node:util').types

const BYTES_KEY = '$bytes'
// No call or value can be nested this deeply, so this only catches cycles.
const MAX_DEPTH = 128
// The fields of the line protocol that hold the application's data.
const DATA_FIELDS = new Set(['value', 'values', 'message', 'result', 'custom', 'details'])
const CONVERSIONS = new Map([
  ['Date', 'with toISOString() or getTime()'],
  ['Map', 'with Object.fromEntries()'],
  ['Set', 'with Array.from()'],
  ['ArrayBuffer', 'with Buffer.from()'],
])

/** Writes the value of a key or a topic's message, or throws a `TypeError`. */
function jsonOf(key, value) {
  return new Writer(`the value of ${key}`).write(value)
}

/** Like `jsonOf`, for part of a call. It follows `JSON.stringify` where that loses no content. */
function callJsonOf(what, value) {
  if (value === undefined || value === null) return undefined
  return { text: new Writer(what, { isCall: true }).write(value) }
}

/** Parses a line from the agent, with bytes as `Buffer` and large integers as `BigInt`. */
function parseLine(line) {
  const parsed = JSON.parse(line)
  // In this twin, the integers that a number can only approximate are strings.
  const twin = JSON.parse(line, (_, value, { source = '' }) => (isUnsafeInteger(source) ? source : value))
  const pending = [{ object: parsed, twin }]
  while (pending.length > 0) {
    const { object, twin, isInData } = pending.pop()
    for (const [key, item] of Object.entries(object)) {
      const isData = isInData || DATA_FIELDS.has(key)
      if (typeof item === 'object' && item !== null) {
        const bytes = isData && bytesOf(item)
        if (bytes) object[key] = bytes
        else pending.push({ object: item, twin: twin[key], isInData: isData })
      } else if (isData && item !== twin[key]) {
        object[key] = BigInt(twin[key])
      }
    }
  }
  return parsed
}

class Writer {
  #what
  #isCall

  constructor(what, { isCall = false } = {}) {
    this.#what = what
    this.#isCall = isCall
  }

  write(value, depth = 0) {
    if (depth > MAX_DEPTH) this.#refuse('it is nested too deeply, or contains itself; flatten it')
    if (this.#isCall) value = simplified(value) ?? null
    switch (typeof value) {
      case 'boolean':
        return String(value)
      case 'string':
        return this.#string(value)
      case 'number':
        return this.#number(value)
      case 'bigint':
        return this.#bigint(value)
      case 'object':
        return value === null ? 'null' : this.#object(value, depth + 1)
      default:
        return this.#refuse(`the type ${typeof value} is not supported; use null, or leave it out`)
    }
  }

  #string(text) {
    if (/\p{Surrogate}/u.test(text)) {
      this.#refuse('a string contains a lone surrogate; call toWellFormed(), or use a Buffer')
    }
    return JSON.stringify(text)
  }

  #number(number) {
    if (!Number.isFinite(number)) {
      this.#refuse('NaN and Infinity are not supported; use null or a string instead')
    }
    if (Object.is(number, -0)) return '-0.0'
    // Without an exponent, it would come back as a BigInt.
    return Math.abs(number) > Number.MAX_SAFE_INTEGER ? number.toExponential() : String(number)
  }

  #bigint(integer) {
    if (!fits64Bits(integer)) this.#refuse("a BigInt doesn't fit in 64 bits; write it as a string")
    if (Number.isSafeInteger(Number(integer)) && !this.#isCall) {
      this.#refuse('a BigInt below 2^53 would come back as a number; use Number() or String()')
    }
    return String(integer)
  }

  #object(object, depth) {
    if (Array.isArray(object)) {
      return `[${Array.from(object, (item) => this.write(item, depth)).join(',')}]`
    }
    if (isUint8Array(object)) return `{"${BYTES_KEY}":"${Buffer.from(object).toString('base64')}"}`
    if (!(this.#isCall ? isRecord(object) : isPlain(object))) {
      const name = object.constructor?.name || 'a class'
      const how = CONVERSIONS.get(name) ?? 'to a plain object, an array, a string or a Buffer'
      this.#refuse(`an instance of ${name} would come back as something else; convert it ${how}`)
    }
    let entries = Object.entries(object)
    if (this.#isCall) entries = entries.filter(([, item]) => item !== undefined)
    if (entries.length === 1 && bytesOf(Object.fromEntries(entries))) {
      const problem = `an object with only the key ${BYTES_KEY} would be read as bytes`
      this.#refuse(`${problem}; pass a Buffer, or rename the key`)
    }
    const pairs = entries.map(([key, item]) => `${this.#string(key)}:${this.write(item, depth)}`)
    return `{${pairs.join(',')}}`
  }

  #refuse(problem) {
    throw new TypeError(`${this.#what} cannot be sent: ${problem}`)
  }
}

/** Applies `toJSON`, as for a `Date`, and unwraps a boxed primitive. */
function simplified(value) {
  if (typeof value?.toJSON === 'function' && !isUint8Array(value)) return value.toJSON()
  return isBoxedPrimitive(value) ? value.valueOf() : value
}

function isPlain(object) {
  // Jest and `node:vm` have an `Object.prototype` of their own.
  const prototype = Object.getPrototypeOf(object)
  return prototype === null || Object.getPrototypeOf(prototype) === null
}

/** Whether JSON can represent this object by its fields. It can't for a `Map` or an `Error`. */
function isRecord(value) {
  const isObject = Object.prototype.toString.call(value) === '[object Object]'
  return isObject && (isPlain(value) || Object.keys(value).length > 0)
}

/** The bytes that an object stands for, if any. */
function bytesOf(object) {
  const text = object[BYTES_KEY]
  if (typeof text !== 'string' || Object.keys(object).length !== 1) return undefined
  const bytes = Buffer.from(text, 'base64')
  return bytes.toString('base64') === text ? bytes : undefined
}

/** `JSON.stringify` writes 1e20 like an integer, which the agent would refuse as too large. */
function stringify(value) {
  const fit = (token) => {
    const isTooLarge = isUnsafeInteger(token) && !fits64Bits(BigInt(token))
    return isTooLarge ? Number(token).toExponential() : token
  }
  return JSON.stringify(value)?.replace(/"(?:\\.|[^"\\])*"|-?\d[\d.eE+-]*/g, fit)
}

function fits64Bits(integer) {
  return integer >= -(2n ** 63n) && integer < 2n ** 64n
}

function isUnsafeInteger(token) {
  // Converting millions of digits to a BigInt would block the process.
  return /^-?\d{16,10000}$/.test(token) && !Number.isSafeInteger(Number(token))
}

module.exports = { callJsonOf, jsonOf, parseLine, stringify }
