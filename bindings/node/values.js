'use strict'
// Converts values to and from JSON. A value either comes back as it went in, or is refused.

const { isBoxedPrimitive, isUint8Array } = require('node:util').types
const { refused } = require('./errors')

const BYTES_KEY = '$bytes'
// No call or value can be nested this deeply, so this only catches cycles.
const MAX_DEPTH = 128
// The fields of the line protocol that hold the application's data.
const DATA_FIELDS = new Set(['value', 'values', 'message', 'result', 'custom', 'details'])
// Limits the memory for one request. The agent has its own, lower limits for values and messages.
const MAX_LINE_BYTES = 64 << 20
const MIN_INTEGER = -(2n ** 63n)
const MAX_INTEGER = 2n ** 64n - 1n
// An integer that may be beyond 2^53. Converting millions of digits would block the process.
const LONG_INTEGER = /(?<![\d.eE+"-])-?(?:9\d{15}|\d{17,10000})(?![\d.eE])/g
// Each of those contains this, which V8 finds much faster, but only if the digits are spelled out.
const MANY_DIGITS = new RegExp('\\d'.repeat(16))
// Stands in for what `JSON.stringify` cannot write. Data with a lone surrogate is refused, so it
// can't be mistaken for this. A number follows, because a copy may list its keys in another order.
// `JSON.rawJSON` would do for numbers, but bytes take three times as long without a placeholder.
const PLACEHOLDER = '\ud800'
const PLACEHOLDERS = /"\\ud800(\d+)"/g
const QUOTE = '"'.charCodeAt(0)
const BACKSLASH = '\\'.charCodeAt(0)
const CONVERSIONS = new Map([
  ['Date', 'with toISOString() or getTime()'],
  ['Map', 'with Object.fromEntries()'],
  ['Set', 'with Array.from()'],
  ['ArrayBuffer', 'with Buffer.from()'],
])

/** JSON text that goes into a request as it is. */
class Json {
  constructor(text) {
    this.text = text
  }
}

/** Writes the value of a key or a topic's message, or throws a `TypeError` or `value_too_large`. */
function jsonOf(key, value) {
  return new Check(`the value of ${key}`).jsonOf(value)
}

/** Like `jsonOf`, for part of a call. It follows `JSON.stringify` where that loses no content. */
function callJsonOf(what, value) {
  if (value === undefined || value === null) return undefined
  return new Json(new Check(what, { isCall: true }).jsonOf(value))
}

/**
 * A key without a value stays in the pattern as null, or else the call's data could fill it in. A
 * prior gets a message that has already been received, whose large numbers can only be floats.
 */
function patternJsonOf(pattern, { isPrior = false } = {}) {
  if (typeof pattern !== 'object' || pattern === null) return callJsonOf('the message', pattern)
  // A getter of a class would be left out, too.
  if (!isPlain(pattern)) throw new TypeError('a pattern must be a string or a plain object')
  const kept = ([key, value]) => [key, key.endsWith('$') ? value : (simplified(value) ?? null)]
  const pairs = Object.entries(pattern).map(kept)
  for (const [key, value] of pairs) {
    const problem = !isPrior && !key.endsWith('$') && whyNotExact(key, value)
    if (problem) throw new TypeError(problem)
  }
  return callJsonOf('the message', Object.fromEntries(pairs))
}

/** Why a pattern can't have this value, if it is a number that could pass for another one. */
function whyNotExact(key, value) {
  if (typeof value === 'bigint' && !fits64Bits(value)) {
    return `the integer in \`${key}\` doesn't fit in 64 bits; put it in quotes`
  }
  if (typeof value !== 'number' || Math.abs(value) <= Number.MAX_SAFE_INTEGER) return undefined
  if (!Number.isFinite(value)) return `the number in \`${key}\` is NaN or infinite; use a string`
  return (
    `the number in \`${key}\` is beyond 2^53, so JavaScript may have rounded it; use a BigInt or ` +
    "a string, or pass it as a call's data"
  )
}

/** Writes an object. Fields that aren't `Json` yet follow the rules of `JSON.stringify`. */
function objectOf(fields) {
  let pairs = ''
  for (const name of Object.keys(fields)) {
    const field = fields[name]
    if (field === undefined) continue
    const text = field instanceof Json ? field.text : stringify(field)
    if (text !== undefined) pairs += `${pairs && ','}${JSON.stringify(name)}:${text}`
  }
  return new Json(`{${pairs}}`)
}

/** The error for a request that is too long to be sent at all. */
function tooLarge(code, what) {
  const size = `over ${MAX_LINE_BYTES} bytes long as JSON`
  return refused(code, `${what} is ${size}; split it, or store it elsewhere and send a reference`)
}

/** Whether this is the error for a string that would be longer than JavaScript allows. */
function isStringOverflow(error) {
  return error instanceof RangeError && error.message === 'Invalid string length'
}

/** Parses a line from the agent, with bytes as `Buffer` and large integers as `BigInt`. */
function parseLine(line) {
  const parsed = JSON.parse(line)
  const { hasBytes, hasUnsafeNumber } = survey(parsed)
  // Parse a twin in which the digits are strings. A reviver could read them too, but it takes twice
  // as long, and a deeply nested result overflows its stack.
  const quoted = hasUnsafeNumber ? replaceUnsafeIntegers(line, (digits) => `"${digits}"`) : line
  if (quoted !== line) revive(parsed, JSON.parse(quoted))
  else if (hasBytes) revive(parsed, parsed)
  return parsed
}

/** Looks for what `JSON.parse` may not have finished reading. */
function survey(parsed) {
  let hasBytes = false
  let hasUnsafeNumber = false
  // A result can be nested more deeply than the stack allows.
  const pending = [[parsed]]
  while (pending.length > 0) {
    const object = pending.pop()
    const items = Array.isArray(object) ? object : Object.values(object)
    hasBytes ||= items.length === 1 && BYTES_KEY in object
    for (const item of items) {
      if (typeof item === 'object' && item !== null) pending.push(item)
      else if (typeof item === 'number' && isUnsafe(item)) hasUnsafeNumber = true
    }
  }
  return { hasBytes, hasUnsafeNumber }
}

/** Puts bytes into a line's data, and the integers that are strings in its `twin`. */
function revive(parsed, twin) {
  const pending = [{ object: parsed, twin, isInData: false }]
  while (pending.length > 0) {
    const { object, twin, isInData } = pending.pop()
    for (const key of Array.isArray(object) ? object.keys() : Object.keys(object)) {
      const item = object[key]
      const isData = isInData || DATA_FIELDS.has(key)
      if (typeof item === 'object' && item !== null) {
        const bytes = isData && bytesOf(item)
        if (bytes) object[key] = bytes
        else pending.push({ object: item, twin: twin[key], isInData: isData })
      } else if (isData && typeof item === 'number' && item !== twin[key]) {
        object[key] = BigInt(twin[key])
      }
    }
  }
}

/**
 * Checks one value. `JSON.stringify` gets a copy of what was checked, because a getter or `toJSON`
 * could return something else the second time.
 */
class Check {
  #what
  #isCall
  // The JSON for each placeholder, by its number.
  #literals = []
  // The JSON will be at least this long.
  #length = 0

  constructor(what, { isCall = false } = {}) {
    this.#what = what
    this.#isCall = isCall
  }

  jsonOf(value) {
    const copy = this.#copy(value, 0)
    try {
      // A library may have given all arrays or objects a `toJSON`, which the copies inherit.
      const json = JSON.stringify(copy, 'toJSON' in Array.prototype ? withoutToJson : undefined)
      if (this.#literals.length === 0) return json
      return json.replace(PLACEHOLDERS, (_, number) => this.#literals[number])
    } catch (error) {
      throw isStringOverflow(error) ? this.#tooLarge() : error
    }
  }

  #copy(value, depth) {
    if (depth > MAX_DEPTH) this.#refuse('it is nested too deeply, or contains itself; flatten it')
    if (this.#isCall) value = simplified(value) ?? null
    switch (typeof value) {
      case 'boolean':
        return value
      case 'string':
        return this.#string(value)
      case 'number':
        return this.#number(value)
      case 'bigint':
        return this.#bigint(value)
      case 'object':
        if (value === null) return null
        if (Array.isArray(value)) return this.#array(value, depth + 1)
        return isUint8Array(value) ? this.#bytes(value) : this.#object(value, depth + 1)
      default:
        return this.#refuse(`the type ${typeof value} is not supported; use null, or leave it out`)
    }
  }

  #string(text) {
    this.#count(text.length)
    if (!text.isWellFormed()) {
      this.#refuse('a string contains a lone surrogate; call toWellFormed(), or use a Buffer')
    }
    return text
  }

  #number(number) {
    if (!Number.isFinite(number)) {
      this.#refuse('NaN and Infinity are not supported; use null or a string instead')
    }
    if (Object.is(number, -0)) return this.#literal('-0.0')
    // Without an exponent, it would come back as a BigInt.
    return isUnsafe(number) ? this.#literal(number.toExponential()) : number
  }

  #bigint(integer) {
    if (!fits64Bits(integer)) this.#refuse("a BigInt doesn't fit in 64 bits; write it as a string")
    if (Number.isSafeInteger(Number(integer)) && !this.#isCall) {
      this.#refuse('a BigInt below 2^53 would come back as a number; use Number() or String()')
    }
    return this.#literal(String(integer))
  }

  #bytes(bytes) {
    this.#count(bytes.length)
    return this.#literal(`{"${BYTES_KEY}":"${Buffer.from(bytes).toString('base64')}"}`)
  }

  #array(array, depth) {
    this.#count('0,'.length * array.length)
    const copy = [...array]
    for (let index = 0; index < copy.length; index++) copy[index] = this.#copy(copy[index], depth)
    return copy
  }

  #object(object, depth) {
    if (!(this.#isCall ? isRecord(object) : isPlain(object))) {
      const name = object.constructor?.name || 'a class'
      const how = CONVERSIONS.get(name) ?? 'to a plain object, an array, a string or a Buffer'
      this.#refuse(`an instance of ${name} would come back as something else; convert it ${how}`)
    }
    const copy = { ...object }
    // V8 reads the fields of this exact loop by position, and allocates no list of keys.
    for (const key in copy) {
      if (!Object.prototype.hasOwnProperty.call(copy, key)) continue
      const item = copy[key]
      if (item === undefined && this.#isCall) continue
      this.#count('"":,'.length)
      this.#string(key)
      const checked = this.#copy(item, depth)
      if (checked !== item) copy[key] = checked
    }
    if (BYTES_KEY in copy) this.#checkIsNoBytes(copy)
    return copy
  }

  #checkIsNoBytes(object) {
    const sent = Object.entries(object).filter(([, item]) => item !== undefined || !this.#isCall)
    if (bytesOf(Object.fromEntries(sent))) {
      const problem = `an object with only the key ${BYTES_KEY} would be read as bytes`
      this.#refuse(`${problem}; pass a Buffer, or rename the key`)
    }
  }

  #literal(json) {
    this.#literals.push(json)
    return `${PLACEHOLDER}${this.#literals.length - 1}`
  }

  #count(characters) {
    this.#length += characters
    if (this.#length > MAX_LINE_BYTES) throw this.#tooLarge()
  }

  #tooLarge() {
    return tooLarge(this.#isCall ? 'message_too_large' : 'value_too_large', this.#what)
  }

  #refuse(problem) {
    throw new TypeError(`${this.#what} cannot be sent: ${problem}`)
  }
}

/** A replacer for `JSON.stringify` that ignores what `toJSON` has returned. */
function withoutToJson(key) {
  return this[key]
}

/** Applies `toJSON`, as for a `Date`, and unwraps a boxed primitive. */
function simplified(value) {
  if (typeof value?.toJSON === 'function' && !isUint8Array(value)) return value.toJSON()
  const isBoxed = typeof value === 'object' && !Array.isArray(value) && isBoxedPrimitive(value)
  return isBoxed ? value.valueOf() : value
}

function isPlain(object) {
  const prototype = Object.getPrototypeOf(object)
  if (prototype === Object.prototype || prototype === null) return true
  // Jest and `node:vm` have an `Object.prototype` of their own.
  return Object.getPrototypeOf(prototype) === null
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

function stringify(value) {
  const json = JSON.stringify(value)
  return json && fitIntegers(json)
}

/** `JSON.stringify` writes 1e20 like an integer, which the agent would refuse as too large. */
function fitIntegers(json) {
  const fit = (digits) => (fits64Bits(BigInt(digits)) ? digits : Number(digits).toExponential())
  return replaceUnsafeIntegers(json, fit)
}

function fits64Bits(integer) {
  return integer >= MIN_INTEGER && integer <= MAX_INTEGER
}

function isUnsafe(number) {
  return Math.abs(number) > Number.MAX_SAFE_INTEGER
}

/** Replaces the integers that a number can only approximate. */
function replaceUnsafeIntegers(json, replace) {
  if (!MANY_DIGITS.test(json)) return json
  let position = 0
  let isInString = false
  return json.replace(LONG_INTEGER, (digits, start) => {
    for (; position < start; position++) {
      const code = json.charCodeAt(position)
      if (code === QUOTE) isInString = !isInString
      else if (code === BACKSLASH) position++
    }
    return !isInString && isUnsafe(Number(digits)) ? replace(digits) : digits
  })
}

module.exports = {
  Json,
  MAX_LINE_BYTES,
  callJsonOf,
  fitIntegers,
  isStringOverflow,
  jsonOf,
  objectOf,
  parseLine,
  patternJsonOf,
  stringify,
  tooLarge,
  whyNotExact,
}
