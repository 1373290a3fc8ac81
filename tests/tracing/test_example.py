"""Runs examples/tracing, and checks the spans that its SDKs export. Start it with .ci/tracing."""

import os
import runpy
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

import grapevine
import pytest
from opentelemetry import context, propagate
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples/tracing"
# The service, kind and name of each span of a request. Each is the parent of the next.
CHAIN = [
    ("checkout", Span.SPAN_KIND_INTERNAL, "checkout"),
    ("checkout", Span.SPAN_KIND_CLIENT, "cmd:order"),
    ("shop", Span.SPAN_KIND_SERVER, "cmd:order"),
    ("shop", Span.SPAN_KIND_CLIENT, "cmd:price"),
    ("shop", Span.SPAN_KIND_SERVER, "cmd:price"),
]

INCOMING = {
    "traceparent": f"00-{'1' * 32}-{'2' * 16}-01",
    "tracestate": "vendor=1",
    "baggage": "card=1234",
    "user": "anna",
}


class Exported(NamedTuple):
    service: str
    span: Span


def attribute(owner, key):
    return next((each.value.string_value for each in owner.attributes if each.key == key), None)


class Collector(BaseHTTPRequestHandler):
    """Receives OTLP over HTTP, and adds the spans to its server's list."""

    def do_POST(self):
        for batch in ExportTraceServiceRequest.FromString(self.read_body()).resource_spans:
            service = attribute(batch.resource, "service.name")
            for scope in batch.scope_spans:
                self.server.exported.extend(Exported(service, span) for span in scope.spans)
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def read_body(self):
        if "Content-Length" in self.headers:
            return self.rfile.read(int(self.headers["Content-Length"]))
        # Node.js sends chunks.
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return body


@pytest.fixture
def collector():
    with ThreadingHTTPServer(("127.0.0.1", 0), Collector) as server:
        server.exported = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def env(collector, tmp_path):
    (tmp_path / "grapevine-cluster").symlink_to(ROOT / "bindings/node")
    settings = ("GRAPEVINE_", "OTEL_")
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith(settings)},
        "NODE_PATH": str(tmp_path),
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.server_port}",
        "no_proxy": "127.0.0.1",
    }


class Shop:
    def __init__(self, process):
        self.process = process
        line = process.stdout.readline()
        assert line.endswith(" is up\n")
        self.addr = line.split()[0]

    def stop(self):
        """Returns the shop's output once it has exported its spans and exited."""
        self.process.terminate()
        output = self.process.stdout.read()
        assert self.process.wait() == 0
        return output


@pytest.fixture
def shop(env):
    command = ["node", EXAMPLE / "shop.js"]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Shop(process)
        finally:
            process.kill()


def check_out(shop, item, env):
    command = [sys.executable, EXAMPLE / "checkout.py", shop.addr, item]
    return subprocess.run(command, env=env, capture_output=True, text=True)


def chain_of(exported, expected):
    """Checks that the spans are one trace with the expected parents, and returns them in order."""
    assert len({span.trace_id for _, span in exported}) == 1
    assert len(exported) == len(expected)
    chain = []
    parent_id = b""
    for link in expected:
        children = [each for each in exported if each.span.parent_span_id == parent_id]
        assert [(service, span.kind, span.name) for service, span in children] == [link]
        chain.append(children[0].span)
        parent_id = chain[-1].span_id
    return chain


def test_a_request_is_one_trace_from_python_through_a_nested_call(collector, shop, env):
    checkout = check_out(shop, "tea", env)
    assert checkout.returncode == 0, checkout.stderr
    # The nested call replaces `traceparent`, but still inherits the rest of `custom`.
    assert shop.stop() == "quoted tea to anna\n"

    chain = chain_of(collector.exported, CHAIN)
    assert checkout.stdout.splitlines() == [f"trace {chain[0].trace_id.hex()}", "{'total': 600}"]
    assert {span.status.code for span in chain} == {Status.STATUS_CODE_UNSET}


def test_a_failed_call_marks_its_spans(collector, shop, env):
    checkout = check_out(shop, "caviar", env)
    assert checkout.returncode == 1
    assert "unknown_item: " in checkout.stderr
    shop.stop()

    chain = chain_of(collector.exported, CHAIN)
    for span in chain:
        assert span.status.code == Status.STATUS_CODE_ERROR
        assert "we don't sell caviar" in span.status.message
        assert [event.name for event in span.events] == ["exception"]
    assert {attribute(span, "error.type") for span in chain[1:]} == {"unknown_item"}


@pytest.mark.parametrize("custom", [None, {"traceparent": "00-bad"}, {"traceparent": 42}])
def test_a_call_without_a_valid_context_starts_a_trace(collector, shop, custom):
    with grapevine.Node(seed=shop.addr) as node:
        node.wait_joined(60)
        result = node.act("cmd:order", {"item": "tea", "quantity": 1}, custom=custom)
    assert result == {"total": 300}
    shop.stop()

    chain_of(collector.exported, CHAIN[2:])


@pytest.fixture(params=["node", "python"])
def relay(request, env):
    """A node that can call `cmd:relay`, which returns the `custom` that its nested call carries."""
    with grapevine.Node(listen="127.0.0.1:0") as node:
        node.serve("cmd:echo", lambda call: call.custom)
        if request.param == "python":
            serve_relay(node)
            yield node
            return
        command = ["node", Path(__file__).with_name("relay.js"), node.addr]
        env = {**env, "NODE_PATH": f"{env['NODE_PATH']}:{EXAMPLE / 'node_modules'}"}
        with subprocess.Popen(command, env=env) as process:
            try:
                node.wait_for("cmd:relay", 60)
                yield node
            finally:
                process.kill()


def serve_relay(node):
    """Does what relay.js does, with checkout.py's `traced_act`."""
    traced_act = runpy.run_path(str(EXAMPLE / "checkout.py"))["traced_act"]

    def handle(call):
        parent = context.Context() if call.message["clear"] else propagate.extract(call.custom)
        token = context.attach(parent)
        try:
            return traced_act(node, "cmd:echo", {})
        finally:
            context.detach(token)

    node.serve("cmd:relay", handle)


@pytest.mark.parametrize("clear", [False, True])
def test_a_nested_call_carries_only_the_current_baggage_and_tracestate(relay, clear):
    custom = relay.act("cmd:relay", {"clear": clear}, custom=INCOMING)
    assert custom["user"] == "anna"
    for key in "baggage", "tracestate":
        assert custom[key] == ("" if clear else INCOMING[key])
