"""The connections of an attached worker's offers: large calls, and the order after a restart."""

from __future__ import annotations

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from conftest import LONG, resources, until
from grapevine import Call, Error, attach
from grapevine._offer_links import OfferLink

LARGE = "x" * 200_000


def has_moved(calls: Any) -> bool:
    return calls._source._link.is_apart and not calls._source._second_link


@pytest.mark.parametrize("large_part", ["message", "result"])
def test_large_calls_hold_up_no_other_pattern(agent: Any, large_part: str) -> None:
    message = {"text": LARGE if large_part == "message" else ""}
    result = [LARGE if large_part == "result" else ""]
    with attach(agent.control, LONG) as node, attach(agent.control, LONG) as caller:
        node.serve("cmd:small", lambda _: ["small"])
        large = node.serve("cmd:large", lambda _: result)
        assert caller.act("cmd:large", message) == result
        until(lambda: has_moved(large))
        # This blocks the thread that reads the large calls.
        with large._source._lock:
            pending = caller.act_soon("cmd:large", message, LONG)
            assert caller.act("cmd:small", timeout=LONG) == ["small"]
        assert pending.result(LONG) == result
        agent.crash()
        agent.start()
        until(lambda: sum(len(it.patterns) for it in caller.services()) == 2)
        assert caller.act("cmd:large", message) == result


def test_move_loses_no_call_and_leaves_nothing_behind(agent: Any) -> None:
    with attach(agent.control, LONG) as node, ThreadPoolExecutor(1) as pool:
        pool.submit(node.health).result()
        before = resources()
        for _ in range(5):
            calls = node.serve("cmd:echo", lambda call: [call.message["n"]])
            messages = [{"n": n, "text": LARGE if n == 10 else ""} for n in range(60)]
            pending = [node.act_soon("cmd:echo", it, LONG) for it in messages]
            assert [it.result(LONG) for it in pending] == [[n] for n in range(60)]
            calls.close()
        until(lambda: not node._member.offers.links and resources()[1] <= before[1])


def test_offer_that_closes_during_its_move_finishes_the_call(agent: Any) -> None:
    entered = threading.Event()

    def slow(_: Call) -> list[str]:
        entered.set()
        until(lambda: calls._source.is_withdrawn)
        return ["done"]

    with attach(agent.control, LONG) as node:
        calls = node.serve("cmd:slow", slow)
        pending = node.act_soon("cmd:slow", {"text": LARGE}, LONG)
        assert entered.wait(LONG)
        calls.close()
        assert pending.result(LONG) == ["done"]
        until(lambda: not node._member.offers.links)


def test_action_is_offered_again_before_its_key(agent: Any, monkeypatch: Any) -> None:
    may_offer = threading.Event()
    connect = OfferLink._connect
    with attach(agent.control, LONG) as node:
        node.serve("cmd:ping", lambda _: [])
        node.announce("service/ping", True)
        monkeypatch.setattr(OfferLink, "_connect", lambda it: may_offer.is_set() and connect(it))
        main = node._member._link()
        earlier = main.connection
        agent.process.send_signal(signal.SIGTERM)
        agent.process.wait()
        agent.start()
        until(lambda: main.connection not in (earlier, None))
        with attach(agent.control, LONG) as reader:
            assert reader.wait_joined(LONG) and not reader.find("service/")
            may_offer.set()
            until(lambda: reader.find("service/"))
            assert [it.patterns for it in reader.services() if it.patterns] == [["cmd:ping"]]


def test_offer_that_the_application_reads_shares_the_connection(agent: Any) -> None:
    with attach(agent.control, LONG) as node:
        node.serve("cmd:purge", lambda _: ["purged"])
        with node.offer("cmd:purge,dry:true"):
            assert len(node._member.offers.links) == 1
        with pytest.raises(Error) as absent:
            node.act("cmd:purge,dry:true")
        assert absent.value.not_run
        assert node.act("cmd:purge") == ["purged"]


def test_closing_an_offer_does_not_wait_for_another_that_is_moving(agent: Any) -> None:
    entered = threading.Event()
    closed = threading.Event()

    def slow(_: Call) -> list[bool]:
        entered.set()
        return [closed.wait(LONG / 4)]

    with attach(agent.control, LONG) as node:
        small = node.serve("cmd:small", lambda _: [])
        large = node.serve("cmd:large", slow)
        pending = node.act_soon("cmd:large", {"text": LARGE}, LONG)
        assert entered.wait(LONG)
        until(lambda: large._source._link.is_apart)
        small.close()
        closed.set()
        assert pending.result(LONG) == [True]
