"""Decides which link carries which offer, and hands each incoming call to its offer.

Offers share their links, so that a pattern costs no thread and no connection. The agent allows a
pattern once per connection, so a process that offers it twice needs two links.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from ._link import Connection, Link, fields

if TYPE_CHECKING:
    from ._agent import Agent
    from ._offers import CallFeed

# How many offers may have a link to themselves.
MAX_PRIVATE_LINKS = 16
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

    def place(self, feed: CallFeed, prefers_own: bool) -> OfferLink:
        """Finds a link for an offer. The caller holds the lock."""
        is_private = prefers_own and sum(it.is_private for it in self.links) < MAX_PRIVATE_LINKS
        for link in self.links:
            if not is_private and link.has_room_for(feed.pattern):
                return link
        link = OfferLink(self._agent, is_private)
        self.links.append(link)
        return link


class OfferLink(Link):
    def __init__(self, agent: Agent, is_private: bool) -> None:
        self.is_private = is_private
        self.feeds: dict[str, CallFeed] = {}
        # The offer that has withdrawn the whole connection, and that waits on behalf of the others.
        self.stopped_by: CallFeed | None = None
        self.is_stop_confirmed = False
        # The connection, if its agent has refused to stop a single pattern.
        self.lacks_stop: Connection | None = None
        super().__init__(agent.locate, agent.timeout, self._resume, self._dispatch)

    def has_room_for(self, pattern: str) -> bool:
        return not (self.is_private or self.stopped_by or self._ended or pattern in self.feeds)

    def _resume(self) -> Iterable[str]:
        feeds = self.feeds.copy().values()
        return [feed.request for feed in feeds if feed.is_confirmed and not feed.is_withdrawn]

    def _dispatch(self, event: Any, connection: Connection) -> None:
        if event["event"] == "finishing":
            numbers = set(event["calls"])
            for feed in self.feeds.copy().values():
                feed.recall(connection, numbers)
        elif event["event"] == "call":
            receiver = self.feeds.get(event["pattern"])
            if not receiver and self.is_private:
                receiver = next(iter(self.feeds.copy().values()), None)
            if not receiver or not receiver.receive(event, connection):
                self.note(connection, refusal(event["call"], "withdrawn", NOT_RUN, None, True))


def refusal(number: int, code: str, text: str, details: Any, not_run: bool) -> str:
    error = {"code": code, "message": text, "details": details, "not_run": not_run}
    return fields("reply", call=number, error=error)
