'use strict'
// Versions of `act` and `serve` that record spans, and pass the trace context in `custom`.

const {
  ROOT_CONTEXT,
  SpanKind,
  SpanStatusCode,
  context,
  propagation,
  trace,
} = require('@opentelemetry/api')
const { GrapevineError } = require('grapevine-cluster')

/** @import { Span } from '@opentelemetry/api' */
/** @import { ActOptions, Handler, Node, ServeOptions } from 'grapevine-cluster' */

const tracer = trace.getTracer('grapevine')

/**
 * Works like `node.act`, but in a new span, which becomes the parent of the handler's span.
 * @param {Node} node
 * @param {string} pattern
 * @param {object} [message]
 * @param {ActOptions} [options]
 */
function tracedAct(node, pattern, message, options) {
  return tracer.startActiveSpan(pattern, { kind: SpanKind.CLIENT }, (span) => {
    // A nested call inherits the keys of `custom` that it doesn't replace, and `inject` skips empty
    // values. Without these two, it would pass on our caller's even if they were cleared.
    const headers = { tracestate: '', baggage: '' }
    propagation.inject(context.active(), headers)
    const custom = { ...options?.custom, ...headers }
    return runAndEnd(span, () => node.act(pattern, message, { ...options, custom }))
  })
}

/**
 * Works like `node.serve`, but runs the handler in a span that continues the caller's trace. A call
 * without a valid `traceparent` starts a new trace.
 * @template M
 * @param {Node} node
 * @param {string} pattern
 * @param {Handler<M>} handler
 * @param {ServeOptions} [options]
 */
function tracedServe(node, pattern, handler, options) {
  /** @type {Handler<M>} */
  const tracedHandler = (message, call) => {
    const parent = propagation.extract(ROOT_CONTEXT, call.custom ?? {})
    return tracer.startActiveSpan(pattern, { kind: SpanKind.SERVER }, parent, (span) =>
      runAndEnd(span, async () => handler(message, call)),
    )
  }
  return node.serve(pattern, tracedHandler, options)
}

/**
 * Runs `task`, marks the span if it fails, and ends the span.
 * @template T
 * @param {Span} span
 * @param {() => Promise<T>} task
 */
async function runAndEnd(span, task) {
  try {
    return await task()
  } catch (error) {
    span.setStatus({ code: SpanStatusCode.ERROR, message: String(error) })
    if (error instanceof Error) span.recordException(error)
    if (error instanceof GrapevineError) span.setAttribute('error.type', error.code)
    throw error
  } finally {
    span.end()
  }
}

module.exports = { tracedAct, tracedServe }
