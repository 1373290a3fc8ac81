'use strict'

const { GrapevineError } = require('./errors')
const { Node, attach, start } = require('./node')
const { Member } = require('./seneca')

/** Creates the member for a Seneca instance. It joins the cluster with `start`. */
function Gossip(seneca) {
  return new Member(seneca)
}

// `import` finds only names that are assigned one by one.
module.exports = Gossip
module.exports.Gossip = Gossip
module.exports.GrapevineError = GrapevineError
module.exports.Node = Node
module.exports.attach = attach
module.exports.start = start
