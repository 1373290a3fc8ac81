"""Shared keys and topics, embedded and attached."""

import asyncio
import os
import select
import signal
import time
from unittest.mock import ANY

import pytest
from conftest import LONG, code_of, free_address, until

from grapevine import Error, Message, Missed, Node, SharedEntry, attach

NOBODY = "127.0.0.1:1"


def test_shared_keys_outlive_their_writer(node, other):
    with Node(seed=other.addr, name="deploy") as writer:
        assert node.shared.list() == []
        writer.shared.set("limits/rate", {"max": 5}, wait=True, timeout=LONG)
        writer.stop()
    entry = until(lambda: node.shared.entry("limits/rate"))
    assert entry == ("limits/rate", {"max": 5}, None, "deploy", pytest.approx(time.time(), abs=600))
    node.shared.set("limits/none", None, ttl=60)
    node.shared.set("motd", "hello")
    entry = node.shared.entry("limits/none")
    assert entry.value is None and 1 < entry.ttl <= 60
    assert [entry.key for entry in node.shared.list("limits/")] == ["limits/none", "limits/rate"]
    node.shared.delete("limits/rate")
    node.shared.delete("never set")
    assert node.shared.get("limits/rate") is None
    until(lambda: [entry.key for entry in other.shared.list()] == ["limits/none", "motd"])


def test_shared_watch(node, other):
    with node.shared.watch("k") as watch:
        other.shared.set("unrelated", 0)
        for change, value in [("added", 1), ("updated", 2)]:
            other.shared.set("k", value)
            assert select.select([watch], [], [], LONG)[0]
            assert watch.next(LONG) == (change, SharedEntry("k", value, None, "other", ANY))
        other.shared.delete("k")
        assert watch.next(LONG) == ("removed", SharedEntry("k", 2, None, "other", ANY))


def test_node_that_boots_offline_reads_its_saved_keys(tmp_path):
    with Node(data_dir=tmp_path) as node:
        node.shared.set("mode", "saved")
    with Node(data_dir=tmp_path, seed="127.0.0.1:1") as node:
        assert node.shared.get("mode") == "saved"
        assert node.shared.get("other") is None
        assert code_of(node.shared.set, "other", "default", timeout=None) == "not_joined"


def test_data_dir_keeps_shared_keys_and_reports_failures(tmp_path):
    with Node(data_dir=tmp_path) as node:
        node.shared.set("k", 1)
        assert code_of(Node, data_dir=tmp_path) == "data_dir"
    with Node(data_dir=tmp_path) as node:
        assert node.shared.get("k") == 1
        node.shared.set("k", 1, wait=True, timeout=LONG)
        (tmp_path / "shared-keys.new").mkdir()
        (tmp_path / "shared-keys").unlink()  # or the write would be appended
        assert code_of(node.shared.set, "k", 2, wait=True, timeout=LONG) == "not_saved"
        assert code_of(node.leave) == "not_saved"


def test_write_stands_although_no_member_confirms_it(node, other):
    other.stop()
    assert code_of(node.shared.set, "k", 1, wait=True, timeout=0.05) == "not_replicated"
    assert node.shared.get("k") == 1
    assert code_of(node.shared.delete, "k", wait=True, timeout=0.05) == "not_replicated"
    assert node.shared.get("k") is None


def test_every_subscriber_gets_the_messages_in_order(node, other):
    topic = node.topic("deploys")
    topic.publish("too early")
    own = [topic.subscribe(), topic.subscribe()]
    node.topic("another").publish("unrelated")
    for number in range(3):
        topic.publish([number])
    for messages in own:
        assert select.select([messages], [], [], LONG)[0]
        for number in range(3):
            assert messages.next(LONG) == Message("deploys", node.addr, "subject", [number])
    other.topic("deploys").publish(None)
    assert own[0].next(LONG) == Message("deploys", other.addr, "other", None)
    assert code_of(node.topic("").publish, 1) == "invalid_topic"
    assert code_of(node.topic("").subscribe) == "invalid_topic"
    node.stop()
    assert list(own[0]) == []


def test_slow_subscriber_is_told_how_many_it_missed():
    with Node(limits_value_bytes=8_000_000) as node:
        messages = node.topic("bulk").subscribe()
        # Two of these fit in the queue of a subscriber.
        for _ in range(4):
            node.topic("bulk").publish("a" * 6_000_000)
        assert messages.next(LONG) == Missed(2)


def test_asyncio(node, other):
    async def first(stream):
        async with stream:
            async for item in stream:
                return item

    async def main():
        topic = node.topic("deploys")
        received = asyncio.gather(first(node.shared.watch()), first(topic.subscribe()))
        await node.shared.set_async("k", 1, wait=True, timeout=LONG)
        await topic.publish_async(2)
        (_, entry), message = await asyncio.wait_for(received, LONG)
        assert (entry.value, message.value) == (1, 2)
        await node.shared.delete_async("k", wait=True, timeout=LONG)
        assert node.shared.list() == []

    asyncio.run(main())


def test_embedded_write_waits_for_the_join_without_blocking_the_loop():
    async def main():
        writing = asyncio.ensure_future(node.shared.set_async("k", 1, timeout=LONG))
        with pytest.raises(Error) as raised:
            await node.topic("deploys").publish_async(1, timeout=0.05)
        assert raised.value.code == "not_joined" and not writing.done()
        with Node(bind=seed):
            await writing

    seed = free_address()
    node = Node(seed=seed, interval=0.1)
    try:
        asyncio.run(main())
        assert node.shared.get("k") == 1
    finally:
        node.stop()


def test_embedded_node_keeps_shared_keys_without_using_them(other):
    with Node(seed=other.addr) as writer:
        writer.shared.set("k", 1, wait=True, timeout=LONG)
    with Node(seed=other.addr) as reader:
        assert reader.shared.get("k") == 1


def test_embedded_writes_that_wait_for_the_join_keep_their_order():
    async def main():
        writes = []
        for number in range(10):
            writes += [topic.publish_async(number), node.shared.set_async("k", number)]
        writing = asyncio.gather(*writes)
        await asyncio.sleep(0)
        with Node(bind=seed):
            # This blocks the loop, so the earlier writes can't go ahead by themselves.
            topic.publish(10, timeout=LONG)
            assert node.shared.get("k") == 9
            await writing

    seed = free_address()
    node = Node(seed=seed, interval=0.1)
    topic = node.topic("deploys")
    messages = topic.subscribe()
    try:
        asyncio.run(main())
        assert [messages.next(LONG).value for _ in range(11)] == list(range(11))
    finally:
        node.stop()


def test_node_without_seeds_waits_for_its_cluster_without_blocking_the_loop(other):
    async def main():
        writing = asyncio.ensure_future(node.shared.delete_async("gone", timeout=None))
        await asyncio.sleep(0.05)
        assert not writing.done()
        assert await other.join_async(node.addr, LONG)
        await writing

    other.shared.set("k", 1)
    node = Node(bind=free_address(), interval=20)
    try:
        asyncio.run(main())
        assert node.shared.get("k") == 1
    finally:
        node.stop()


def test_no_timeout_and_a_ttl_of_zero(node):
    node.topic("deploys").publish(1, timeout=None)
    node.shared.set("k", 1, timeout=None)
    for keys in node, node.shared:
        keys.set("k", 2, ttl=0)
        assert keys.get("k") is None


def test_leaving_reports_a_write_that_reached_nobody(other, monkeypatch):
    peers = [other, Node()]
    nodes = [Node(seed=peer.addr) for peer in peers]
    assert all(node.wait_joined(LONG) for node in nodes)
    for peer in peers:
        peer.stop()
    nodes[0].shared.set("a", 1)
    assert code_of(nodes[0].leave, 0.05) == "not_replicated"
    nodes[0].close()
    monkeypatch.setattr(nodes[1], "leave", lambda: Node.leave(nodes[1], 0.05))
    with pytest.raises(Error) as raised, nodes[1] as node:
        node.shared.set("b", 1)
    assert raised.value.code == "not_replicated" and code_of(node.health) == "closed"


def test_attached_node_fails_while_the_agent_is_joining(agent):
    agent.crash()
    agent.seed = NOBODY
    agent.start()
    attach(agent.control, LONG).close()
    with attach(agent.control, 0.1) as node:
        assert code_of(node.shared.set, "k", 1, timeout=0.05) == "not_joined"
        assert code_of(node.shared.get, "k") == code_of(node.shared.list) == "not_joined"
        assert code_of(node.topic("deploys").publish, 1, timeout=0.05) == "not_joined"
        assert code_of(node.topic("deploys").subscribe) == "not_joined"


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGINT])
def test_streams_go_on_after_a_restart_and_writes_are_not_replayed(agent, other, end):
    with attach(agent.control, LONG) as node:
        for key in "same", "changed", "gone":
            node.shared.set(key, 1, wait=True, timeout=LONG)
        watch = node.shared.watch()
        messages = node.topic("deploys").subscribe()
        assert [watch.next(LONG)[0] for _ in range(3)] == ["added"] * 3
        agent.process.send_signal(end)
        agent.process.wait(LONG)
        other.shared.set("changed", 2)
        other.shared.set("new", 1)
        other.shared.delete("gone")
        other.topic("deploys").publish("lost")
        agent.start()
        changes = {(change, entry.key) for change, entry in [watch.next(LONG) for _ in range(3)]}
        assert changes == {("updated", "changed"), ("added", "new"), ("removed", "gone")}
        assert messages.next(LONG) == Missed(None)
        other.topic("deploys").publish("after")
        assert messages.next(LONG).value == "after"
        values = {entry.key: entry.value for entry in node.shared.list()}
        assert values == {"same": 1, "changed": 2, "new": 1} and watch.next() is None


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGINT])
def test_write_under_way_is_not_sent_to_the_next_agent(agent, other, end):
    async def main():
        writing = asyncio.ensure_future(node.shared.set_async("k", 1, wait=True, timeout=LONG))
        await asyncio.to_thread(until, lambda: node.shared.get("k"))
        # The second signal ends the wait for the other member.
        while agent.process.poll() is None:
            os.kill(agent.process.pid, end)
            await asyncio.sleep(0.05)
        with pytest.raises(Error) as raised:
            await writing
        assert raised.value.code in ("connection_lost", "stopped") and not raised.value.not_run

    with attach(agent.control, LONG) as node:
        assert node.wait_joined(LONG)
        other.stop()
        asyncio.run(main())


def test_fast_publisher_waits_in_order_without_blocking_the_event_loop(other):
    async def publish_all(topic):
        # With this budget, the others have to wait for two seconds.
        topic.publish("x" * 60_000)
        waiting = asyncio.gather(*(topic.publish_async(n, timeout=LONG) for n in range(50)))
        await asyncio.sleep(0)
        assert code_of(topic.publish, "late", timeout=0.01) == "overloaded"
        await waiting

    with Node(seed=other.addr, send_budget=10_000) as node:
        with other.topic("t").subscribe() as messages:
            asyncio.run(publish_all(node.topic("t")))
            assert [messages.next(LONG).value for _ in range(51)][1:] == list(range(50))
