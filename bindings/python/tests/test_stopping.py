"""Nodes and agents that stop while the application keeps working."""

import asyncio
import contextlib
import json
import socket
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import grapevine
from conftest import LONG, until


class Gate:
    """A handler that runs until the test lets it finish."""

    def __init__(self):
        self.entered = threading.Event()
        self.opened = threading.Event()

    def wait(self, _call):
        self.entered.set()
        self.opened.wait(LONG)
        return ["done"]

    async def wait_async(self, call):
        return await asyncio.to_thread(self.wait, call)


@pytest.fixture
def gate():
    gate = Gate()
    yield gate
    gate.opened.set()


@contextlib.contextmanager
def leaving(node):
    left = ThreadPoolExecutor().submit(node.leave, LONG)
    until(lambda: not node.is_ready())
    yield
    left.result()


def refusal(work, *arguments):
    with pytest.raises(grapevine.Error) as raised:
        work(*arguments)
    assert raised.value.not_run
    return raised.value.code


def queue_calls(node, other, gate):
    """Returns a running call, and two that wait for it."""
    assert other.wait_for("cmd:slow", LONG)
    running = other.act_soon("cmd:slow")
    assert gate.entered.wait(LONG)
    queued = [other.act_soon("cmd:slow") for _ in range(2)]
    until(lambda: node._offers()[0]._waiting() == 3)
    return running, queued


def test_leave_refuses_new_calls_and_finishes_earlier_ones(node, other, gate):
    other.serve("cmd:slow", gate.wait)
    assert node.wait_for("cmd:slow", LONG)
    running = ThreadPoolExecutor().submit(node.act, "cmd:slow")
    assert gate.entered.wait(LONG)
    with leaving(node):
        assert node.health() == "leaving"
        assert refusal(node.act, "cmd:slow") == "stopped"
        node.shared.set("a", 1, wait=True)
        assert node.shared["a"] == 1 and len(node.members()) == 2
        node.topic("news").publish(1)
        gate.opened.set()
    assert running.result() == ["done"]
    assert refusal(node.set, "a", 1) in ("stopped", "closed")


def test_queued_calls_fail_over_when_the_node_leaves(node, other, gate, caplog):
    node.serve("cmd:slow", gate.wait_async, tasks=1)
    running, queued = queue_calls(node, other, gate)
    with leaving(node):
        until(lambda: node._offers()[0]._waiting() == 1)
        assert not running.done()
        gate.opened.set()
    assert running.result() == ["done"]
    assert "unanswered" not in caplog.text


def test_queued_calls_fail_over_when_the_agent_stops(agent, other, gate):
    agent.crash()
    agent.start("--leave-timeout=1m")
    other.serve("cmd:quick", lambda _: ["quick"])
    with grapevine.attach(agent.control, LONG) as node:
        node.serve("cmd:slow", gate.wait, threads=1)
        assert node.wait_for("cmd:quick", LONG)
        running, queued = queue_calls(node, other, gate)
        agent.process.terminate()
        assert [refusal(call.result) for call in queued] == ["withdrawn"] * 2
        # This could be the handler's call, from another thread.
        assert node.act("cmd:quick") == ["quick"]
        gate.opened.set()
        assert running.result() == ["done"]


@pytest.mark.parametrize("stopping", ["agent", "application"])
def test_handler_keeps_its_queued_calls_without_a_context(agent, other, gate, stopping):
    def whole(_call):
        return list(ThreadPoolExecutor(2).map(node.act, ["cmd:slow"] * 2))

    agent.crash()
    agent.start("--leave-timeout=1m")
    with grapevine.attach(agent.control, LONG) as node:
        node.serve("cmd:slow", gate.wait, threads=1)
        node.serve("cmd:whole", whole)
        assert other.wait_for("cmd:whole", LONG)
        running = other.act_soon("cmd:whole")
        assert gate.entered.wait(LONG)
        queued = other.act_soon("cmd:slow")
        until(lambda: sum(calls._waiting() for calls in node._offers()) == 4)
        stop = agent.process.terminate if stopping == "agent" else lambda: node.leave(LONG)
        stopped = ThreadPoolExecutor().submit(stop)
        # An agent that stays offers the pattern for a while, in case another worker comes.
        assert refusal(queued.result) == ("withdrawn" if stopping == "agent" else "act_not_found")
        gate.opened.set()
        assert running.result() == [["done"]] * 2
        stopped.result()


def test_leave_waits_for_writes_that_the_agent_has(agent):
    async def main():
        async with grapevine.attach(agent.control, LONG) as node:
            write = asyncio.create_task(node.shared.set_async("a", 1, wait=True))
            await asyncio.sleep(0)
        await write

    asyncio.run(main())


def test_busy_application_sees_no_error_when_its_agent_restarts(agent, other):
    def restart():
        agent.process.terminate()
        agent.process.wait()
        agent.start()

    async def main():
        restarted = ThreadPoolExecutor().submit(restart)
        end = time.monotonic() + LONG
        work = []
        count = 0
        while not restarted.done() and time.monotonic() < end and count < 200:
            steps = [
                node.topic("news").publish_async(count, timeout=LONG),
                node.shared.set_async("last", count, wait=count % 2 == 0, timeout=LONG),
                node.act_async("cmd:count", {"n": count}),
            ]
            work += map(asyncio.create_task, steps)
            count += 1
            await asyncio.sleep(0.001)
        await asyncio.gather(*work)
        restarted.result()
        return list(range(count))

    calls = []
    other.serve("cmd:count", lambda call: calls.append(call.message["n"]))
    messages = other.topic("news").subscribe()
    with grapevine.attach(agent.control, LONG) as node:
        assert node.wait_for("cmd:count", LONG)
        sent = asyncio.run(main())
        assert [messages.next(LONG).value for _ in sent] == sent == sorted(calls)
        assert node.shared["last"] == sent[-1]


def test_unanswered_message_goes_to_the_next_agent_after_a_goodbye():
    def be_agent(is_stopping):
        with server.accept()[0] as connection, connection.makefile() as lines:
            for request in map(json.loads, lines):
                if is_stopping and request["do"] == "publish":
                    connection.sendall(b'{"event":"goodbye"}\n')
                    return
                reply = {"id": request.get("id"), "health": "alone", "call_timeout_ms": 1}
                reply["features"] = ["routes"]
                connection.sendall(json.dumps(reply).encode() + b"\n")

    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as server:
        server.bind(f"{folder}/control")
        server.listen()
        server.settimeout(LONG)
        # The first connection only checks for access.
        ThreadPoolExecutor(1).map(be_agent, [False, True, False])
        with grapevine.attach(f"{folder}/control", LONG) as node:
            node.topic("news").publish(1)


def test_closing_offer_finishes_a_long_call_and_gives_back_the_rest(node, other, gate, caplog):
    calls = node.serve("cmd:slow", gate.wait, threads=1)
    node.serve("cmd:outer", lambda call: node.act("cmd:slow"))
    pending = [node.act_soon("cmd:slow")]
    assert gate.entered.wait(LONG)
    pending.append(node.act_soon("cmd:slow"))
    until(lambda: calls._waiting() == 2)
    other.serve("cmd:slow", lambda call: ["other"])
    until(lambda: len(node.services()) == 2)
    closed = ThreadPoolExecutor().submit(calls.close)
    until(lambda: "2 incoming calls to ['cmd:slow']" in caplog.text)
    assert node.act("cmd:outer") == ["other"]
    assert pending[1].result() == ["other"]
    gate.opened.set()
    assert pending[0].result() == ["done"]
    closed.result()
