"""Workers that share the agent of their host."""

import concurrent.futures
import contextlib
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
from conftest import LONG, ROOT, code_of, free_address, free_port, pause, resources, until

from grapevine import Error, attach


def test_missing_agent_is_explained(tmp_path):
    with pytest.raises(Error, match="grapevine agent") as raised:
        attach(tmp_path / "none", timeout=0.1)
    assert raised.value.code == "no_agent"


def test_variables_select_the_same_agent_as_in_the_cli(agent, monkeypatch):
    attach(agent.control, LONG).close()
    folder = os.path.dirname(agent.control)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("XDG_RUNTIME_DIR", folder)
    for row in json.loads((ROOT / "tests/front_ends.json").read_bytes())["sockets"]:
        if "unreadable" in row:
            with monkeypatch.context() as patch:
                for name, value in row["variables"].items():
                    patch.setenv(name, value)
                with pytest.raises(Error, match=row["unreadable"]):
                    attach(required=False)
            continue
        os.symlink(agent.control, row["socket"])
        with monkeypatch.context() as patch:
            for name, value in row["variables"].items():
                patch.setenv(name, value)
            with attach(timeout=LONG) as node:
                assert node.addr == agent.bind, row
        os.remove(row["socket"])


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGINT])
def test_everything_goes_on_after_a_restart(agent, other, end):
    other.update({"k/same": 1, "k/changed": 1, "k/gone": 1})
    with attach(agent.control, LONG) as node:
        assert node.wait_joined(LONG)
        node.update({"own": 1, "deleted": 1})
        del node["deleted"]
        node.serve("cmd:echo", lambda call: ["echo"])
        watch, events = node.watch("k/"), node.subscribe(prefix="none")
        assert [watch.next(LONG)[0] for _ in range(3)] == ["added"] * 3
        assert [events.next(LONG).kind for _ in range(2)] == ["peer_alive", "ready"]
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
        assert code_of(node.wait_joined, 0.05) == "not_joined"
        for ask in [
            node.find,
            lambda: node.owners("a"),
            lambda: node.members(with_keys=["role"]),
            lambda: node.find_key("role"),
            lambda: node.get("role", member="other"),
            lambda: node.act("cmd:any", timeout=0.2),
        ]:
            with pytest.raises(Error, match="127.0.0.1:1") as raised:
                ask()
            assert raised.value.code == "not_joined"


def test_streams_take_no_snapshot_of_a_restarted_agent_until_it_has_joined(agent, other):
    other["k/same"] = 1
    with attach(agent.control, LONG) as node:
        assert node.wait_joined(LONG)
        watch, events = node.watch("k/"), node.subscribe(prefix="none")
        assert watch.next(LONG)[0] == "added" and events.next(LONG).kind == "peer_alive"
        assert events.next(LONG).kind == "ready"
        agent.crash()
        # At a new address, so that the other member cannot find the agent either.
        agent.bind, agent.seed = free_address(), "127.0.0.1:1"
        agent.start()
        assert node.health() == "joining"
        assert watch.next(2) is None and events.next(0.1) is None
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


def test_process_that_sleeps_through_restarts_restores_only_its_latest_writes(agent, program):
    source = """
    import grapevine, sys
    node = grapevine.attach(sys.argv[1], 30)
    node.update(dict.fromkeys(["kept", "before", "between", "after"], "worker"))
    print("written")
    sys.stdin.read()
    """
    worker = program(source, agent.control)
    assert worker.stdout.readline() == "written\n"
    pause(worker)
    for key in "before", "between":
        with attach(agent.control, LONG) as operator:
            operator[key] = "operator"
        agent.crash()
        agent.start("--set", "kept=configured")
    with attach(agent.control, LONG) as operator:
        operator.update({}, delete=["after"])
        worker.send_signal(signal.SIGCONT)
        until(lambda: operator.get("kept") == "worker")
        assert not any(key in operator for key in ["before", "between", "after"])


def test_offer_and_key_end_with_their_process_although_a_child_lives(agent, program):
    source = """
    import grapevine, os, sys
    node = grapevine.attach(sys.argv[1])
    calls = node.offer("cmd:parent")
    node.announce("parent", 1)
    if os.fork() == 0:
        print(node.name)
    sys.stdin.read()
    """
    host = program(source, agent.control)
    assert host.stdout.readline() == "subject\n"
    with attach(agent.control) as node:
        assert node["parent"] == 1
        host.kill()
        until(lambda: not node.wait_for("cmd:parent", 0) and "parent" not in node)
    host.stdin.close()


def test_announced_key_returns_after_a_restart_and_still_ends_with_its_node(agent, other):
    with attach(agent.control, LONG) as observer:
        with attach(agent.control, LONG) as node:
            node["k/announced"] = 0
            for key in "k/announced", "k/deleted", "k/plain":
                node.announce(key, 1)
            del node["k/deleted"]
            node["k/plain"] = 2
            agent.crash()
            agent.start()
            assert (node["k/announced"], node["k/plain"], "k/deleted" in node) == (1, 2, False)
            assert code_of(observer.set, "k/announced", 3) == "announced"
        until(lambda: "k/announced" not in observer)
        assert observer["k/plain"] == 2
    other.announce("embedded", 1)
    assert other["embedded"] == 1


def test_warning_names_the_key_that_a_restarted_agent_refuses(agent, caplog):
    with attach(agent.control, LONG) as node:
        node.announce("k/long", "x" * 2000)
        agent.crash()
        agent.start("--limits-value-bytes", "1000")
        until(lambda: "cannot restore `k/long`: " in caplog.text)


def test_burst_of_calls_shares_one_connection(agent, other):
    offers = [other.offer(f"cmd:slow,part:{part}") for part in range(4)]
    with attach(agent.control, LONG) as node:
        assert node.wait_for("cmd:slow,part:3", LONG)
        before = resources()
        pending = [node.act_soon("cmd:slow", {"part": n % 4, "n": n}) for n in range(400)]
        # No call is answered before all have arrived.
        arrived = [calls.next(LONG) for calls in offers for _ in range(100)]
        threads, descriptors = resources()
        assert threads <= before[0] and descriptors < before[1] + 20
        for call in arrived:
            call.answer([call.message["n"]])
        assert [it.result(LONG) for it in pending] == [[n] for n in range(400)]


def test_call_ends_while_the_agent_is_stopped_and_does_not_start_late(agent, other):
    with attach(agent.control, LONG) as node, other.offer("cmd:work") as calls:
        assert node.wait_for("cmd:work", LONG)
        pause(agent.process)
        # The second call fills the socket, so the third one never leaves this process.
        messages = [{}, {"text": "a" * 900_000}, {}]
        errors = []
        for pending in [node.act_soon("cmd:work,timeout$:300", message) for message in messages]:
            with pytest.raises(Error) as raised:
                pending.result(LONG)
            errors.append((raised.value.code, raised.value.not_run))
        assert errors == [("action_timeout", False)] * 2 + [("action_timeout", True)]
        agent.process.send_signal(signal.SIGCONT)
        node.act_soon("cmd:work,last:true")
        call = calls.next(LONG)
        assert call.message.get("last") and calls.next(0.2) is None
        call.answer(None)


def test_call_without_an_agent_ends_by_its_own_timeout(agent):
    with attach(agent.control, 10 * LONG) as node:
        agent.crash()
        with pytest.raises(Error):
            node.act("cmd:first", timeout=0.1)
        with pytest.raises(Error) as raised:
            node.act_soon("cmd:work", timeout=0.1).result(LONG)
        assert (raised.value.code, raised.value.not_run) == ("no_agent", True)


def test_restart_repeats_only_idempotent_calls_and_keeps_their_deadline(agent, other):
    with attach(agent.control, LONG) as node, other.offer("cmd:work") as calls:
        assert node.wait_for("cmd:work", LONG)
        once = node.act_soon("cmd:work", timeout=LONG)
        lost = calls.next(LONG)
        twice = node.act_soon("cmd:work", timeout=LONG, idempotent=True)
        first = calls.next(LONG)
        agent.crash()
        with pytest.raises(Error) as raised:
            once.result(LONG)
        assert (raised.value.code, raised.value.not_run) == ("connection_lost", False)
        assert twice.done() is False and calls.next(1) is None
        agent.start()
        second = calls.next(LONG)
        assert second.deadline < first.deadline + 0.9
        for call in lost, first, second:
            call.answer([call is second])
        assert twice.result(LONG) == [True]


def test_late_answer_does_not_reach_a_call_of_the_next_agent(agent):
    with attach(agent.control, LONG) as node, node.offer("cmd:work") as calls:
        node.act_soon("cmd:work")
        old = calls.next(LONG)
        agent.crash()
        agent.start()
        assert node.wait_for("cmd:work", LONG)
        pending = node.act_soon("cmd:work")
        new = calls.next(LONG)
        old.answer(["old"])
        new.answer(["new"])
        assert pending.result(LONG) == ["new"]


def test_fastapi_with_four_workers(agent, other):
    address = f"127.0.0.1:{free_port('127.0.0.1', socket.SOCK_STREAM)}"
    command = [sys.executable, "-m", "uvicorn", "--workers", "4", "--port", address.split(":")[1]]
    server = subprocess.Popen(
        [*command, "--log-level", "warning", "api:app"],
        cwd=ROOT / "examples/python",
        env={**os.environ, "GRAPEVINE_CONTROL": agent.control},
        start_new_session=True,
    )

    def http(path, method="GET"):
        request = urllib.request.Request(f"http://{address}{path}", method=method)
        with urllib.request.urlopen(request, timeout=LONG) as response:
            return json.load(response)

    def all_workers_answer():
        with contextlib.suppress(Error):
            return len(other.act_all("role:shop,cmd:cache")) == 4

    def restart_agent():
        agent.crash()
        agent.start()
        until(all_workers_answer)

    def load():
        """Calls until the last worker has gone. Every call before that must succeed."""
        while True:
            try:
                results.append(other.act("role:shop,cmd:price,item:tea", timeout=LONG))
            except Error as error:
                return error

    results = []
    with server, concurrent.futures.ThreadPoolExecutor(17) as threads:
        try:
            assert other.wait_for("role:shop,cmd:cache", LONG)
            until(all_workers_answer)
            assert http("/prices/tea") == {"price": 3}
            for invalidate in [
                lambda: http("/prices/tea", "DELETE"),
                lambda: other.topic("prices").publish([42]),
                restart_agent,
            ]:
                other.act_all("role:shop,cmd:price,item:tea")
                assert list(http("/caches").values()) == [["tea"]] * 4
                invalidate()
                until(lambda: list(http("/caches").values()) == [[]] * 4)

            loads = [threads.submit(load) for _ in range(16)]
            until(lambda: len(results) > 200)
            # Each worker has a slow call in progress when the signal comes.
            slow = threads.submit(other.act_all, "role:shop,cmd:price,item:coffee")
            until(lambda: all("coffee" in it for it in http("/caches").values()))
            server.terminate()
            assert [(it.result, it.error) for it in slow.result(LONG)] == [({"price": 6}, None)] * 4
            assert server.wait(LONG) in (0, -signal.SIGTERM)
            assert [it.result(LONG).not_run for it in loads] == [True] * 16
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


@pytest.mark.parametrize("preload", [[], ["--preload"]])
def test_gunicorn_is_reloaded_under_load(agent, other, preload):
    events, done, workers = other.subscribe(prefix="none"), threading.Event(), set()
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
    assert {event.kind for event in iter(events.next, None)} <= {"ready", "new_peer", "peer_alive"}
