"""An attached node beside an agent that lacks the feature `routes`."""

from __future__ import annotations

import contextlib
import json
import os
import socketserver
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from conftest import LONG, until
from grapevine import Error, attach

ADVICE = "upgrade the agent"


@contextlib.contextmanager
def old_agent(path: str) -> Iterator[list[str]]:
    """Runs a mock that accepts every request, and yields the names of those that it gets."""
    requests: list[str] = []

    class Session(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                for request in map(json.loads, self.rfile):
                    requests.append(request["do"])
                    reply = {"id": request.get("id"), "ok": True, "features": ["shared_edits"]}
                    self.wfile.write(f"{json.dumps(reply)}\n".encode())

    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    with socketserver.ThreadingUnixStreamServer(path, Session) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield requests
        finally:
            server.shutdown()


def assert_refused(work: Callable[..., object], *args: object) -> None:
    with pytest.raises(Error, match=ADVICE) as refusal:
        work(*args)
    assert refusal.value.code == "no_agent" and refusal.value.not_run


def has_agent(node: Any) -> bool:
    with contextlib.suppress(Error):
        return bool(node.health())
    return False


def test_attach_fails_with_the_advice(agent: Any) -> None:
    path = f"{agent.control}-old"
    with old_agent(path) as requests:
        assert_refused(attach, path, 10 * LONG)
    assert set(requests) == {"health"}


def test_optional_agent_that_is_too_old_is_an_outage(agent: Any, caplog: Any) -> None:
    path = f"{agent.control}-old"
    with old_agent(path) as requests, attach(path, 1, required=False) as node:
        node.serve("cmd:ping", lambda _: [])
        assert_refused(node.shared.set, "k", 1)
        until(lambda: ADVICE in caplog.text)
    assert set(requests) == {"health"}


def test_reconnect_sends_an_old_agent_nothing_and_recovers_after_its_upgrade(agent: Any) -> None:
    with attach(agent.control, LONG) as node, node.watch("service/"):
        node.serve("cmd:ping", lambda _: ["pong"])
        node.announce("service/ping", True)
        agent.crash()
        with old_agent(agent.control) as requests:
            until(lambda: len(requests) > 6)
            assert_refused(node.act, "cmd:ping")
            assert_refused(node.shared.set, "k", 1)
            assert_refused(node.set, "k", 1)
            assert_refused(node.health)
        assert set(requests) == {"health"}
        agent.start()
        # The mock's last reply may still be on its way, and would fail the call.
        until(lambda: has_agent(node))
        assert node.act("cmd:ping") == ["pong"]
        until(lambda: node.get("service/ping"))
