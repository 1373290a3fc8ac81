"""The threads that run the handlers of `serve`, which all patterns of a process share.

A thread only belongs to a pattern while it runs a handler. Before the last free thread does that,
it starts another one, so a handler that hangs never blocks other patterns. A handler that
has asked for a single thread gets a pool of its own, because it may hold objects, such as a SQLite
connection, that only work on the thread that made them.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from typing import Any, Protocol

from . import _native
from ._forks import in_child
from ._log import log
from ._types import Error
from ._waiting import poll_readable, start_thread

# With this many free threads, calls that come one after another start no new ones.
SPARE_THREADS = 2
# Any further thread ends after it has been idle for this many seconds.
IDLE_TIME = 5.0
# The most threads that are started in advance for the calls that an exit waits for.
MAX_RESERVED = 64


class Server(Protocol):
    """An offer with a handler."""

    # How many of its calls may run at once.
    threads: int

    def report_to(self, bell: _native.Bell) -> None:
        """Rings for each call, and when the offer ends."""

    def take(self) -> Any:
        """Returns the next call or None, without waiting. Raises `Error` after the last one."""

    def answer(self, call: Any) -> None: ...
    def prepare_for_exit(self) -> None: ...
    def close(self) -> None: ...


class Pool:
    """Its threads end with its last server."""

    def __init__(self, lock: threading.RLock, can_grow: bool = True) -> None:
        self.is_closed = False
        self._can_grow = can_grow
        self._lock = lock
        self._board = _native.Board()
        self._numbers = itertools.count()
        self._servers: dict[int, Server] = {}
        # The number of handlers that each server is running.
        self._running: dict[int, int] = {}
        # The threads that aren't running a handler.
        self._free = 0
        self._spare = SPARE_THREADS
        self._start_thread()

    def add(self, server: Server) -> None:
        with self._lock:
            number = next(self._numbers)
            self._servers[number] = server
            self._running[number] = 0
            server.report_to(self._board.bell(number, server.threads))

    def prepare_for_exit(self) -> None:
        with self._lock, contextlib.suppress(Error, RuntimeError):
            servers = list(self._servers.values())
            self._spare = min(sum(server.threads for server in servers), MAX_RESERVED)
            while self._free < self._spare:
                self._start_thread()
            for server in servers:
                server.prepare_for_exit()

    def _start_thread(self) -> None:
        """The caller holds the lock."""
        # Under gevent, the new thread can take a call before `start_thread` returns.
        self._free += 1
        try:
            start_thread(self._work, self._board.seat())
        except BaseException:
            self._free -= 1
            raise

    def _work(self, seat: _native.Seat) -> None:
        # Under gevent this goes on in a forked child, where the seat fails.
        with contextlib.closing(seat), contextlib.suppress(Error):
            while (number := self._wait(seat)) is not None:
                while self._answer_next(number):
                    pass

    def _wait(self, seat: _native.Seat) -> int | None:
        """Returns the number of a server that has rung, or None if this thread should end."""
        end = time.monotonic() + IDLE_TIME
        while (number := seat.take()) is None:
            if time.monotonic() >= end:
                with self._lock:
                    if self._free > self._spare:
                        self._free -= 1
                        return None
            poll_readable(seat.fileno(), IDLE_TIME)
        return number

    def _answer_next(self, number: int) -> bool:
        """Returns False if there is no call, or if the server's other threads will get to it."""
        with self._lock:
            server = self._servers.get(number)
            if not server or self._running[number] >= server.threads:
                return False
            try:
                call = server.take()
            except Error:
                self._remove(number)
                return False
            if not call:
                return False
            self._running[number] += 1
            self._free -= 1
            if not self._free and self._can_grow:
                self._add_spare()
        try:
            server.answer(call)
        finally:
            with self._lock:
                self._free += 1
                if number in self._running:
                    self._running[number] -= 1
        return True

    def _add_spare(self) -> None:
        try:
            self._start_thread()
        except (Error, RuntimeError):
            log.warn_of_limit("cannot start a thread, so calls wait for other handlers to finish")

    def _remove(self, number: int) -> None:
        del self._running[number]
        self._servers.pop(number).close()
        if not self._servers:
            self.is_closed = True
            self._board.close()


class Pools:
    """Creates a pool whenever the process has none."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._pool: Pool | None = None
        self._inherited: list[Pool | None] = []
        in_child.append(self._abandon)

    def add(self, server: Server) -> None:
        with self._lock:
            if not self._pool or self._pool.is_closed:
                self._pool = Pool(self._lock)
            self._pool.add(server)

    def add_alone(self, server: Server) -> None:
        """Gives a server one thread for all of its calls."""
        Pool(threading.RLock(), can_grow=False).add(server)

    def prepare_for_exit(self) -> None:
        """Starts the threads that the last calls may need."""
        if self._pool:
            self._pool.prepare_for_exit()

    def _abandon(self) -> None:
        # Collecting a handler's event loop would close it, and the parent shares its selector.
        self._inherited.append(self._pool)
        self._lock = threading.RLock()
        self._pool = None


pools = Pools()
