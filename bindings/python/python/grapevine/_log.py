"""Passes our messages to `logging`, and writes the last ones before an exit."""

from __future__ import annotations

import contextlib
import logging
import threading
import time

from . import _native
from ._forks import delaying_forks, in_child, is_before_uwsgi_fork, notice_fork
from ._types import Error
from ._waiting import STEP, poll_readable, start_thread

LEVELS = {"ERROR": logging.ERROR, "WARN": logging.WARNING, "INFO": logging.INFO, "TRACE": 5}
# How many seconds a shutdown waits for our other threads to log, and how often it checks. It can't
# wait long, because it may be on an event loop, or in a signal handler that interrupted `logging`.
PATIENCE = 1.0
FLUSH_STEP = 0.02
# More than the library queues, so that a flush gets everything but still ends.
MAX_BATCH = 2048
# Each warning that waits for a stuck log handler takes a thread, so further ones are dropped.
MAX_UNWRITTEN = 128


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
        if len(self._unwritten) >= MAX_UNWRITTEN:
            return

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
            start_thread(self._follow, self._lines, is_lasting=True)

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
            time.sleep(FLUSH_STEP)

    def _reset(self) -> None:
        self._lines = None
        # Held from taking a line until it is written.
        self._passing = threading.RLock()
        self._unwritten: set[object] = set()
        self._quiet_until: dict[str, float] = {}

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
        if logger.isEnabledFor(level):
            with delaying_forks():
                logger.log(level, text, *arguments, exc_info=cause, stacklevel=3)


log = Log()
