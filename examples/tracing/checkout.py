"""Starts a trace, and continues it in shop.js by passing `traceparent` in a call's `custom` data.

    python checkout.py SEED tea       # SEED is the address that shop.js prints
    python checkout.py SEED caviar    # fails, because the shop has no price for it

It sends its spans to the OTLP collector at OTEL_EXPORTER_OTLP_ENDPOINT, or else at localhost:4318.
"""

from __future__ import annotations

import sys
from typing import Any

import grapevine
from opentelemetry import propagate, trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

tracer = trace.get_tracer("checkout")


def traced_act(node: grapevine.Node, pattern: str, message: dict[str, Any], **options: Any) -> Any:
    """Works like `node.act`, but in a new span, which becomes the parent of the handler's span."""
    # If the call raises an exception, the span records it and gets the status ERROR.
    with tracer.start_as_current_span(pattern, kind=trace.SpanKind.CLIENT) as span:
        # A nested call inherits the keys of `custom` that it doesn't replace, and `inject` skips
        # empty values. Without these two, it would pass on our caller's even if they were cleared.
        headers = {"tracestate": "", "baggage": ""}
        propagate.inject(headers)
        custom = {**(options.pop("custom", None) or {}), **headers}
        try:
            return node.act(pattern, message, custom=custom, **options)
        except grapevine.Error as error:
            span.set_attribute("error.type", error.code)
            raise


def start_tracing() -> None:
    """Sets up the SDK, which exports its remaining spans when Python exits."""
    provider = TracerProvider(resource=Resource.create({"service.name": "checkout"}))
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)


def main(seed: str, item: str) -> None:
    start_tracing()
    with grapevine.Node(seed=seed) as node:
        node.wait_joined(60)
        with tracer.start_as_current_span("checkout") as span:
            print("trace", trace.format_trace_id(span.get_span_context().trace_id))
            order = {"item": item, "quantity": 2}
            print(traced_act(node, "cmd:order", order, custom={"user": "anna"}))


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: python checkout.py SEED ITEM")
    try:
        main(seed=sys.argv[1], item=sys.argv[2])
    except grapevine.Error as error:
        sys.exit(f"{error.code}: {error}")
