"""What is idle or ordinary costs no threads, connections or imports."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from typing import Any

import pytest
from conftest import LONG, PROGRAM, code_of, pause, resources, until
from grapevine import Call, Error, Node, attach


def test_idle_patterns_cost_no_threads_or_descriptors(node: Node) -> None:
    async def awaited(call: Call) -> list[int]:
        return [call.message["n"]]

    def plain(call: Call) -> list[int]:
        return [call.message["n"]]

    threads, descriptors = resources()
    for number in range(400):
        node.serve({"n": number}, awaited if number % 2 else plain)
    assert [node.act({"n": number}) for number in (0, 200, 399)] == [[0], [200], [399]]
    assert resources()[0] < threads + 10 and resources()[1] < descriptors + 20


def test_attached_offers_share_connections(agent: Any) -> None:
    with attach(agent.control, LONG) as node:
        threads, _ = resources()
        offers = [node.offer({"n": number}) for number in range(400)]
        assert resources()[0] < threads + 20
        agent.crash()
        agent.start()
        until(lambda: sum(len(it.patterns) for it in node.services()) == len(offers))
        pending = node.act_soon("n:399")
        offers[399].next(LONG).answer(["last"])
        assert pending.result(LONG) == ["last"]


def test_hanging_handlers_block_no_other_pattern(node: Node) -> None:
    everyone = threading.Barrier(41)
    for number in range(20):
        node.serve({"n": number}, lambda _: [everyone.wait(LONG)], threads=2)
    pending = [node.act_soon({"n": number % 20}, timeout=LONG) for number in range(40)]
    everyone.wait(LONG)
    assert all(it.result(LONG) for it in pending)


def test_hanging_handlers_block_no_other_pattern_if_gevent_comes_late() -> None:
    script = f"""
import grapevine
from gevent import monkey
monkey.patch_all()
import threading
everyone = threading.Barrier(7)
with grapevine.Node() as node:
    for number in range(3):
        node.serve({{"n": number}}, lambda _: [everyone.wait({LONG})])
    pending = [node.act_soon({{"n": number % 3}}, timeout={LONG}) for number in range(6)]
    everyone.wait({LONG})
"""
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("patches_threads", [False, True])
def test_ended_threads_keep_no_descriptors_under_gevent(agent: Any, patches_threads: bool) -> None:
    script = f"""
from gevent import monkey
monkey.patch_all(thread={patches_threads})
import grapevine, os, sys, time
def work():
    with grapevine.attach(sys.argv[1], {LONG}) as node:
        node.serve("cmd:work", lambda _: time.sleep(0.01))
        node.act("cmd:work")
work()
before = len(os.listdir("/dev/fd"))
for _ in range(10):
    work()
while len(os.listdir("/dev/fd")) > before + 4:
    time.sleep(0.01)
"""
    subprocess.run([sys.executable, "-c", script, agent.control], check=True, timeout=2 * LONG)


def test_exit_waits_until_threads_have_left_gevent(agent: Any) -> None:
    script = f"""
from gevent import monkey
monkey.patch_all(thread=False)
import atexit, gevent, os, sys, time
from threading import current_thread
handlers = []
# This runs after Grapevine's own.
atexit.register(lambda: os._exit(handlers[0].is_alive()))
import grapevine
grapevine._waiting.EXIT_PATIENCE = {LONG}
destroy = gevent.hub.Hub.destroy
def destroy_slowly(hub, **options):
    time.sleep(0.5 if current_thread() in handlers else 0)
    destroy(hub, **options)
gevent.hub.Hub.destroy = destroy_slowly
with grapevine.attach(sys.argv[1], {LONG}) as node:
    node.serve("cmd:work", lambda _: [handlers.append(current_thread()), time.sleep(0.01)])
    node.act("cmd:work")
"""
    subprocess.run([sys.executable, "-c", script, agent.control], check=True, timeout=2 * LONG)


def test_handler_with_one_thread_keeps_it(node: Node) -> None:
    node.serve("cmd:other", lambda _: node.act("cmd:which"))
    node.serve("cmd:which", lambda _: [threading.get_ident()], threads=1)
    assert len({node.act(pattern)[0] for pattern in ["cmd:which", "cmd:other"] * 25}) == 1


def test_offers_that_share_a_connection_drain_like_a_worker(agent: Any) -> None:
    entered = threading.Event()
    withdrawn = threading.Event()
    with attach(agent.control, LONG) as node, attach(agent.control, LONG) as caller:

        def outer(_: Call) -> Any:
            entered.set()
            withdrawn.wait(LONG)
            return node.act("cmd:inner")

        offers = [node.serve("cmd:outer", outer), node.serve("cmd:inner", lambda _: ["inner"])]
        pending = caller.act_soon("cmd:outer", timeout=LONG)
        assert entered.wait(LONG)
        assert [offer.withdraw() for offer in offers] == [1, 0]
        withdrawn.set()
        assert pending.result(LONG) == ["inner"]


def test_large_details_do_not_replace_the_error(agent: Any) -> None:
    def refuse(_: Call) -> None:
        raise Error("invalid", "too many rows", [{"row": 1, "column": 2}] * 50_000)

    with attach(agent.control, LONG) as node:
        node.serve("cmd:check", refuse)
        assert code_of(node.act, "cmd:check") == "invalid"


def test_closing_an_offer_leaves_the_others_alone(node: Node) -> None:
    entered = threading.Event()
    released = threading.Event()
    node.serve("cmd:stay", lambda _: ["stay"])
    closed = node.serve("cmd: go", lambda _: [entered.set(), released.wait(LONG)])
    pending = node.act_soon("cmd:go")
    assert entered.wait(LONG)
    closed.close(0)
    assert code_of(pending.result, LONG) == "connection_lost"
    released.set()
    assert code_of(node.act, "cmd:go") == "act_not_found"
    assert node.act("cmd:stay") == ["stay"]
    node.serve("cmd:go", lambda _: ["back"])
    assert node.act("cmd:go") == ["back"]


@pytest.mark.parametrize("ending", ["stop", "leave"])
def test_patterns_of_a_worker_that_ends_are_absent(agent: Any, other: Node, ending: str) -> None:
    other.serve("role:a", lambda _: ["general"])
    with attach(agent.control, LONG) as node:
        for number in range(3):
            node.serve(f"role:a,n:{number}", lambda _: ["special"])
        until(lambda: other.act("role:a,n:2") == ["special"])
        getattr(node, ending)()
    pending = [other.act_soon(f"role:a,n:{number}") for number in range(3)]
    codes = {code_of(it.result, LONG) for it in pending}
    # `stop` doesn't wait for the agent, which passes calls on until it sees the connection close.
    lost = {"connection_lost"} if ending == "stop" else set()
    assert codes <= {"act_not_found", "withdrawn", *lost}
    for number in range(3):
        pattern = f"role:a,n:{number}"
        until(lambda pattern=pattern: code_of(other.act, pattern) == "act_not_found")


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("is_local", [False, True])
def test_calls_in_a_row_start_no_threads(other: Node, is_local: bool) -> None:
    seen: set[str] = set()
    with Node(seed=other.addr) as node:
        provider = node if is_local else other
        provider.serve("cmd:look", lambda _: seen.update(os.listdir("/proc/self/task")))
        assert node.wait_for("cmd:look", LONG)
        node.act("cmd:look")
        before = len(seen)
        for _ in range(200):
            node.act("cmd:look")
    assert len(seen) < before + 20


@pytest.mark.parametrize("command", [[str(PROGRAM)], ["-m", "grapevine"]])
def test_cli_imports_none_of_the_modules(command: list[str]) -> None:
    if command[0] == "-m" and sys.version_info < (3, 10):
        pytest.skip("Python doesn't say which module it is about to run")
    words = [sys.executable, "-X", "importtime", *command, "version"]
    imports = subprocess.run(words, capture_output=True, text=True, check=True).stderr
    assert "grapevine._native" in imports and "grapevine._node" not in imports


def test_application_may_be_called_grapevine(tmp_path: Any) -> None:
    script = tmp_path / "grapevine"
    script.write_text("from grapevine import *\nwith Node() as node: node['k'] = 1")
    subprocess.run([sys.executable, script], check=True)


def test_deadline_holds_while_nobody_waits_for_the_call(agent: Any, other: Node) -> None:
    with attach(agent.control, LONG) as node:
        node.serve("cmd:work", lambda _: [])
        assert other.wait_for("cmd:work", LONG) and other.act("cmd:work") == []
        pause(agent.process)
        pending = other.act_soon("cmd:work", timeout=0.3)
        until(lambda: other.stats()["service"]["call_errors"] == 1)
        agent.process.send_signal(signal.SIGCONT)
        assert code_of(pending.result, LONG) == "action_timeout"
