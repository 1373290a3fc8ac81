"""The streams of an attached node: events, messages and changes."""

from __future__ import annotations

import collections
import copy
import math
import os
import socket
import threading
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from ._forks import not_for_children, notice_fork, unshared_pair
from ._link import LINE, RETRY, Connection, Link, Request, ended, in_parts
from ._types import Error, reported
from ._values import dumps, loads
from ._waiting import Steps, take

if TYPE_CHECKING:
    from ._agent import Agent

# How many items and bytes are buffered here. The rest stay in the agent's own bounded queue.
WAITING = 1024
WAITING_BYTES = 8 << 20


class Queue:
    """Items from a link's thread, with a descriptor that is readable while any are queued."""

    def __init__(self) -> None:
        self._items: collections.deque[Any] = collections.deque()
        self._bytes = 0
        self._refusal: Error | None = None
        self._create_locks()
        # The descriptor and its other end, once someone has asked for it.
        self._sockets: tuple[socket.socket, ...] = ()
        self._is_readable = False
        self._ended: str | None = None
        not_for_children.add(self)

    def fileno(self) -> int:
        notice_fork()
        with self._lock:
            self._check()
            self._sockets = self._sockets or unshared_pair()
            self._update_descriptor()
            return self._sockets[0].fileno()

    def duplicate(self) -> int:
        notice_fork()
        with self._lock:
            return os.dup(self.fileno())

    def wait(self, timeout: float) -> None:
        with self._lock:
            if not self._items and not self._ended and not self._refusal:
                self._readers += 1
                try:
                    self._arrived.wait(timeout)
                finally:
                    self._readers -= 1

    def take(self) -> Any:
        notice_fork()
        with self._lock:
            if self._ended:
                raise ended(self._ended)
            if not self._items:
                if self._refusal:
                    self._hang_up()
                    raise copy.copy(self._refusal)
                return None
            item = self._items.popleft()
            self._bytes -= len(item.pop(LINE, ""))
            self._update_descriptor()
            self._changed.notify()
            return item

    def take_all(self) -> list[Any]:
        """Like calling `take` until there is nothing left."""
        notice_fork()
        with self._lock:
            self._check()
            items = list(self._items)
            self._items.clear()
            self._bytes = 0
            self._update_descriptor()
            self._changed.notify()
            self.take()
            return items

    def close(self) -> None:
        notice_fork()
        self._hang_up()
        self._close_queue("closed")

    def abandon(self) -> None:
        self._create_locks()
        self._close_queue("forked")

    def _hang_up(self) -> None:
        """Makes the agent stop sending."""
        raise NotImplementedError

    def _create_locks(self) -> None:
        self._lock = threading.RLock()
        # The link's thread waits on the first for room, and readers on the second for items.
        self._changed = threading.Condition(self._lock)
        self._arrived = threading.Condition(self._lock)
        self._readers = 0

    def _append(self, item: Any) -> None:
        """The caller holds the lock."""
        if not self._ended and not self._refusal:
            self._items.append(item)
            self._bytes += len(item.get(LINE, ""))
            if self._sockets:
                self._update_descriptor()
            if self._readers:
                self._arrived.notify()

    def _update_descriptor(self) -> None:
        if self._sockets and self._is_readable != bool(self._items or self._refusal):
            reader, writer = self._sockets
            self._is_readable = not self._is_readable
            if self._is_readable:
                writer.send(b"1")
            else:
                reader.recv(1)

    def _check(self) -> None:
        notice_fork()
        if self._ended:
            raise ended(self._ended)

    def _close_queue(self, code: str) -> None:
        with self._lock:
            self._ended = self._ended or code
            for end in reversed(self._sockets):
                end.close()
            self._arrived.notify_all()
            self._changed.notify_all()


class Feed(Queue):
    """The events that follow a request, over a link of their own."""

    def __init__(self, agent: Agent, request: str, is_deferred: bool) -> None:
        """A deferred feed doesn't wait for the agent, but begins as if that had restarted."""
        super().__init__()
        self._agent = agent
        self._request = request
        self._is_confirmed = is_deferred
        self._link = Link(
            agent.locate, agent.timeout, self._greet, self._receive, on_refusal=self._refused
        )
        if is_deferred:
            return
        try:
            take(self._link.submit(Request(request, agent.reply_time, self._confirm)))
            self._wait_for_start()
        except BaseException:
            self.close()
            raise

    def _hang_up(self) -> None:
        self._link.close()

    def _confirm(self, _reply: Any) -> None:
        self._is_confirmed = True

    def _wait_for_start(self) -> None:
        """Waits for the items that an embedded node would have right away."""

    def _refused(self, error: Error) -> None:
        """Tells the reader, who would otherwise wait forever."""
        if error.code == "overloaded":
            raise ConnectionResetError(error.text)  # which makes the link try again
        with self._changed:
            if not self._ended:
                self._refusal = error
                self._update_descriptor()
                self._arrived.notify_all()

    def _greet(self) -> Iterable[str]:
        # Until the first request has its reply, the link repeats that one.
        return self._resume() if self._is_confirmed else ()

    def _resume(self) -> Iterable[str]:
        return [self._request + ',"resume":true']

    def _receive(self, event: Any, connection: Connection) -> None:
        raise NotImplementedError

    def _has_room(self) -> bool:
        return len(self._items) < WAITING and self._bytes < WAITING_BYTES

    def _put(self, item: Any) -> None:
        with self._lock:
            while not self._ended and not self._has_room():
                self._changed.wait()
            self._append(item)


class EventFeed(Feed):
    def _receive(self, event: Any, connection: Connection) -> None:
        if not event["event"].startswith(("service_", "stopped")):
            self._put(event)


class MessageFeed(Feed):
    def _receive(self, event: Any, connection: Connection) -> None:
        if event["event"] in ("message", "missed"):
            self._put(event)

    def report_outage(self) -> None:
        missed = {"event": "missed", "count": 0}
        with self._changed:
            if not self._items or self._items[-1].get("count") != 0:
                self._append(missed)


class ChangeFeed(Feed):
    def __init__(self, agent: Agent, request: str, is_deferred: bool) -> None:
        self._known: dict[tuple[str | None, str], str] = {}
        self._known_bytes = 0
        # The agent's last word on the initial state: "syncing" or "synced".
        self._progress: str | None = None
        self._awaited_until = 0.0
        super().__init__(agent, request, is_deferred)

    def synced(self, timeout: float | None) -> Steps[None]:
        end = math.inf if timeout is None else time.monotonic() + timeout
        with self._changed:
            self._awaited_until = end
            self._changed.notify_all()
        while self._progress != "synced" and not self._refusal:
            self._check()
            if time.monotonic() >= end:
                code = "not_joined" if self._link.connection else "no_agent"
                text = "the agent hasn't sent all entries; `grapevine wait-joined` shows why"
                raise reported(code, text, not_run=True)
            yield RETRY

    def _wait_for_start(self) -> None:
        with self._changed:
            received = None
            while not self._progress:
                if received == len(self._items):
                    raise reported("no_agent", "the agent has stopped sending", not_run=True)
                received = len(self._items)
                self._changed.wait_for(lambda: self._progress, self._agent.reply_time)

    def _has_room(self) -> bool:
        """The entries themselves always fit, so that the initial state can be complete."""
        if self._progress == "syncing" and time.monotonic() < self._awaited_until:
            return True  # `initial` is about to take everything
        extra_items = len(self._items) - len(self._known)
        extra_bytes = self._bytes - self._known_bytes
        return extra_items < WAITING and extra_bytes < WAITING_BYTES

    def _receive(self, event: Any, connection: Connection) -> None:
        if event["event"] != "change":
            if event["event"] in ("syncing", "synced"):
                with self._changed:
                    self._progress = event["event"]
                    self._changed.notify_all()
            return
        # A shared key has no peer.
        place = event.get("peer"), event["key"]
        if place in self._known:
            self._known_bytes -= len(self._known.pop(place))
        if event["change"] != "removed":
            # As text, because the reader may modify the value.
            line = event[LINE]
            self._known[place] = line
            self._known_bytes += len(line)
        if self._progress:
            return self._put(event)
        # The first entries never wait for room.
        with self._lock:
            self._append(event)

    def _resume(self) -> Iterable[str]:
        return [*in_parts("known", map(_entry_in, self._known.values())), *super()._resume()]


def _entry_in(line: str) -> str:
    return dumps({name: it for name, it in loads(line).items() if name not in ("event", "change")})
