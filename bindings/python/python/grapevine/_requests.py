"""How calls, messages, waits and reads keep their deadlines when an agent hangs or restarts."""

from __future__ import annotations

import threading
import time

from . import _native
from ._link import REPLY_TIME, Request, link_threads
from ._offers import Ticket
from ._types import Error, milliseconds, reported


class CallRequest(Request):
    """A call. However often it is sent, it keeps its first deadline."""

    is_work = True
    is_cancelable = False

    def __init__(self, text: str, timeout: float, idempotent: bool, parent: Ticket | None) -> None:
        super().__init__(text, timeout + REPLY_TIME)
        self.is_repeatable = idempotent
        self.parent = parent
        self._timeout = timeout

    def needs_current_thread(self) -> bool:
        # The call may come back over the link of any offer.
        return threading.get_ident() in link_threads

    def format(self) -> str | None:
        left = self.expires - REPLY_TIME - time.monotonic()
        if left <= 0:
            return None
        # An agent that was stopped reads the request late, so it needs the time of day as well.
        deadline = milliseconds(_native.real_time() + left)
        text = f'{self.text},"timeout_ms":{milliseconds(left)},"deadline_ms":{deadline}'
        if self.parent and self.parent.connection.is_open:
            text += f',"for_call":{self.parent.number}'
        return text

    def is_for_next_agent(self, error: Error) -> bool:
        # A handler may pass on this code as well, but then its action has run.
        return error.code == "stopped" and error.not_run

    def timeout_error(self) -> Error:
        text = f"no result within {max(self._timeout, 0):.3g} s"
        return reported("action_timeout", text, not_run=self.not_run)


class WaitRequest(Request):
    """A request that waits in the agent. A restarted agent only gets the time that is left."""

    def __init__(self, text: str, timeout_ms: int, reply_time: float) -> None:
        super().__init__(text, timeout_ms / 1000 + reply_time)
        self._deadline = time.monotonic() + timeout_ms / 1000

    def format(self) -> str:
        left = max(self._deadline - time.monotonic(), 0)
        return f'{self.text},"timeout_ms":{milliseconds(left)}'


class MessageRequest(WaitRequest):
    """A message. Sent twice, it could arrive twice."""

    is_work = True
    is_message = True
    is_repeatable = False
    if_lost = "the request may have taken effect"

    def is_for_next_agent(self, error: Error) -> bool:
        return error.code == "stopped" and error.not_run

    def timeout_error(self) -> Error | None:
        text = "earlier messages are still waiting; publish more slowly, or use a longer timeout"
        return reported("overloaded", text, not_run=True) if self.not_run else None


class CopiedRead(Request):
    """A read that the copy of the shared keys can answer instead."""

    is_prompt = True
    patience = 0.25
    waits_for_connection = False

    def is_for_next_agent(self, error: Error) -> bool:
        return False
