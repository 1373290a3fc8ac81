"""Workers that share the agent of their host."""

import concurrent.futures
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import threading
import urllib.request

import pytest
from conftest import LONG, ROOT, free_address, until

from grapevine import Error, attach


def test_missing_agent_is_explained(tmp_path):
    with pytest.raises(Error, match="grapevine agent") as raised:
        attach(tmp_path / "none", timeout=0.1)
    assert raised.value.code == "no_agent"


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGINT])
def test_everything_goes_on_after_a_restart(agent, other, end):
    other.update({"k/same": 1, "k/changed": 1, "k/gone": 1})
    with attach(agent.control, LONG) as node:
        assert node.wait_joined(LONG)
        node.update({"own": 1, "deleted": 1})
        del node["deleted"]
        node.serve("cmd:echo", lambda call: ["echo"])
        watch, events = node.watch("k/"), node.subscribe("none")
        assert [watch.next(LONG)[0] for _ in range(3)] == ["added"] * 3
        assert events.next(LONG).kind == "peer_alive"
        agent.process.send_signal(end)
        agent.process.wait(LONG)
        other.update({"k/changed": 2, "k/new": 1}, delete=["k/gone"])
        agent.start()
        changes = {(change, entry.key) for change, entry in [watch.next(LONG) for _ in range(3)]}
        assert changes == {("updated", "k/changed"), ("added", "k/new"), ("removed", "k/gone")}
        assert watch.next(0.1) is None and node["own"] == 1 and "deleted" not in node
        assert events.next(LONG).kind == "missed"
        assert node.wait_for("cmd:echo", LONG) and node.act("cmd:echo") == ["echo"]


def test_answers_about_the_cluster_fail_while_the_agent_is_joining(agent):
    agent.crash()
    agent.seed = "127.0.0.1:1"
    agent.start()
    attach(agent.control, LONG).close()
    with attach(agent.control, 0.2) as node:
        node["own"] = 1
        assert node["own"] == 1 and node.name == "subject" and len(node.members()) == 1
        assert not node.wait_joined(0.05)
        for ask in [
            node.find,
            lambda: node.owners("a"),
            lambda: node.members(with_keys=["role"]),
            lambda: node.find_key("role"),
            lambda: node.get("role", "other"),
            lambda: node.act("cmd:any", timeout=0.2),
        ]:
            with pytest.raises(Error, match="127.0.0.1:1") as raised:
                ask()
            assert raised.value.code == "not_joined"


def test_streams_take_no_snapshot_of_a_restarted_agent_until_it_has_joined(agent, other, caplog):
    other["k/same"] = 1
    with attach(agent.control, LONG) as node:
        assert node.wait_joined(LONG)
        watch, events = node.watch("k/"), node.subscribe("none")
        assert watch.next(LONG)[0] == "added" and events.next(LONG).kind == "peer_alive"
        agent.crash()
        # At a new address, so that the other member cannot find the agent either.
        agent.bind, agent.seed = free_address(), "127.0.0.1:1"
        agent.start()
        until(lambda: "cannot join the cluster" in caplog.text)
        assert watch.next(0.1) is None and events.next(0.1) is None
        assert node.join([other.addr], LONG)
        other["k/new"] = 1
        change, entry = watch.next(LONG)
        assert (change, entry.key) == ("added", "k/new")
        assert events.next(LONG).kind == "missed"


def test_key_returns_while_the_program_is_idle(agent):
    with attach(agent.control, LONG) as node, attach(agent.control, LONG) as observer:
        node["own"] = 1
        agent.crash()
        agent.start()
        until(lambda: "own" in observer)


def test_offer_ends_with_its_process_although_a_child_lives(agent, program):
    source = """
    import grapevine, os, sys
    node = grapevine.attach(sys.argv[1])
    calls = node.offer("cmd:parent")
    if os.fork() == 0:
        print(node.name)
    sys.stdin.read()
    """
    host = program(source, agent.control)
    assert host.stdout.readline() == "subject\n"
    host.kill()
    with attach(agent.control) as node:
        until(lambda: not node.wait_for("cmd:parent", 0))
    host.stdin.close()


@pytest.mark.parametrize("preload", [[], ["--preload"]])
def test_gunicorn_is_reloaded_under_load(agent, other, preload):
    events, done, workers = other.subscribe("none"), threading.Event(), set()
    listener = socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}/hello"
    command = [pathlib.Path(sys.executable).with_name("gunicorn"), "--workers", "4", *preload]
    command += ["--bind", f"fd://{listener.fileno()}", "web:app"]
    server = subprocess.Popen(
        command,
        cwd=ROOT / "examples/python",
        env={**os.environ, "GRAPEVINE_CONTROL": agent.control},
        pass_fds=[listener.fileno()],
    )

    def load(ask):
        count = 0
        while not done.wait(0.002):
            workers.add(ask()["worker"])
            count += 1
        return count

    def over_http():
        with urllib.request.urlopen(url, timeout=LONG) as response:
            return json.load(response)

    with listener, server, concurrent.futures.ThreadPoolExecutor() as threads:
        try:
            assert other.wait_for("role:web,cmd:hello", LONG)
            asks = [over_http, lambda: other.act("role:web,cmd:hello")] * 2
            loads = [threads.submit(load, ask) for ask in asks]
            for reloads in range(4):
                if reloads:
                    server.send_signal(signal.SIGHUP)
                until(lambda: len(workers) >= 4 * (reloads + 1) or any(it.done() for it in loads))
            done.set()
            print("requests and calls:", [it.result(LONG) for it in loads])
        finally:
            done.set()
            server.terminate()
    assert [member.name for member in other.members()] == ["other", "subject"]
    assert {event.kind for event in iter(events.next, None)} <= {"new_peer", "peer_alive"}
