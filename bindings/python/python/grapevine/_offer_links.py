"""Decides which link carries which offer, and hands each incoming call to its offer.

Offers share their links, so that a pattern costs no thread and no connection. The agent allows a
pattern once per connection, so a process that offers it twice needs two links. A large call or
result holds up whatever is behind it, so an offer that has one moves to a link apart.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from ._link import Connection, Link, Request, fields
from ._waiting import Reply

if TYPE_CHECKING:
    from ._agent import Agent
    from ._offers import CallFeed

# Beyond this many links, the offers apart share them, which leaves connections for streams.
MAX_LINKS_APART = 64
NOT_RUN = "the application has withdrawn this pattern; the action was not run"


class Offers:
    """All offers of an attached node in this process."""

    def __init__(self, agent: Agent) -> None:
        self.links: list[OfferLink] = []
        # Each outgoing call looks at these.
        self.withdrawn: set[CallFeed] = set()
        # Held while an offer joins or leaves a link. A finalizer may close one.
        self.lock = threading.RLock()
        self._agent = agent

    def feeds(self) -> list[CallFeed]:
        return [feed for link in self.links.copy() for feed in link.feeds.copy().values()]

    def place(self, pattern: str, is_apart: bool) -> OfferLink:
        """Finds a link for an offer. The caller holds the lock."""
        alike = [link for link in self.links if link.is_apart == is_apart]
        usable = [link for link in alike if link.has_room_for(pattern)]
        if usable and (not is_apart or len(alike) >= MAX_LINKS_APART):
            return min(usable, key=lambda link: len(link.feeds))
        link = OfferLink(self._agent, is_apart)
        self.links.append(link)
        return link

    def close_if_unused(self, link: OfferLink) -> bool:
        """The caller holds the lock."""
        is_unused = not link.feeds and not link.guests
        if is_unused:
            self.links.remove(link)
            link.close()
        return is_unused


class OfferLink(Link):
    def __init__(self, agent: Agent, is_apart: bool) -> None:
        self.is_apart = is_apart
        self._lock = agent.offers.lock
        self.feeds: dict[str, CallFeed] = {}
        # The offers that are moving in or out. They get calls, but aren't repeated to a new agent.
        self.guests: dict[str, CallFeed] = {}
        # The offer that has withdrawn the whole connection, and that waits on behalf of the others.
        self.stopped_by: CallFeed | None = None
        self.is_stop_confirmed = False
        super().__init__(agent.locate, agent.timeout, self._resume, self._dispatch)

    def has_room_for(self, pattern: str) -> bool:
        is_taken = pattern in self.feeds or pattern in self.guests
        return not (self.stopped_by or self._ended or is_taken)

    def confirm(self, wait: float) -> Reply:
        """The reply comes once the agent that is running now has all offers of this link."""
        request = Request(fields("health"), wait)
        request.patience = threading.TIMEOUT_MAX
        return self.submit(request)

    def _resume(self) -> Iterable[str]:
        feeds = self.feeds.copy().values()
        return [feed.request for feed in feeds if feed.is_confirmed and not feed.is_withdrawn]

    def _dispatch(self, event: Any, connection: Connection) -> None:
        if event["event"] == "finishing":
            numbers = set(event["calls"])
            for feed in {**self.guests, **self.feeds}.values():
                feed.recall(connection, numbers)
        elif event["event"] == "call":
            with self._lock:
                receiver = self.feeds.get(event["pattern"]) or self.guests.get(event["pattern"])
            if not receiver or not receiver.receive(event, self, connection):
                self.note(connection, refusal(event["call"], "withdrawn", NOT_RUN, None, True))


def refusal(number: int, code: str, text: str, details: Any, not_run: bool) -> str:
    error = {"code": code, "message": text, "details": details, "not_run": not_run}
    return fields("reply", call=number, error=error)
