'use strict'
// Continues the trace that checkout.py starts, through a handler and its nested call.
//
//     node shop.js    # prints the address to give to checkout.py
//
// It sends its spans to the OTLP collector at OTEL_EXPORTER_OTLP_ENDPOINT, or else at
// localhost:4318.

const { context, propagation, trace } = require('@opentelemetry/api')
const { AsyncLocalStorageContextManager } = require('@opentelemetry/context-async-hooks')
const {
  CompositePropagator,
  W3CBaggagePropagator,
  W3CTraceContextPropagator,
} = require('@opentelemetry/core')
const { OTLPTraceExporter } = require('@opentelemetry/exporter-trace-otlp-proto')
const { resourceFromAttributes } = require('@opentelemetry/resources')
const { BatchSpanProcessor, TracerProvider } = require('@opentelemetry/sdk-trace')
const { GrapevineError, start } = require('grapevine-cluster')
const { tracedAct, tracedServe } = require('./tracing')

/** @import { Call, Node } from 'grapevine-cluster' */

const CENTS = new Map(Object.entries({ tea: 300, coffee: 450 }))

/**
 * @param {{ item: string }} message
 * @param {Call} call
 */
function price({ item }, { custom }) {
  const cents = CENTS.get(item)
  if (cents === undefined) throw new GrapevineError('unknown_item', `we don't sell ${item}`)
  console.log(`quoted ${item} to ${custom?.user ?? 'a guest'}`)
  return { cents }
}

/**
 * @param {Node} node
 * @param {{ item: string, quantity: number }} message
 */
async function order(node, { item, quantity }) {
  const quote = /** @type {{ cents: number }} */ (await tracedAct(node, 'cmd:price', { item }))
  return { total: quote.cents * quantity }
}

async function main() {
  const provider = new TracerProvider({
    resource: resourceFromAttributes({ 'service.name': 'shop' }),
    spanProcessors: [new BatchSpanProcessor({ exporter: new OTLPTraceExporter() })],
  })
  trace.setGlobalTracerProvider(provider)
  context.setGlobalContextManager(new AsyncLocalStorageContextManager())
  // Python uses these W3C formats by default.
  const propagators = [new W3CTraceContextPropagator(), new W3CBaggagePropagator()]
  propagation.setGlobalPropagator(new CompositePropagator({ propagators }))

  const node = await start({ listen: '127.0.0.1:0' })
  await tracedServe(node, 'cmd:price', price)
  await tracedServe(node, 'cmd:order', (message) => order(node, message))

  for (const signal of ['SIGINT', 'SIGTERM']) {
    process.once(signal, async () => {
      await node.leave() // Running handlers finish first, so their spans are exported too.
      await provider.shutdown().catch((error) => console.error(`cannot export spans: ${error}`))
    })
  }
  console.log(`${node.addr} is up`)
}

main()
