"""The offers of an attached node, and the calls that arrive for them."""

from __future__ import annotations

import collections
import contextlib
import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from . import _native
from ._feeds import WAITING, Feed
from ._forks import notice_fork
from ._link import LINE_BYTES, REPLY_TIME, Connection, Request, fields
from ._log import log
from ._types import Error
from ._waiting import Reply

if TYPE_CHECKING:
    from ._agent import Agent

# Calls get more room, because those that don't fit are refused.
WAITING_CALL_BYTES = 256 << 20
# How long a pattern stays offered after its last worker exits, so a replacement can take over.
LINGER_MS = 5000


class Ticket(NamedTuple):
    """Names an incoming call. The next agent uses the same numbers for other calls."""

    connection: Connection
    number: int
    # In seconds since 1970.
    deadline: float
    # Whether it can't fail over.
    must_run: bool
    # Whether the agent accepted it before the offer was withdrawn.
    is_early: bool


class CallFeed(Feed):
    def __init__(self, agent: Agent, request: str, is_deferred: bool) -> None:
        self.is_withdrawn = False
        self._is_withdrawal_confirmed = False
        # The calls that have no answer yet, read or not.
        self._unanswered: set[Ticket] = set()
        self._failing_over: set[Ticket] = set()
        super().__init__(agent, request, is_deferred)

    def answer(self, call: Ticket, result: str) -> None:
        self._reply(call, fields("reply", {"result": result}, call=call.number))

    def refuse(self, call: Ticket, code: str, text: str, details: str, not_run: bool) -> None:
        error = {"code": code, "message": text, "details": json.loads(details), "not_run": not_run}
        self._reply(call, fields("reply", call=call.number, error=error))

    def withdraw(self, timeout: int) -> Reply | None:
        """Stops accepting calls. The agent replies once every call has been answered."""
        self.is_withdrawn = True
        self._check()
        if not self._link.connection or self._agent.is_down():
            return None
        text = fields("withdraw", linger_ms=LINGER_MS, timeout_ms=timeout)
        request = Request(text, timeout / 1000 + REPLY_TIME, self._confirm_withdrawal)
        request.is_repeatable = False
        request.is_cancelable = False
        # A shutdown begins with such a request, so it notices a frozen agent.
        request.is_prompt = timeout == 0
        return self._link.submit(request)

    def retire(self, pattern: str) -> None:
        """Says that the withdrawal is for good, over the link that ends when the process does."""
        self._check()
        if self._link.connection and not self._agent.is_down():
            self._agent.notify(fields("withdraw", pattern=pattern))

    def waiting(self) -> int:
        """Also counts calls from an agent that has gone, because accepted messages must run."""
        self._check()
        return len(self.unanswered())

    def unanswered(self) -> list[Ticket]:
        now = _native.real_time()
        return [call for call in self._unanswered.copy() if call.deadline > now and not self._ended]

    def fail_over(self) -> None:
        """Gives back the unread calls that no handler may be waiting for."""
        calls = [call for call in self.unanswered() if not call.must_run]
        if self._agent.has_early_calls():
            calls = [call for call in calls if call.is_early]
        self._recall(calls)

    def should_fail_over(self, call: Ticket) -> bool:
        return call in self._failing_over

    def close(self) -> None:
        notice_fork()
        with self._changed:
            self._give_back(self._take_unread(lambda _: True))
            super().close()
        self._link.join()
        self._agent.offers.pop(id(self), None)

    def _confirm_withdrawal(self, _reply: Any) -> None:
        self._is_withdrawal_confirmed = True

    def _recall(self, calls: Iterable[Ticket]) -> None:
        with self._changed:
            self._failing_over = self._failing_over.union(calls).intersection(self.unanswered())
            self._give_back(self._take_unread(self.should_fail_over))

    def _give_back(self, calls: Iterable[Ticket]) -> None:
        text = "the application has withdrawn this pattern; the action was not run"
        for call in calls:
            self.refuse(call, "withdrawn", text, "null", True)

    def _resume(self) -> Iterable[str]:
        return () if self.is_withdrawn else [self._request]

    def _refused(self, error: Error) -> None:
        """An offer goes on, because the agent may only have refused one answer."""

    def _has_room(self) -> bool:
        return len(self._items) < WAITING and self._bytes < WAITING_CALL_BYTES

    def _receive(self, event: Any, connection: Connection) -> None:
        if event["event"] == "finishing":
            calls = [call for call in self.unanswered() if call.connection is connection]
            self._recall(call for call in calls if call.number in event["calls"])
        if event["event"] != "call":
            return
        deadline = event["deadline_ms"] / 1000
        is_early = not self._is_withdrawal_confirmed
        ticket = Ticket(connection, event["call"], deadline, "must_run" in event, is_early)
        event["ticket"] = ticket
        if len(self._unanswered) >= WAITING or not self._has_room():
            self._forget_expired()
        # The link must not wait for room, because it also sends the answers.
        if not self._has_room():
            with contextlib.suppress(Error):
                text = "too many calls are waiting for the application"
                log.warn_of_limit(text)
                self.refuse(ticket, "overloaded", text, "null", True)
            return
        self._unanswered.add(ticket)
        self._put(event)

    def _forget_expired(self) -> None:
        now = _native.real_time()
        self._unanswered -= {call for call in self._unanswered.copy() if call.deadline <= now}
        self._take_unread(lambda call: call.deadline <= now)

    def _take_unread(self, is_taken: Callable[[Ticket], bool]) -> list[Ticket]:
        with self._changed:
            if self._ended:
                return []
            taken = [it["ticket"] for it in self._items if is_taken(it["ticket"])]
            self._items = collections.deque(it for it in self._items if not is_taken(it["ticket"]))
            self._bytes = sum(it[LINE_BYTES] for it in self._items)
            self._update_descriptor()
            return taken

    def _reply(self, call: Ticket, text: str) -> None:
        def send() -> None:
            self._link.note(call.connection, text)
            self._unanswered.discard(call)

        self._check()
        self._agent.after_calls_for(call, send)
