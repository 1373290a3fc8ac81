'use strict'
// The Seneca client, which uses our plugin if it gets an agent's socket, and otherwise Seneca's own
// TCP transport. ../members.py describes the protocol.

const { createRequire } = require('node:module')
const { createServer } = require('node:net')
const { promisify } = require('node:util')
const Gossip = require('../../../../bindings/node')
const { answerRequests, settingsFrom } = require('./protocol')

const Seneca = createRequire(require.resolve('../../../../tests/seneca/package.json'))('seneca-3')

const HOST = '127.0.0.1'
const PATTERN = 'cmd:echo'

const seneca = Seneca({ log: 'silent' })
const act = promisify(seneca.act.bind(seneca))
const ready = () => new Promise((resolve) => seneca.ready(resolve))

/** @type {Record<string, string>} */
let settings
/** @type {number} */
let port

/** Seneca's transport doesn't report the port that it gets, so this picks one for it. */
async function freePort() {
  const server = createServer()
  await new Promise((resolve) => server.listen(0, HOST, () => resolve(undefined)))
  const address = /** @type {import('node:net').AddressInfo} */ (server.address())
  await new Promise((resolve) => server.close(resolve))
  return address.port
}

/**
 * @param {object} message
 * @param {(error: null, result: object) => void} reply
 */
function echo(message, reply) {
  reply(null, seneca.util.clean(message))
}

answerRequests({
  async start(_, ...words) {
    settings = settingsFrom(words)
    port = await freePort()
    await ready()
    return [`${HOST}:${port}`]
  },
  async add() {
    seneca.add(PATTERN, echo)
    await ready()
  },
  async serve() {
    seneca.add(PATTERN, echo)
    if (settings.control) await Gossip(seneca).start({ control: settings.control, pin: PATTERN })
    else seneca.listen({ type: 'tcp', host: HOST, port, pin: PATTERN })
    await ready()
  },
  async discover() {
    if (settings.control) {
      await Gossip(seneca).start({ control: settings.control })
    } else {
      const [host, seedPort] = settings.seed.split(':')
      seneca.client({ type: 'tcp', host, port: Number(seedPort), pin: PATTERN })
    }
    await ready()
  },
  call: async (value) => [await act(PATTERN, value)],
}).then(() => process.exit())
