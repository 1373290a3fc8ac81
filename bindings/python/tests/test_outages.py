"""Applications whose agent stays away, or that fork, flood or exit at a bad moment."""

import asyncio
import signal
import time

import pytest
from conftest import LONG, code_of, free_address, pause, until

from grapevine import Missed, Node, attach


def kill(agent):
    agent.crash()


def freeze(agent):
    pause(agent.process)


def restart_without_peers(agent):
    agent.crash()
    agent.bind = free_address()
    agent.seed = "127.0.0.1:1"
    agent.start()


@pytest.mark.parametrize("outage", [kill, freeze, restart_without_peers])
def test_flags_outlive_the_agent_and_the_outage_is_reported_once(agent, outage, caplog):
    with attach(agent.control, LONG) as first:
        first.wait_joined(LONG)
    with attach(agent.control, 3) as node:
        messages = node.topic("t").subscribe()
        node.shared["deleted"] = 1
        node.shared.set("renewed", 1, ttl=2)
        node.shared.list()
        node.shared.set("renewed", 1, ttl=600)
        node.shared.set("brief", 1, ttl=2)
        del node.shared["deleted"]
        node.shared["unread"] = [b"1"]
        outage(agent)
        node.shared["unread"].pop()
        assert node.shared["unread"] == [b"1"] and "deleted" not in node.shared
        assert messages.next(LONG) == Missed(None)
        end = time.monotonic() + LONG
        for _ in range(200):
            assert [entry.key for entry in node.shared.list()] == ["renewed", "unread"]
            assert code_of(node.find) in ("no_agent", "not_joined")
            assert time.monotonic() < end
        assert until(lambda: caplog.text.count("fail at once")) == 1 and messages.next() is None


def test_copy_has_only_the_families_that_were_read(agent):
    with attach(agent.control, LONG) as writer:
        for key in ["flags/a", "flags/b", "limits/a", "jobs/a"]:
            writer.shared[key] = 1
    with attach(agent.control, 3) as node:
        assert node.shared["flags/a"] == node.shared["limits/a"] == 1
        kill(agent)
        assert node.shared["flags/b"] == node.shared["limits/a"] == 1
        assert code_of(node.shared.get, "jobs/a") == code_of(node.shared.list) == "no_agent"


def test_request_that_was_refused_in_an_outage_never_takes_effect(agent):
    attach(agent.control, LONG).close()
    with attach(agent.control, 1) as node:
        node.wait_joined(LONG)
        messages = node.topic("t").subscribe()
        freeze(agent)
        assert messages.next(LONG) == Missed(None)
        assert code_of(node.shared.set, "k", 1) == "no_agent"
        agent.process.send_signal(signal.SIGCONT)
    with attach(agent.control, LONG) as node:
        assert "k" not in node.shared


def test_worker_that_exits_stops_waiting_for_a_frozen_agent(agent):
    attach(agent.control, LONG).close()
    node = attach(agent.control, 1)
    node.serve("cmd:ping", lambda call: [])
    freeze(agent)
    end = time.monotonic() + LONG
    node.leave(2 * LONG)
    assert time.monotonic() < end


def test_application_can_start_without_its_agent(agent, other):
    agent.crash()
    other.shared["k"] = 1
    with attach(agent.control, 10 * LONG, required=False) as node:
        assert code_of(node.shared.get, "k") == "no_agent"
        messages = node.topic("t").subscribe()
        changes = node.shared.watch()
        node.serve("cmd:ping", lambda call: ["pong"])
        node.announce("service/web", 80)
        agent.start()
        assert messages.next(LONG) == Missed(None) and changes.next(LONG)[1].value == 1
        until(lambda: other.find("service/web"))
        assert other.wait_for("cmd:ping", LONG) and other.act("cmd:ping") == ["pong"]
        assert node.shared["k"] == 1


@pytest.mark.parametrize("is_attached", [False, True])
def test_only_messages_wait_behind_messages(agent, other, is_attached):
    agent.crash()
    agent.start("--send-budget", "1400")
    node = attach(agent.control, LONG) if is_attached else Node(seed=other.addr, send_budget=1400)

    async def flood():
        topic = node.topic("t")
        await topic.publish_async("x" * 60_000)
        waiting = [asyncio.ensure_future(topic.publish_async(n, timeout=60)) for n in range(400)]
        await asyncio.sleep(0.1)
        await node.shared.set_async("k", 1, timeout=5)
        assert node.shared["k"] == 1 and not any(it.done() for it in waiting)

    try:
        asyncio.run(flood())
    finally:
        node.stop()


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])
def test_fork_logs_nothing_and_leaves_streams_with_the_parent(agent, other, program, fork):
    other.shared["k"] = "value"
    source = f"""
    import ctypes, grapevine, logging, os, signal, sys, time
    logging.basicConfig(stream=sys.stdout)
    node = grapevine.attach(sys.argv[1], 30)
    messages = node.topic("t").subscribe()
    time.sleep(0.1)
    if {fork}() == 0:
        signal.alarm(30)
        print(node.shared["k"])
        try: messages.next()
        except grapevine.Error as error: print(error.code)
        os._exit(0)
    os.wait()
    """
    assert program(source, agent.control).communicate(timeout=LONG)[0] == "value\nforked\n"


def test_exit_is_clean_beside_daemon_threads(program):
    source = """
    import grapevine, os, threading, time
    os.dup2(1, 2)
    node = grapevine.Node()
    for number in range(200):
        node[f"k/{number}"] = {"data": b"1"}
    def read(expected):
        while True:
            try: node.find("k/")
            except expected: pass
    for expected in [grapevine.Error, grapevine.Error, KeyError]:
        threading.Thread(target=read, args=[expected], daemon=True).start()
    time.sleep(0.05)
    """
    for _ in range(5):
        host = program(source)
        assert (host.communicate(timeout=LONG)[0], host.returncode) == ("", 0)
