"""An offer of an attached node, and the calls that arrive for it."""

from __future__ import annotations

import collections
import contextlib
import json
import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from . import _native
from ._feeds import WAITING, Queue
from ._forks import notice_fork
from ._link import LINE, REPLY_TIME, Connection, Request, fields
from ._log import log
from ._offer_links import NOT_RUN, OfferLink, refusal
from ._types import Error
from ._waiting import Reply, take

if TYPE_CHECKING:
    from ._agent import Agent

# Calls get more room, because those that don't fit are refused.
WAITING_CALL_BYTES = 256 << 20
# How long a pattern stays offered after its last worker exits, so a replacement can take over.
LINGER_MS = 5000
# A call or a result of this size makes its offer move to a link apart from the others.
LARGE_BYTES = 128 << 10
# The longest that an agent waits for the answers after a withdrawal.
MAX_WAIT_MS = 3_600_000
MAY_HAVE_RUN = "the application serving this pattern has withdrawn it; the action may have run"


class Ticket(NamedTuple):
    """Names an incoming call. The next agent uses the same numbers for other calls."""

    link: OfferLink
    connection: Connection
    number: int
    # In seconds since 1970.
    deadline: float
    # Whether it can't fail over.
    must_run: bool
    # Whether the agent accepted it before the offer was withdrawn.
    is_early: bool


class OfferRequest(Request):
    """It is dropped once its `feed` has ended, because another offer may have the pattern then."""

    def __init__(
        self, text: str, wait: float, on_reply: Callable[[Any], None], feed: CallFeed | None
    ) -> None:
        super().__init__(text, wait, on_reply)
        self._feed = feed

    def format(self) -> str | None:
        return None if self._feed and self._feed._ended else self.text


class CallFeed(Queue):
    def __init__(self, agent: Agent, pattern: str, fallback: bool, is_deferred: bool) -> None:
        """A deferred offer doesn't wait for the agent, but begins as if that had restarted."""
        self._bell: _native.Bell | None = None
        super().__init__()
        # As in the agent's calls. The agent says what is wrong with an invalid one.
        canonical = _native.canonical(pattern)
        self.pattern = pattern if canonical is None else canonical
        self.request = fields("serve", pattern=pattern, worker=agent.worker, fallback=fallback)
        # Whether a new connection has to repeat the request.
        self.is_confirmed = is_deferred
        self.is_withdrawn = False
        self._agent = agent
        self._offers = agent.offers
        self._is_withdrawal_confirmed = False
        # The calls that have no answer yet, read or not.
        self._unanswered: set[Ticket] = set()
        self._failing_over: set[Ticket] = set()
        self._is_apart = False
        # During a move, the link that the offer is moving to, and then the one that it has left.
        self._second_link: OfferLink | None = None
        self._is_leaving_second_link = False
        with self._offers.lock:
            self._link = self._offers.place(self.pattern, is_apart=False)
            self._link.feeds[self.pattern] = self
        try:
            self._begin()
        except BaseException:
            self.close()
            raise

    def report_to(self, bell: _native.Bell) -> None:
        """Rings the bell for each new call, and at the end."""
        self._bell = bell

    def answer(self, call: Ticket, result: str) -> None:
        self._reply(call, fields("reply", {"result": result}, call=call.number))

    def refuse(self, call: Ticket, code: str, text: str, details: str, not_run: bool) -> None:
        self._reply(call, refusal(call.number, code, text, json.loads(details), not_run))

    def withdraw(self, timeout: int) -> Reply | None:
        """Stops accepting calls. The agent replies once every call has been answered."""
        self._check()
        with self._offers.lock:
            is_whole = self._withdraw_here()
        if is_whole and self._link.stopped_by is not self:
            return None
        if not self._link.connection or self._agent.is_down():
            return None
        pattern = None if is_whole else self.pattern
        stop = None if is_whole else True
        text = fields(
            "withdraw", pattern=pattern, stop=stop, linger_ms=LINGER_MS, timeout_ms=timeout
        )
        wait = timeout / 1000 + REPLY_TIME
        request = OfferRequest(text, wait, self._confirm_withdrawal, None if is_whole else self)
        request.is_repeatable = False
        request.is_cancelable = False
        # A shutdown begins with such a request, so it notices a frozen agent.
        request.is_prompt = timeout == 0
        return self._link.submit(request)

    def waiting(self) -> int:
        """Also counts calls from an agent that has gone, because accepted messages must run."""
        self._check()
        # Until a move is complete, a call may be on its way over the second link.
        return len(self.unanswered()) or (1 if self._second_link else 0)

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
        with self._lock:
            if self._ended:
                return
            self._give_back(self._take_unread(lambda _: True))
            # A connection that stays open doesn't tell the agent that these calls are lost.
            if len(self._link.feeds) > 1 or self._link.guests or self._second_link:
                for call in self.unanswered():
                    self.refuse(call, "connection_lost", MAY_HAVE_RUN, "null", False)
            self._close_queue("closed")
        self._hang_up()
        self._link.join()

    def receive(self, event: Any, link: OfferLink, connection: Connection) -> bool:
        """Queues or refuses a call. Returns False if the offer has ended."""
        deadline = event["deadline_ms"] / 1000
        is_early = not (self._is_withdrawal_confirmed or self._link.is_stop_confirmed)
        ticket = Ticket(link, connection, event["call"], deadline, "must_run" in event, is_early)
        event["ticket"] = ticket
        self._move_if_large(event[LINE])
        if len(self._unanswered) >= WAITING or not self._has_room():
            self._forget_expired()
        # The link must not wait for room, because it also sends the answers.
        if not self._has_room():
            text = "too many calls are waiting for the application"
            log.warn_of_limit(text)
            link.note(connection, refusal(ticket.number, "overloaded", text, None, True))
            return True
        with self._lock:
            if self._ended:
                return False
            self._unanswered.add(ticket)
            self._append(event)
        if self._bell:
            self._bell.ring()
        return True

    def recall(self, connection: Connection, numbers: set[int]) -> None:
        """Gives these calls back to an agent that is stopping, unless they have started."""
        calls = [call for call in self.unanswered() if call.connection is connection]
        with contextlib.suppress(Error):
            self._recall(call for call in calls if call.number in numbers)

    def _begin(self) -> None:
        if not self.is_confirmed:
            take(self._link.submit(self._serve_request(self._confirm)))
        elif connection := self._link.connection:
            self._link.note(connection, self.request)

    def _serve_request(self, on_reply: Callable[[Any], None]) -> Request:
        request = OfferRequest(self.request, self._agent.reply_time, on_reply, self)
        # The agent has just answered, even if this link hasn't noticed the end of an outage.
        request.patience = threading.TIMEOUT_MAX
        return request

    def _move_if_large(self, line: str) -> None:
        """Offers the pattern on its new link before it withdraws it from the old one."""
        if len(line) < LARGE_BYTES:
            return
        # Without a descriptor or a thread for another link, the offer stays where it is.
        with self._offers.lock, contextlib.suppress(OSError, RuntimeError):
            if self._is_apart or self.is_withdrawn or self._ended:
                return
            self._is_apart = True
            link = self._offers.place(self.pattern, is_apart=True)
            link.guests[self.pattern] = self
            self._second_link = link
            link.submit(self._serve_request(self._switch_links)).listen(self._leave_second_link)

    def _switch_links(self, reply: Any) -> None:
        with self._offers.lock:
            old = self._link
            new = self._second_link
            if not new or new.stopped_by or "error" in reply or self.is_withdrawn or self._ended:
                return
            if not self._is_leaving_second_link:
                new.feeds[self.pattern] = new.guests.pop(self.pattern)
                old.guests[self.pattern] = old.feeds.pop(self.pattern)
                self._link = new
                self._second_link = old

    def _leave_second_link(self) -> None:
        """The agent replies once the calls that it has sent over that link have their answers."""
        with self._offers.lock:
            if not self._second_link or self._is_leaving_second_link:
                return
            self._is_leaving_second_link = True
            text = fields(
                "withdraw", pattern=self.pattern, linger_ms=LINGER_MS, timeout_ms=MAX_WAIT_MS
            )
            request = Request(text, MAX_WAIT_MS / 1000 + REPLY_TIME)
            request.is_repeatable = False
            request.waits_for_connection = False
            self._second_link.submit(request).listen(self._end_move)

    def _end_move(self) -> None:
        with self._offers.lock:
            if link := self._second_link:
                self._second_link = None
                del link.guests[self.pattern]
                self._offers.close_if_unused(link)

    def _withdraw_here(self) -> bool:
        """Returns whether the whole connection is withdrawn, which the agent takes for a stop."""
        link = self._link
        withdrawn = [self]
        is_alone = len(link.feeds) == 1 and not link.guests and not self.is_withdrawn
        if not link.stopped_by and (is_alone or self._agent.is_leaving()):
            link.stopped_by = self
            withdrawn = list(link.feeds.values())
        for feed in withdrawn:
            feed.is_withdrawn = True
        self._offers.withdrawn.update(withdrawn)
        return link.stopped_by is not None

    def _hang_up(self) -> None:
        with self._offers.lock:
            link = self._link
            self._offers.withdrawn.discard(self)
            del link.feeds[self.pattern]
            if self._offers.close_if_unused(link) or link.stopped_by or not link.connection:
                return
            should_linger = self.is_withdrawn and not self._is_withdrawal_confirmed
            linger = LINGER_MS if should_linger else 0
            # No request has this ID, so the reply is ignored.
            text = fields("withdraw", id=0, pattern=self.pattern, linger_ms=linger)
            link.note(link.connection, text)

    def _close_queue(self, code: str) -> None:
        super()._close_queue(code)
        if self._bell:
            self._bell.ring()

    def _confirm(self, _reply: Any) -> None:
        self.is_confirmed = True

    def _confirm_withdrawal(self, _reply: Any) -> None:
        self._is_withdrawal_confirmed = True
        if self._link.stopped_by is self:
            self._link.is_stop_confirmed = True

    def _recall(self, calls: Iterable[Ticket]) -> None:
        with self._changed:
            self._failing_over = self._failing_over.union(calls).intersection(self.unanswered())
            self._give_back(self._take_unread(self.should_fail_over))

    def _give_back(self, calls: Iterable[Ticket]) -> None:
        for call in calls:
            self.refuse(call, "withdrawn", NOT_RUN, "null", True)

    def _has_room(self) -> bool:
        return len(self._items) < WAITING and self._bytes < WAITING_CALL_BYTES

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
            self._bytes = sum(len(it[LINE]) for it in self._items)
            self._update_descriptor()
            return taken

    def _reply(self, call: Ticket, text: str) -> None:
        def send() -> None:
            call.link.note(call.connection, text)
            self._unanswered.discard(call)

        self._check()
        self._move_if_large(text)
        self._agent.after_calls_for(call, send)
