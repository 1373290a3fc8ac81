"""A signal handler affects no write of another thread or task, wherever it interrupts."""

from __future__ import annotations

import contextlib
import itertools
import sys
from functools import partial
from typing import Any

import pytest
from grapevine import Node, _order
from grapevine._order import Order, Write


def interrupt_at(step: int, handler: Any) -> list[bool]:
    """Calls `handler` before this bytecode of `_order.py`. The list says whether it has."""
    steps = itertools.count()
    reached = []

    def trace(frame: Any, event: str, _argument: Any) -> Any:
        if frame.f_code.co_filename != _order.__file__:
            return None
        frame.f_trace_opcodes = True
        if event == "opcode" and next(steps) == step:
            reached.append(True)
            handler()
        return trace

    sys.settrace(trace)
    return reached


@pytest.mark.parametrize("raised", [KeyboardInterrupt, TimeoutError, None])
def test_earlier_message_is_published_exactly_once(other: Node, raised: Any) -> None:
    def message(text: str) -> Write:
        start = partial(other._member.publish, "t", other._encode(text))
        write = Write(start, None, is_message=True)
        order._waiting[write] = None
        return write

    def handler() -> None:
        if raised:
            raise raised
        order._advance_to(message("the handler's"))

    messages = other.topic("t").subscribe()
    for step in itertools.count():
        order = Order()
        earlier = message("earlier")
        later = message("later")
        reached = interrupt_at(step, handler)
        try:
            with contextlib.suppress(KeyboardInterrupt, TimeoutError):
                order._advance_to(later)
        finally:
            sys.settrace(None)
        assert order._advance_to(earlier) and earlier.outcomes == [None], step
        assert [it.value for it in iter(messages.next, None)].count("earlier") == 1, step
        if not reached:
            break
