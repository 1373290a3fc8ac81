"""Notices that this process is a forked child, even if the fork has bypassed Python's hooks."""

from __future__ import annotations

import contextlib
import logging  # noqa: F401 (its fork hooks have to be registered before ours)
import os
import socket
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from typing import Any, Callable

from ._native import reserve_standard_streams
from ._types import reported

# For how many seconds a fork waits for our threads, and how often it checks.
MAX_DELAY = 1.0
DELAY_STEP = 0.001

# Everything with an `abandon` method that a forked child must let go of. A child that kept the
# connections would keep its parent's offers alive.
not_for_children: weakref.WeakSet[Any] = weakref.WeakSet()
# What runs in a child after that. None of this may log, block, yield or start a thread, because the
# child may be about to run a command. It could wait forever for a lock that the parent held, and
# under gevent the application's greenlets would run a second time.
in_child: list[Callable[[], None]] = []

_process = os.getpid()
# One for each process, because the parent's lock may have been held during the fork.
_locks: dict[int, threading.RLock] = {}
_is_cleaning_up = False
_sockets: weakref.WeakKeyDictionary[socket.socket, os.stat_result] = weakref.WeakKeyDictionary()
# The threads that are about to fork, and the threads that they wait for.
_forking: set[int] = set()
_delaying: dict[object, int] = {}


def notice_fork() -> None:
    """Call this before you use anything that depends on a thread. uWSGI forks without telling."""
    if _process != os.getpid():
        _clean_up()


def unshared(opened: socket.socket) -> socket.socket:
    """Makes a forked child let go of this socket."""
    _sockets[opened] = os.fstat(opened.fileno())
    return opened


def unshared_pair() -> tuple[socket.socket, socket.socket]:
    reserve_standard_streams()
    reader, writer = socket.socketpair()
    return unshared(reader), unshared(writer)


@contextlib.contextmanager
def delaying_forks() -> Iterator[None]:
    """For work under a lock that would stay locked in a child, such as a file's or a module's."""
    work = object()
    thread = threading.get_ident()
    is_nested = thread in _delaying.copy().values()
    end = time.monotonic() + MAX_DELAY
    try:
        _delaying[work] = thread
        while _forking - {thread} and not is_nested and time.monotonic() < end:
            _delaying.pop(work, None)
            time.sleep(DELAY_STEP)
            _delaying[work] = thread
        yield
    finally:
        _delaying.pop(work, None)


def wait_for_threads() -> None:
    """Waits until no other thread is in `delaying_forks`. Work that is stuck delays only once."""
    end = time.monotonic() + MAX_DELAY
    while set(_delaying.copy().values()) - {threading.get_ident()}:
        if time.monotonic() >= end:
            return _delaying.clear()
        time.sleep(DELAY_STEP)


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


def _clean_up() -> None:
    global _process, _is_cleaning_up
    with _locks.setdefault(os.getpid(), threading.RLock()):
        if _process == os.getpid() or _is_cleaning_up:
            return
        _is_cleaning_up = True
        try:
            _forking.clear()
            _delaying.clear()
            _close_inherited_sockets()
            for inherited in list(not_for_children):
                inherited.abandon()
            for callback in in_child:
                callback()
        finally:
            _process = os.getpid()
            _is_cleaning_up = False


def _close_inherited_sockets() -> None:
    """If we notice the fork late, a daemon may have closed them and reused their numbers."""
    for inherited, identity in list(_sockets.items()):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(inherited.fileno()), identity):
                inherited.close()
        if inherited.fileno() >= 0:
            inherited.detach()
    _sockets.clear()


def _before_fork() -> None:
    """This must not log, because the hooks of logging libraries may already hold their locks."""
    _forking.add(threading.get_ident())
    wait_for_threads()


def _after_fork() -> None:
    _forking.discard(threading.get_ident())


# These run in reverse order before a fork, and ours must not wait while `logging` holds its lock.
os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=notice_fork)
