'use strict'
// Serves `cmd:relay`, which calls `cmd:echo` in its caller's context, or in a new one if the
// message says `clear`. The argument is a seed.

const { ROOT_CONTEXT, context, propagation, trace } = require('@opentelemetry/api')
const { AsyncLocalStorageContextManager } = require('@opentelemetry/context-async-hooks')
const {
  CompositePropagator,
  W3CBaggagePropagator,
  W3CTraceContextPropagator,
} = require('@opentelemetry/core')
const { TracerProvider } = require('@opentelemetry/sdk-trace')
const { start } = require('grapevine-cluster')
const { tracedAct, tracedServe } = require('../../examples/tracing/tracing')

async function main() {
  trace.setGlobalTracerProvider(new TracerProvider())
  context.setGlobalContextManager(new AsyncLocalStorageContextManager())
  const propagators = [new W3CTraceContextPropagator(), new W3CBaggagePropagator()]
  propagation.setGlobalPropagator(new CompositePropagator({ propagators }))

  const node = await start({ listen: '127.0.0.1:0', seed: process.argv[2] })
  await node.waitFor('cmd:echo')
  await tracedServe(node, 'cmd:relay', ({ clear }) =>
    context.with(clear ? ROOT_CONTEXT : context.active(), () => tracedAct(node, 'cmd:echo')),
  )
}

main()
