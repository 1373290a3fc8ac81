'use strict'

const { GrapevineError } = require('./errors')
const { Gossiper, ServerAdapter, SocketAdapter, simpleSecureGossiper } = require('./gossiper')
const { Node } = require('./node')
const { Member } = require('./seneca')
const { attach, start } = require('./start')

/** Creates the member for a Seneca instance. It joins the cluster with `start`. */
function Gossip(seneca, options) {
  if (options !== undefined) throw new TypeError('pass the options to start(), not to Gossip()')
  return new Member(seneca)
}

// `import` finds only names that are assigned one by one.
module.exports = Gossip
module.exports.Gossip = Gossip
module.exports.Gossiper = Gossiper
module.exports.GrapevineError = GrapevineError
module.exports.Node = Node
module.exports.ServerAdapter = ServerAdapter
module.exports.SocketAdapter = SocketAdapter
module.exports.attach = attach
module.exports.simpleSecureGossiper = simpleSecureGossiper
module.exports.start = start
