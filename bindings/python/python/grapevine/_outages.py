"""The link for a process's requests, which also keeps an eye on the agent.

An *outage* begins when the agent exits or stops answering, and ends when an agent that has joined
its cluster answers. All requests count their wait from its beginning.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from typing import Any, Protocol

from ._link import Connection, Link, Request, fields
from ._types import milliseconds
from ._waiting import Reply

# The seconds between health checks, normally and during an outage.
PROBE_PAUSE = 0.75
OUTAGE_PROBE_PAUSE = 0.25
# How long a process that can start without its agent waits for the first reply, and for the join.
START_PATIENCE = 0.5


class Client(Protocol):
    timeout: float
    is_required: bool

    def locate(self) -> str: ...
    def confirm_offers(self) -> list[Reply]: ...
    def greet(self) -> Iterable[str]: ...
    def on_event(self, event: Any, connection: Connection) -> None: ...
    def on_note(self, reply: Any) -> None: ...
    def on_health(self, reply: Any) -> None: ...
    def on_outage(self, problem: str) -> None: ...


class Probe(Request):
    is_prompt = True
    patience = math.inf


class MainLink(Link):
    def __init__(self, client: Client) -> None:
        # When the thread last ran. A forked child can tell from it how old its parent's data is.
        self.last_active = time.monotonic()
        self._client = client
        self._has_met_agent = False
        # What a new connection waits for before its greeting. None once that is on its way.
        self._offering: list[Reply] | None = None
        self._next_probe = 0.0
        self._is_reported = False
        self._outage_since: float | None = None
        if not client.is_required:
            self._outage_since = time.monotonic() - max(client.timeout - START_PATIENCE, 0)
        super().__init__(client.locate, client.timeout, self._hold, client.on_event, client.on_note)

    def _hold(self) -> Iterable[str]:
        """Lets the offers reach a new agent first, because a key may announce an action."""
        self._offering = self._client.confirm_offers()
        for reply in self._offering:
            reply.listen(self._wake)
        return ()

    def _write(self, connection: Connection) -> None:
        if self._offering is not None:
            if not all(reply.is_finished() for reply in self._offering):
                return
            self._offering = None
            connection.notes.extendleft(reversed(self._resume()))
        super()._write(connection)

    def _resume(self) -> list[str]:
        if self._outage_since is None:
            self._outage_since = time.monotonic()
        waited = milliseconds(time.monotonic() - self._outage_since)
        resume = fields("resume", waited_ms=waited, first=not self._has_met_agent)
        return [resume, *self._client.greet()]

    def _accept(self) -> None:
        self.last_active = time.monotonic()
        if self.last_active >= self._next_probe:
            self._next_probe = math.inf
            self._submitted.appendleft(Probe(fields("health"), math.inf, self._on_health))
        super()._accept()

    def _next_deadline(self) -> float:
        return min(self._next_expiry, self._next_probe, self._report_at())

    def _report_at(self) -> float:
        return math.inf if self._is_reported or self._silent_since is None else self._down_at()

    def _down_at(self) -> float:
        if self._client.is_required or self._has_met_agent:
            return super()._down_at()
        return self._after_silence(START_PATIENCE if self.connection else 0)

    def _disconnect(self, error: OSError) -> None:
        super()._disconnect(error)
        if self._outage_since is None:
            self._outage_since = self._silent_since

    def _expire(self, now: float) -> None:
        if now >= self._report_at():
            self._report(self._describe())
        super()._expire(now)

    def _on_health(self, reply: Any) -> None:
        now = time.monotonic()
        self._next_probe = now + OUTAGE_PROBE_PAUSE
        if "error" in reply:
            return
        self._has_met_agent = True
        self._client.on_health(reply)
        if reply["health"] != "joining":
            self._next_probe = now + PROBE_PAUSE
            self._outage_since = None
            self._is_reported = False
        elif not self._is_reported and now - (self._outage_since or now) >= self._patience:
            self._report("the agent hasn't joined its cluster; `grapevine wait-joined` shows why")

    def _report(self, problem: str) -> None:
        self._is_reported = True
        # Under gevent, this goes on in a forked child.
        if not self._ended:
            self._client.on_outage(problem)
