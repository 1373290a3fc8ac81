"""Shared writes through an agent, which must not start after their caller has given up.

A write carries a deadline that lies before the earliest moment at which the link could fail it.
That depends on the link's patience too, so a healthy agent that takes long to join may find the
deadline expired while the caller is still waiting. The write is then sent again.
"""

from __future__ import annotations

import math
import time
from typing import Any

from . import _native
from ._link import MIN_PATIENCE, REPLY_TIME, Connection, Link, Request, fields
from ._types import Error, Terms, error_of, milliseconds, reported

# The feature of an agent whose writes take a deadline, a condition and a note.
EDITS = "shared_edits"
# The feature of an agent whose `retire` takes a deadline.
ROUTES = "routes"
# How many seconds an agent waits for a copy of a retirement.
CONFIRMATION_TIME = 10
# The errors of a write that is still waiting at its deadline.
OUT_OF_TIME = ("timed_out", "not_joined", "overloaded")
# How many seconds before the deadline an agent may report that, because it counts in milliseconds.
ROUNDING = 0.01


class WriteRequest(Request):
    """A write to the shared table. Made twice, it could undo a later write.

    It outlasts its timeout a little, so that a timeout of 0 still writes, and so that the agent can
    report why the time ran out.
    """

    is_work = True
    is_repeatable = False
    if_lost = "the write may have been made"
    needs_edits = False
    # The feature of an agent that takes a deadline for it.
    deadline_feature = EDITS

    def __init__(self, text: str, timeout: float) -> None:
        super().__init__(text, timeout + MIN_PATIENCE)
        # Infinite for an agent that takes none.
        self.deadline = math.inf
        self._timeout_at = time.monotonic() + timeout

    def is_cut_short_by(self, error: Error) -> bool:
        """Whether only the deadline has ended the write, while its caller is still waiting."""
        now = time.monotonic()
        is_wanted = now < self._timeout_at and not self.is_canceled
        return is_wanted and error.code in OUT_OF_TIME and now >= self.deadline - ROUNDING

    def format(self) -> str | None:
        now = time.monotonic()
        if now >= self.expires - REPLY_TIME:
            return None
        left = max(self._timeout_at - now, 0)
        text = f'{self.text},"timeout_ms":{milliseconds(left)}'
        if self.deadline == math.inf:
            return text
        return f'{text},"deadline_ms":{milliseconds(_native.real_time() + self.deadline - now)}'

    def is_for_next_agent(self, error: Error) -> bool:
        return error.code == "stopped" and error.not_run


class SharedWriteRequest(WriteRequest):
    """Sets a shared key, or deletes it if `value` is None."""

    def __init__(self, key: str, value: str | None, terms: Terms, timeout: float) -> None:
        options = {**terms._asdict(), "if_absent": terms.if_absent or None}
        do = "shared_delete" if value is None else "shared_set"
        super().__init__(fields(do, {"value": value}, key=key, **options), timeout)
        self.needs_edits = terms.if_absent or (terms.if_version, terms.note) != (None, None)


class RetireRequest(WriteRequest):
    """Retires a pattern. The timeout is only for the join."""

    if_lost = "the pattern may have been retired"
    deadline_feature = ROUTES

    def __init__(self, pattern: str, timeout: float) -> None:
        super().__init__(fields("retire", pattern=pattern), timeout)
        self.expires += CONFIRMATION_TIME


class WritingLink(Link):
    """A link that carries shared writes. Only its own thread uses its fields."""

    def __init__(self, *arguments: Any) -> None:
        # What the agent of this connection supports, once it has said so.
        self._features: list[str] | None = None
        # The writes that the agent has, and hasn't answered.
        self._writing: set[int] = set()
        # The writes that came too late for their deadline, but not for their caller.
        self._late: dict[int, Error] = {}
        # The latest write that may have been made. No earlier one may be sent again.
        self._latest_made = 0
        super().__init__(*arguments)

    def _connect(self) -> None:
        super()._connect()
        if self.connection:
            self.connection.notes.append(fields("health"))

    def _disconnect(self, error: OSError) -> None:
        super()._disconnect(error)
        self._fail_overtaken()
        # The link queues all requests again, in order, for an agent that may be of any version.
        self._features = None
        self._writing.clear()
        self._late.clear()

    def _receive_reply(self, form: Any, connection: Connection) -> None:
        if "health" in form:
            self._features = form.get("features", [])
        super()._receive_reply(form, connection)

    def _may_send(self, number: int) -> bool:
        is_write = isinstance(self._requests.get(number), WriteRequest)
        if is_write and self._features is None:
            return False
        return super()._may_send(number)

    def _write(self, connection: Connection) -> None:
        self._fail_overtaken()
        # A late write has to wait for the fate of the writes behind it.
        if self._late and not self._writing:
            self._unsent.extendleft(sorted(self._late, reverse=True))
            self._late.clear()
        super()._write(connection)

    def _begin_request(self, connection: Connection) -> None:
        request = self._requests.get(self._unsent[0])
        if not isinstance(request, WriteRequest):
            return super()._begin_request(connection)
        features = self._features or []
        if request.needs_edits and EDITS not in features:
            text = "this agent doesn't support conditions and notes; upgrade the agent"
            self._remove(self._unsent.popleft()).finish(reported("bad_request", text, not_run=True))
            return
        # The agent could fall silent right now.
        patience_ends = time.monotonic() + max(self._patience, MIN_PATIENCE)
        gives_up = min(self._expiry(request), patience_ends)
        takes_deadline = request.deadline_feature in features
        request.deadline = gives_up - REPLY_TIME if takes_deadline else math.inf
        super()._begin_request(connection)
        if request.is_sent:
            self._writing.add(request.number)

    def _reply(self, form: Any) -> None:
        number = form["id"]
        request = self._requests[number]
        if not isinstance(request, WriteRequest):
            return super()._reply(form)
        error = error_of(form["error"]) if "error" in form else None
        if error and error.not_run:
            self._writing.discard(number)
            if request.is_cut_short_by(error):
                request.is_sent = False
                self._late[number] = error
                return
        super()._reply(form)

    def _remove(self, number: int) -> Request:
        self._late.pop(number, None)
        if number in self._writing:
            self._writing.remove(number)
            self._latest_made = max(self._latest_made, number)
        return super()._remove(number)

    def _give_up(self, number: int) -> None:
        if error := self._late.get(number):
            self._remove(number).finish(error)
        else:
            super()._give_up(number)

    def _fail_overtaken(self) -> None:
        for number in list(self._late):
            if number < self._latest_made:
                self._give_up(number)
