"""Shared writes through an agent, which must not start after their caller has given up.

A write gets its deadline when the socket takes it. From then on, it waits for the agent until that
deadline has passed, however long the agent is silent.
"""

from __future__ import annotations

import math
import time

from . import _native
from ._link import REPLY_TIME, Request, fields
from ._types import Error, Terms, milliseconds

# How many seconds an agent waits for a copy of a retirement.
CONFIRMATION_TIME = 10
# How long after its timeout a write may be sent, and may start, so that a timeout of 0 writes.
GRACE = 0.5


class WriteRequest(Request):
    """A write to the shared table. Made twice, it could undo a later write."""

    is_work = True
    is_repeatable = False
    if_lost = "the write may have been made"
    # How long after the deadline the reply may come.
    reply_time = REPLY_TIME

    def __init__(self, text: str, timeout: float) -> None:
        super().__init__(text, timeout + GRACE)
        self._timeout_at = time.monotonic() + timeout
        self._deadline = math.inf

    def format(self) -> str | None:
        now = time.monotonic()
        if now >= self.expires:
            return None
        left = max(self._timeout_at - now, 0)
        deadline = milliseconds(_native.real_time() + left + GRACE)
        self._deadline = time.monotonic() + left + GRACE
        return f'{self.text},"timeout_ms":{milliseconds(left)},"deadline_ms":{deadline}'

    def held_until(self) -> float | None:
        return self._deadline + self.reply_time if self.is_sent else None

    def is_for_next_agent(self, error: Error) -> bool:
        return error.code == "stopped" and error.not_run


class SharedWriteRequest(WriteRequest):
    """Sets a shared key, or deletes it if `value` is None."""

    def __init__(self, key: str, value: str | None, terms: Terms, timeout: float) -> None:
        options = {name: it for name, it in zip(terms._fields, terms) if it is not False}
        do = "shared_delete" if value is None else "shared_set"
        super().__init__(fields(do, {"value": value}, key=key, **options), timeout)


class RetireRequest(WriteRequest):
    """Retires a pattern. The timeout is only for the join."""

    if_lost = "the pattern may have been retired"
    reply_time = CONFIRMATION_TIME + REPLY_TIME

    def __init__(self, pattern: str, timeout: float) -> None:
        super().__init__(fields("retire", pattern=pattern), timeout)
