"""Notices that this process is a forked child, even if the fork has bypassed Python's hooks."""

from __future__ import annotations

import os
import sys
import threading
import weakref
from typing import Any, Callable

from ._types import log, reported

# Everything with an `abandon` method that a forked child must let go of. A child that kept the
# connections would keep its parent's offers alive.
not_for_children: weakref.WeakSet[Any] = weakref.WeakSet()
# What runs in a child after that.
in_child: list[Callable[[], None]] = []

_process = os.getpid()
# One for each process, because the parent's lock may have been held during the fork.
_locks: dict[int, threading.RLock] = {}
_is_cleaning_up = False


def notice_fork() -> None:
    """Call this before you use anything that depends on a thread. uWSGI forks without telling."""
    global _process, _is_cleaning_up
    if _process == os.getpid():
        return
    with _locks.setdefault(os.getpid(), threading.RLock()):
        if _process == os.getpid() or _is_cleaning_up:
            return
        _is_cleaning_up = True
        try:
            for inherited in list(not_for_children):
                inherited.abandon()
            for callback in in_child:
                callback()
        finally:
            _process = os.getpid()
            _is_cleaning_up = False


def warn_of_inherited_streams() -> None:
    log.warning(
        "a watch or subscription that is opened before a fork delivers nothing to the child; open "
        "it in each worker instead, for example in gunicorn's `post_worker_init`, uWSGI's "
        "`postfork` or Celery's `worker_process_init`"
    )


def is_before_uwsgi_fork() -> bool:
    """Whether uWSGI forks its workers from this process, which must then not run any thread.

    It ignores the GIL, so a worker hangs if a thread was holding or requesting it during the fork.
    """
    uwsgi = sys.modules.get("uwsgi")
    if not uwsgi or not hasattr(uwsgi, "worker_id"):
        return False
    if master := uwsgi.masterpid():
        return bool(master == os.getpid())
    return bool(uwsgi.worker_id() == 0 and uwsgi.numproc > 1)


def check_thread_is_safe() -> None:
    if is_before_uwsgi_fork():
        text = (
            "streams, offers and the agent's own keys need a thread, which can't run before uWSGI "
            "forks; make this call from `uwsgi.post_fork_hook`, or set `lazy-apps`"
        )
        raise reported("forked", text, not_run=True)


def warn_if_threads_stall() -> None:
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        log.warning(
            "uWSGI runs Grapevine's threads only during requests, so streams and shared keys can "
            "lag; set `enable-threads`"
        )


os.register_at_fork(after_in_child=notice_fork)
