"""Logging that gets in the way of neither an exit nor a fork.

A thread that blocks in a handler holds the locks of the handler and of its stream, and Python needs
both to exit. So a message waits for room in the stream before it enters the handler.
"""

from __future__ import annotations

import contextlib
import logging
import select
import threading
import time
from collections.abc import Iterator
from typing import Any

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
        self._unwritten: set[object] = set()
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
        has_room = self._wait_for_room(handlers)
        with delaying_forks():
            if has_room:
                return logger.log(level, text, *arguments, exc_info=cause, stacklevel=3)
            raised = None if cause is None else (type(cause), cause, cause.__traceback__)
            record = logger.makeRecord(logger.name, level, __file__, 0, text, arguments, raised)
            if logger.filter(record):
                for handler in handlers:
                    if not _is_blocked(handler):
                        handler.handle(record)

    def _wait_for_room(self, handlers: list[logging.Handler]) -> bool:
        """Our own threads wait until the exit. Others wait briefly, and only once per blockage."""
        end = time.monotonic() + PATIENCE
        while any(map(_is_blocked, handlers)):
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


def _is_blocked(handler: Any) -> bool:
    poll = select.poll()
    try:
        poll.register(handler.stream.fileno(), select.POLLOUT)
        # gevent's version may report nothing unless it gets some time.
        return not poll.poll(1)
    except Exception:
        # The handler has no stream, or the application has substituted an object of its own.
        return False
