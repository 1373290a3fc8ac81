"""Logging that gets in the way of neither an exit nor a fork.

A thread that blocks in a handler holds the locks of the handler and of its stream, and Python needs
both to exit. So a message waits for room in the stream before it enters the handler.
"""

from __future__ import annotations

import _socket
import contextlib
import fcntl
import logging
import os
import select
import stat
import sys
import termios
import threading
import time
import traceback
from collections.abc import Iterator
from typing import Any, Callable

from . import _native
from ._forks import delaying_forks, in_child, is_before_uwsgi_fork, notice_fork, wait_for_threads
from ._types import Error
from ._waiting import STEP, THREAD_NAME, poll_readable, start_thread

LEVELS = {"ERROR": logging.ERROR, "WARN": logging.WARNING, "INFO": logging.INFO, "TRACE": 5}
# How many seconds a thread of the application waits for the log, and how often it checks.
PATIENCE = 1.0
ROOM_STEP = 0.02
# More than the library queues, so that a flush gets everything but still ends.
MAX_BATCH = 2048
# A writable pipe may only have room for 4 kB, so a large traceback waits until it is nearly empty.
LARGE = 3000
NEARLY_EMPTY = 16 << 10


class Log:
    """Passes the messages of this package and of the library to the "grapevine" logger."""

    _lines: _native.Source | None

    def __init__(self) -> None:
        self._logger = logging.getLogger("grapevine")
        self._reset()
        in_child.append(self._reset)

    def warning(self, text: str, *arguments: object) -> None:
        self._write(self._logger, logging.WARNING, text, arguments)

    def error(self, text: str, *arguments: object, cause: BaseException | None = None) -> None:
        self._write(self._logger, logging.ERROR, text, arguments, cause)

    def warn_soon(self, text: str, *arguments: object) -> None:
        """Warns from another thread, because a handler may use the node, which needs this one."""
        if is_before_uwsgi_fork():
            return self.warning(text, *arguments)

        def warn() -> None:
            try:
                self.warning(text, *arguments)
            finally:
                self._unwritten.discard(warn)

        self._unwritten.add(warn)
        try:
            start_thread(warn)
        except RuntimeError:
            self._unwritten.discard(warn)

    def warn_of_limit(self, text: str) -> None:
        """Warns at most once a minute. `text` is remembered, so it must not vary."""
        now = time.monotonic()
        if now >= self._quiet_until.get(text, now):
            self._quiet_until[text] = now + 60
            self.warn_soon("%s", text)

    def follow_library(self) -> None:
        """Starts passing on the library's log. A node's threads never wait for the GIL."""
        if self._lines is None:
            known = list(self._logger.manager.loggerDict)
            names = [name for name in known if name.split(".")[0] == self._logger.name]
            level = min(logging.getLogger(name).getEffectiveLevel() for name in names)
            self._lines = _native.take_log(level)
            start_thread(self._follow, self._lines)

    def flush(self) -> None:
        """Writes the messages so far, because the process may be about to exit."""
        notice_fork()
        end = time.monotonic() + PATIENCE
        if self._lines and self._passing.acquire(timeout=PATIENCE):
            try:
                with contextlib.suppress(Error):
                    self._pass_on(self._lines)
            finally:
                self._passing.release()
        while self._unwritten and time.monotonic() < end:
            time.sleep(ROOM_STEP)

    @contextlib.contextmanager
    def exiting(self) -> Iterator[None]:
        self._is_exiting = True
        try:
            yield
        finally:
            self.flush()
            wait_for_threads()

    def _reset(self) -> None:
        self._lines = None
        # Held from taking a line until it is written.
        self._passing = threading.RLock()
        self._writing = threading.RLock()
        self._unwritten: set[object] = set()
        self._quiet_until: dict[str, float] = {}
        self._is_exiting = False
        self._has_given_up = False

    def _follow(self, lines: _native.Source) -> None:
        # Under gevent, this goes on in a forked child, and fails there.
        with contextlib.suppress(Error):
            while True:
                poll_readable(lines.fileno(), STEP)
                with self._passing:
                    self._pass_on(lines)

    def _pass_on(self, lines: _native.Source) -> None:
        for _ in range(MAX_BATCH):
            if not (line := lines.take()):
                return
            level, target, text = line
            crate, *path = target.split("::")
            logger = self._logger
            if crate == logger.name and path:
                logger = logger.getChild(path[0])
            self._write(logger, LEVELS.get(level, logging.DEBUG), "%s", (text,))

    def _write(
        self,
        logger: logging.Logger,
        level: int,
        text: str,
        arguments: tuple[object, ...],
        cause: BaseException | None = None,
    ) -> None:
        if not logger.isEnabledFor(level):
            return
        handlers = [handler for handler in _handlers(logger) if level >= handler.level]
        raised = None if cause is None else (type(cause), cause, cause.__traceback__)
        lines = traceback.format_exception(*raised) if raised else []
        is_large = sum(map(len, lines)) > LARGE

        def has_room() -> bool:
            return not any(_is_blocked(handler, is_large) for handler in handlers)

        while self._wait_until(has_room):
            with self._turn():
                if has_room():
                    return logger.log(level, text, *arguments, exc_info=cause, stacklevel=3)
        record = logger.makeRecord(logger.name, level, __file__, 0, text, arguments, raised)
        if not logger.filter(record):
            return
        with self._turn():
            for handler in handlers:
                if _is_blocked(handler, is_large):
                    _try_to_send(handler, record)
                else:
                    handler.handle(record)

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        """One message at a time gets the room, and a fork only waits for that one."""
        lock = self._writing
        # A handler may use the node, and so take its own lock and this one in the other order.
        is_locked = lock.acquire(timeout=PATIENCE)
        try:
            with delaying_forks():
                yield
        finally:
            if is_locked:
                lock.release()

    def _wait_until(self, has_room: Callable[[], bool]) -> bool:
        """Our own threads wait until the exit. Others wait briefly, and only once per blockage."""
        end = time.monotonic() + PATIENCE
        while not has_room():
            is_patient = threading.current_thread().name == THREAD_NAME and not self._is_exiting
            if not is_patient and (self._has_given_up or time.monotonic() >= end):
                self._has_given_up = True
                return False
            time.sleep(ROOM_STEP)
        self._has_given_up = False
        return True


log = Log()


def _handlers(logger: logging.Logger) -> list[logging.Handler]:
    handlers = list(logger.handlers)
    while logger.propagate and logger.parent:
        logger = logger.parent
        handlers += logger.handlers
    if not handlers and logging.lastResort:
        return [logging.lastResort]
    return handlers


def _is_blocked(handler: Any, is_large: bool) -> bool:
    poll = select.poll()
    try:
        descriptor = handler.stream.fileno()
        poll.register(descriptor, select.POLLOUT)
        # gevent's version may report nothing unless it gets some time.
        events = poll.poll(1)
        is_writable = events == [(descriptor, select.POLLOUT)]
        if is_writable and is_large and stat.S_ISFIFO(os.fstat(descriptor).st_mode):
            unread = fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4))
            return int.from_bytes(unread, sys.byteorder) > NEARLY_EMPTY
        return not events
    except Exception:
        # The handler has no stream, or the application has substituted an object of its own.
        return False


def _try_to_send(handler: Any, record: logging.LogRecord) -> None:
    """A socket, such as the journal's, stops being writable long before it is full."""
    # A default timeout would make the descriptor nonblocking, and so would gevent's `socket`.
    if _socket.getdefaulttimeout() is not None or not handler.filter(record):
        return
    with contextlib.suppress(Exception):
        borrowed = _socket.socket(fileno=handler.stream.fileno())
        try:
            borrowed.send(f"{handler.format(record)}\n".encode(), _socket.MSG_DONTWAIT)
        finally:
            borrowed.detach()
