'use strict'
// index.d.ts is the stable API of the Node.js package, so it must name exactly what the package has.
// TypeScript reads the declarations, and the running package is asked for the rest.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { EventEmitter } = require('node:events')
const { test } = require('node:test')
const { ts, typecheck } = require('../../.ci/linters/typecheck')
const grapevine = require('../../bindings/node')
const { argumentsOf } = require('../../bindings/node/settings')
const { PROGRAM, defer, start } = require('../../bindings/node/test/support')

// What the package has only for programs that were written for the original `grapevine` and
// `seneca-gossip`. These are ignored, or fail with advice.
const LEGACY = {
  exports: ['ServerAdapter', 'SocketAdapter'],
  Gossiper: [
    ...['beatHeart', 'server', 'gossip', 'gossipToPeer', 'handleMessage'],
    ...['requestMessage', 'firstResponseMessage', 'secondResponseMessage'],
  ],
  GossiperOptions: ['type'],
  SenecaOptions: ['id', 'name', 'path', 'timeout'],
}
// The public members that only the package's own files call.
const INTERNAL = { Stream: ['confirmed', 'ended', 'reportOutage', 'synced'] }

const FILE = require.resolve('../../bindings/node/index.d.ts')
const { program, errors } = typecheck([FILE])
const checker = program.getTypeChecker()
const source = program.getSourceFile(FILE)
const namespace = checker.getSymbolAtLocation(source.statements.find(ts.isModuleDeclaration).name)

const declared = (name) => checker.getDeclaredTypeOfSymbol(namespace.exports.get(name))

/** The members of a type that index.d.ts declares itself, without those of any emitter. */
function declaredMembers(type) {
  const isOwn = (member) => member.declarations.some((it) => it.getSourceFile() === source)
  const members = checker.getPropertiesOfType(type).filter(isOwn)
  return members.filter(({ name }) => !(name in EventEmitter.prototype))
}

/** TypeScript calls `[Symbol.asyncDispose]` something like `__@asyncDispose@7`. */
const namesIn = (type) => declaredMembers(type).map(({ name }) => name.replace(/^__@|@\d+$/g, ''))

/** The members of an object, apart from those of any emitter, error or async iterator. */
function membersOf(object) {
  const ends = [Object.prototype, EventEmitter.prototype, Error.prototype]
  const keys = []
  for (let it = object; !ends.includes(it); it = Object.getPrototypeOf(it)) {
    keys.push(...Reflect.ownKeys(it))
  }
  const emitter = new EventEmitter()
  const names = keys.filter((key) => !(key in emitter)).map((key) => key.description ?? key)
  const standard = ['next', 'Symbol.asyncIterator']
  return names.filter((name) => !standard.includes(name)).map((name) => name.split('.').pop())
}

function assertSame(actual, expected, what) {
  const missing = (names, others) => names.filter((name) => !others.includes(name))
  assert.deepEqual(
    { what, undeclared: missing(actual, expected), absent: missing(expected, actual) },
    { what, undeclared: [], absent: [] },
  )
}

/** The names that the package lists when `call` passes it an unknown option. */
async function acceptedBy(call) {
  const error = await (async () => call({ port: 0, nonsense: 1 }))().then(() => {}, (it) => it)
  const [, names] = /there are: ([^;]*)/.exec(error?.message) ?? assert.fail(error ?? 'accepted')
  return names.split(', ')
}

/** An object for each declared class or interface with methods. */
async function instances(t) {
  const node = await start(t)
  const Stream = node.subscribe()
  const Watch = node.watch()
  defer(t, () => Promise.all([Stream.return(), Watch.return()]))
  return { Node: node, SharedKeys: node.shared, Topic: node.topic('t'), Stream, Watch }
}

test('the declarations compile', () => assert.equal(errors, ''))

test('the exports are declared', () => {
  const values = [...namespace.exports.values()].filter(({ flags }) => flags & ts.SymbolFlags.Value)
  const names = values.map(({ name }) => name)
  assertSame(Object.keys(grapevine), [...names, ...LEGACY.exports], 'exports')
})

test('the methods and properties are declared', async (t) => {
  const gossiper = new grapevine.Gossiper(0)
  const objects = { ...(await instances(t)), Gossiper: gossiper, SenecaMember: senecaMember() }
  for (const [name, object] of Object.entries(objects)) {
    const hidden = LEGACY[name] ?? INTERNAL[name === 'Watch' ? 'Stream' : name] ?? []
    assertSame(membersOf(object), [...namesIn(declared(name)), ...hidden], name)
  }
  const error = new grapevine.GrapevineError('code', 'message')
  assertSame(Object.keys(error), namesIn(declared('GrapevineError')), 'GrapevineError')
})

test("every method's options are declared", async (t) => {
  const objects = await instances(t)
  const seeds = objects.Node.addr
  // The arguments that come before the options. For other parameters, any string does.
  const samples = { changes: {}, data: {}, handler() {}, message: 'a:1', pattern: 'a:1', seeds }
  for (const [name, object] of Object.entries(objects)) {
    for (const member of declaredMembers(declared(name))) {
      const [signature] = checker.getTypeOfSymbol(member).getCallSignatures()
      const parameters = signature?.parameters ?? []
      const index = parameters.findIndex((parameter) => parameter.name === 'options')
      const what = `${name}.${member.name}`
      if (index < 0) {
        if (signature) assert.doesNotMatch(String(object[member.name]), /^[^)]*options/, what)
        continue
      }
      const before = parameters.slice(0, index).map((parameter) => samples[parameter.name] ?? 'k')
      const accepted = await acceptedBy((options) => object[member.name](...before, options))
      const type = checker.getTypeOfSymbol(parameters[index]).getNonNullableType()
      assertSame(accepted, namesIn(type), what)
    }
  }
})

test('the options of attach, Gossiper and the Seneca member are declared', async () => {
  const calls = {
    AttachOptions: (options) => grapevine.attach(options),
    GossiperOptions: (options) => new grapevine.Gossiper(options),
    SenecaOptions: (options) => senecaMember().start(options),
  }
  for (const [name, call] of Object.entries(calls)) {
    assertSame(await acceptedBy(call), [...namesIn(declared(name)), ...(LEGACY[name] ?? [])], name)
  }
})

test('the events are declared', async (t) => {
  const node = await start(t)
  assert.throws(
    () => node.on('nonsense', () => {}),
    ({ message }) => {
      assertSame(message.split('; use ')[1].split(', '), namesIn(declared('Events')), 'Events')
      return true
    },
  )
})

test('the settings are declared', () => {
  const help = execFileSync(PROGRAM, ['agent', '--help'], { encoding: 'utf8' })
  const names = [...help.matchAll(/^ {2,6}(?:-\w, )?--([a-z-]+)/gm)].map(([, option]) =>
    option.replaceAll('-', '_').replace(/^(service|limits|detector)_/, '$1.'),
  )
  const isPassedOn = (name) => {
    try {
      return argumentsOf({ [name]: 'x' }).length > 0
    } catch {
      return false
    }
  }
  assertSame([...names.filter(isPassedOn), 'program'], namesIn(declared('Settings')), 'Settings')
})

function senecaMember() {
  return grapevine(require('../seneca/node_modules/seneca-3')({ log: 'silent' }))
}
