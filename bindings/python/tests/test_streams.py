"""How streams begin, and what happens to those that aren't read or are refused."""

import asyncio
import resource
import time

import pytest
from conftest import LONG, code_of, free_address

from grapevine import Node, attach


def test_watch_begins_with_all_entries(node):
    for number in range(3000):
        node[f"k/{number}"] = number
    assert len(list(iter(node.watch("k/").next, None))) == 3000
    watch = node.watch("k/")
    assert len(watch.initial()) == 3000 and watch.next() is None
    pytest.raises(RuntimeError, watch.initial)
    assert asyncio.run(node.shared.watch("none/").initial_async()) == []


@pytest.mark.parametrize("is_attached", [False, True])
def test_initial_state_waits_for_the_join(agent, other, is_attached):
    agent.crash()
    agent.bind = free_address()
    agent.seed = "127.0.0.1:1"
    agent.start()
    other["k"] = other.shared["k"] = 1
    with attach(agent.control, LONG) if is_attached else Node(seed=agent.seed) as node:
        watches = [node.watch("k"), node.shared.watch("k")]
        assert [code_of(watch.initial, 0.1) for watch in watches] == ["not_joined"] * 2
        for number in range(1500):  # more changes than a watch buffers
            node["k/busy"] = number
        del node["k/busy"]
        node.join([other.addr], LONG)
        assert [watch.initial(LONG)[0].value for watch in watches] == [1, 1]


def test_slow_async_reader_lets_other_tasks_run(node):
    node.update({f"k/{number}": number for number in range(3)})

    async def read():
        other_task = asyncio.create_task(asyncio.sleep(0))
        seen = 0
        async for _ in node.watch("k/"):
            time.sleep(0.02)
            seen += 1
            if seen == 3:
                return other_task.done()

    assert asyncio.run(read())


def test_unread_stream_is_bounded_in_bytes(agent):
    with attach(agent.control, LONG) as node:
        events = node.subscribe()
        for number in range(500):
            node["k"] = str(number) + "x" * 60_000
        assert len(events._source._items) < 200


def test_refused_stream_is_an_error(agent):
    agent.crash()
    with attach(agent.control, LONG, required=False) as node:
        messages = node.topic("*").subscribe()
        agent.start()
        assert code_of(list, messages) == "invalid_topic"


def test_too_many_streams_are_an_error(agent):
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    with attach(agent.control, LONG) as node:
        assert code_of(lambda: [node.watch() for _ in range(700)]) == "too_many_connections"


def test_missing_access_is_an_error_even_if_the_agent_is_optional(agent, program):
    attach(agent.control, LONG).close()
    source = """
    import grapevine, os, sys
    os.chmod(sys.argv[1], 0)
    if os.geteuid() == 0: os.setuid(65534)
    try: grapevine.attach(sys.argv[1], required=False)
    except grapevine.Error as error: print(error)
    """
    assert "--control-group" in program(source, agent.control).communicate(timeout=LONG)[0]
