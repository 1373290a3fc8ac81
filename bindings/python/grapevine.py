"""Grapevine for Python: cluster membership, failure detection and shared state.

    from grapevine import Node

    with Node(bind="127.0.0.1:9000", seed=["127.0.0.1:9001"]) as node:
        node["service/web"] = "10.0.0.7:80"
        for event in node.events("service/"):  # the current state, and then each change
            print(event.name, event.peer, event.key, event.value)

Values are anything that JSON can express. Times are in seconds. A timeout of None waits forever.
Install the C library, or set GRAPEVINE_LIBRARY to its path.
"""
from __future__ import annotations

import contextlib
import ctypes
import json
import logging
import os
import select
import time
from collections.abc import Callable, Iterator, Sequence
from ctypes import POINTER, c_char_p, c_int, c_int64, c_uint64, c_void_p
from dataclasses import dataclass
from typing import Any, Optional, Union

# The longest time for which a signal may have to wait, in seconds.
_STEP = 0.2

_lib = ctypes.CDLL(os.environ.get("GRAPEVINE_LIBRARY", "libgrapevine.so.0"))


class Error(Exception):
    """The error of a failed call. `code` is for programs, for example "map_full"."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(text)
        self.code = code


@dataclass(frozen=True)
class Entry:
    """A key of a member. `ttl` is the time until it expires, in seconds."""

    peer: str
    key: str
    value: Any
    version: int
    ttl: Optional[float]
    name: str


@dataclass(frozen=True)
class Member:
    """A member. `state` is "alive", "failed" or "left", `since` the time since it changed."""

    peer: str
    state: str
    is_self: bool
    generation: int
    since: float
    suspected: bool
    name: str


@dataclass(frozen=True)
class Event:
    """An event. `name` is for example "update" or "peer_failed". grapevine.h describes `number`."""

    name: str
    peer: Optional[str]
    key: Optional[str]
    value: Any
    number: int
    peer_name: Optional[str]


class _Entry(ctypes.Structure):
    _fields_ = [(name, c_char_p) for name in ("peer", "key", "value", "json")]
    _fields_ += [("version", c_uint64), ("ttl", c_int64), ("name", c_char_p)]


class _Member(ctypes.Structure):
    _fields_ = [("peer", c_char_p), ("state", c_int), ("is_self", c_int)]
    _fields_ += [("generation", c_uint64), ("since", c_uint64), ("suspected", c_int), ("name", c_char_p)]


class _Event(ctypes.Structure):
    _fields_ = [("kind", c_int)] + [(name, c_char_p) for name in ("name", "peer", "key", "value", "json")]
    _fields_ += [("number", c_uint64), ("peer_name", c_char_p)]


class _Change(ctypes.Structure):
    _fields_ = [("kind", c_int), ("entry", _Entry)]


class _Call(ctypes.Structure):
    _fields_ = [("id", c_uint64), ("message", c_char_p), ("timeout", c_uint64)]


def _declare(name: str, result: Any, *arguments: Any) -> None:
    function = getattr(_lib, name)
    function.restype, function.argtypes = result, arguments


for _name in ("gv_error", "gv_error_code"):
    _declare(_name, c_char_p)
for _name in ("gv_free", "gv_close", "gv_unwatch", "gv_unsubscribe", "gv_withdraw"):
    _declare(_name, None, c_void_p)
_declare("gv_start", c_void_p, POINTER(c_char_p))
_declare("gv_peer", c_char_p, c_void_p)
_declare("gv_name", c_char_p, c_void_p)
_declare("gv_join_seeds", c_int, c_void_p, POINTER(c_char_p), c_int)
_declare("gv_update", c_int, c_void_p, POINTER(c_char_p))
_declare("gv_owners", POINTER(_Member), c_void_p, c_char_p, c_int, POINTER(c_char_p))
_declare("gv_leave", c_int, c_void_p, c_int)
_declare("gv_set_json", c_int, c_void_p, c_char_p, c_char_p, c_uint64)
_declare("gv_delete", c_int, c_void_p, c_char_p)
_declare("gv_get", POINTER(_Entry), c_void_p, c_char_p, c_char_p)
_declare("gv_find", POINTER(_Entry), c_void_p, c_char_p)
_declare("gv_members", POINTER(_Member), c_void_p)
_declare("gv_watch", c_void_p, c_void_p, c_char_p)
_declare("gv_changes_fd", c_int, c_void_p)
_declare("gv_next_change", POINTER(_Change), c_void_p, c_int)
_declare("gv_subscribe", c_void_p, c_void_p, c_char_p)
_declare("gv_events_fd", c_int, c_void_p)
_declare("gv_next_event", POINTER(_Event), c_void_p, c_int)
_declare("gv_act_with", c_void_p, c_void_p, c_char_p, c_char_p, c_char_p, c_int)
_declare("gv_wait_for", c_int, c_void_p, c_char_p, c_int)
_declare("gv_offer", c_void_p, c_void_p, c_char_p)
_declare("gv_calls_fd", c_int, c_void_p)
_declare("gv_next_call", POINTER(_Call), c_void_p, c_int)
_declare("gv_answer", c_int, c_void_p, c_uint64, c_char_p)
_declare("gv_refuse", c_int, c_void_p, c_uint64, c_char_p, c_char_p)


def _check(result: Any) -> Any:
    if result == -1 or not result and not isinstance(result, int):
        raise Error(_lib.gv_error_code().decode(), _lib.gv_error().decode())
    return result


def _answered(result: int) -> None:
    """Ignores that the caller has given up meanwhile."""
    if result == -1 and _lib.gv_error_code() != b"unknown_call":
        _check(result)


@contextlib.contextmanager
def _received(result: Any) -> Iterator[Any]:
    """Lends the result of a `gv_next_` function, or None after the timeout and at the end."""
    has_ended = not result and _lib.gv_error_code() in (b"timed_out", b"stopped")
    try:
        yield None if has_ended else _check(result)[0]
    finally:
        _lib.gv_free(result)


def _iterate(source: Any) -> Iterator[Any]:
    """Waits in Python, because a signal does not interrupt a call of the library."""
    while True:
        item = source.next()
        if item is not None:
            yield item
        elif _lib.gv_error_code() == b"stopped":
            return
        else:
            select.select([source], [], [])


def _text(text: Optional[bytes]) -> Optional[str]:
    return None if text is None else text.decode()


def _value(text: Optional[bytes]) -> Any:
    return None if text is None else json.loads(text)


def _milliseconds(timeout: Optional[float]) -> int:
    return -1 if timeout is None else min(round(timeout * 1000), 2**31 - 1)


def _wait(is_true: Callable[[float], bool], timeout: Optional[float]) -> bool:
    """Waits in short steps, so that Python can handle signals such as Ctrl-C."""
    end = None if timeout is None else time.monotonic() + timeout
    while True:
        left = _STEP if end is None else min(_STEP, max(end - time.monotonic(), 0))
        if is_true(left):
            return True
        if end is not None and time.monotonic() >= end:
            return False


def _entry(entry: _Entry) -> Entry:
    ttl = None if entry.ttl < 0 else entry.ttl / 1000
    return Entry(entry.peer.decode(), entry.key.decode(), json.loads(entry.json), entry.version, ttl,
                 entry.name.decode())


def _member(member: _Member) -> Member:
    state = ("alive", "failed", "left", "joining")[member.state]
    return Member(member.peer.decode(), state, bool(member.is_self), member.generation, member.since / 1000,
                  bool(member.suspected), member.name.decode())


def _array(texts: Sequence[Optional[str]]) -> Any:
    return (c_char_p * (len(texts) + 1))(*(None if text is None else text.encode() for text in texts))


def _items(first: Any) -> Iterator[Any]:
    """The items of a list, which is freed at the end."""
    try:
        index = 0
        while first[index].peer:
            yield first[index]
            index += 1
    finally:
        _lib.gv_free(first)


class Node:
    """A member of the cluster. It leaves the cluster at the end of a `with` block.

    Settings are those of docs/SETTINGS.md, with `_` for `.`. One that can be repeated takes a list.
    """

    def __init__(self, **settings: Union[str, int, float, list[str]]) -> None:
        texts: list[bytes] = []
        for name, value in settings.items():
            for item in value if isinstance(value, list) else [value]:
                texts += [name.encode(), str(item).encode()]
        self._node = _check(_lib.gv_start((c_char_p * (len(texts) + 1))(*texts)))

    @property
    def peer(self) -> str:
        """The address that this node advertises."""
        return _check(_lib.gv_peer(self._node)).decode()

    @property
    def name(self) -> str:
        """The setting `name`, or else the address."""
        return _check(_lib.gv_name(self._node)).decode()

    def join(self, timeout: Optional[float] = None, seeds: Sequence[str] = ()) -> bool:
        """Waits until this node has the members and the keys of the cluster.

        After the timeout, it logs what happened at each seed, and returns False.
        """
        if seeds:
            joined = _check(_lib.gv_join_seeds(self._node, _array(seeds), _milliseconds(timeout)))
        else:
            joined = _wait(lambda left: _check(_lib.gv_join_seeds(self._node, None, _milliseconds(left))), timeout)
        if not joined:
            logging.getLogger("grapevine").warning("%s", _lib.gv_error().decode())
        return bool(joined)

    def update(self, values: dict[str, Any], delete: Sequence[str] = ()) -> None:
        """Sets and deletes several small keys at once: no member sees only some of the changes."""
        changes = {**dict.fromkeys(delete), **{key: json.dumps(value) for key, value in values.items()}}
        _check(_lib.gv_update(self._node, _array([text for change in changes.items() for text in change])))

    def owners(self, key: str, count: int = 1, having: Sequence[str] = ()) -> list[Member]:
        """The first live members for a key, among those with entries like "role=web"."""
        owners = _check(_lib.gv_owners(self._node, key.encode(), count, _array(having)))
        return [_member(member) for member in _items(owners)]

    def set(self, key: str, value: Any, ttl: Optional[float] = None) -> None:
        """Sets a key of this node, which expires after `ttl`."""
        text = json.dumps(value).encode()
        _check(_lib.gv_set_json(self._node, key.encode(), text, 0 if ttl is None else max(round(ttl * 1000), 1)))

    def get(self, key: str, peer: Optional[str] = None) -> Optional[Entry]:
        """Reads a key of a member, or of this node."""
        entry = _lib.gv_get(self._node, None if peer is None else peer.encode(), key.encode())
        if not entry and _lib.gv_error_code() == b"not_found":
            return None
        try:
            return _entry(_check(entry)[0])
        finally:
            _lib.gv_free(entry)

    def __setitem__(self, key: str, value: Any) -> None:
        self.set(key, value)

    def __getitem__(self, key: str) -> Any:
        entry = self.get(key)
        if entry is None:
            raise KeyError(key)
        return entry.value

    def __delitem__(self, key: str) -> None:
        if not _check(_lib.gv_delete(self._node, key.encode())):
            raise KeyError(key)

    def find(self, prefix: str = "") -> list[Entry]:
        """The entries of all live members whose keys start with `prefix`."""
        return [_entry(entry) for entry in _items(_check(_lib.gv_find(self._node, prefix.encode())))]

    def members(self) -> list[Member]:
        """All members, this node first."""
        return [_member(member) for member in _items(_check(_lib.gv_members(self._node)))]

    def watch(self, prefix: str = "") -> Watch:
        """Reports the entries that `find` returns now, and then every change of them."""
        return Watch(_check(_lib.gv_watch(self._node, prefix.encode())))

    def events(self, prefix: str = "") -> Events:
        """Subscribes to events. The first ones describe the current state.

        Events about keys are limited to those that start with `prefix`.
        """
        return Events(_check(_lib.gv_subscribe(self._node, prefix.encode())))

    def act(self, pattern: str, message: Optional[dict[str, Any]] = None, timeout: Optional[float] = 22.222,
            **options: Any) -> Any:
        """Calls an action of any member: `node.act("role:api,cmd:add", {"left": 2, "right": 3})`.

        If both have a key, that of the pattern is used. The options are those of `gv_act_with`.
        """
        data = None if message is None else json.dumps(message).encode()
        result = _check(_lib.gv_act_with(self._node, pattern.encode(), data, json.dumps(options).encode(),
                                         _milliseconds(timeout)))
        try:
            return json.loads(ctypes.string_at(result))
        finally:
            _lib.gv_free(result)

    def wait_for(self, pattern: str, timeout: Optional[float] = None) -> bool:
        """Waits until a live member offers an action."""
        text = pattern.encode()
        return _wait(lambda left: bool(_check(_lib.gv_wait_for(self._node, text, _milliseconds(left)))), timeout)

    def offer(self, pattern: str) -> Calls:
        """Offers an action. Read its calls, and answer each of them."""
        return Calls(_check(_lib.gv_offer(self._node, pattern.encode())))

    def leave(self, timeout: float = 5) -> None:
        """Leaves the cluster, and waits until others have confirmed it."""
        _check(_lib.gv_leave(self._node, _milliseconds(timeout)))

    def close(self) -> None:
        """Frees the node. No method may be called afterwards."""
        node, self._node = self._node, None
        _lib.gv_close(node)

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.leave()
        except Error as error:
            if error.code not in ("stopped", "timed_out"):
                raise
        finally:
            self.close()


class Watch:
    """Pairs of "added", "updated" or "removed", and an entry. It is used like `Events`."""

    def __init__(self, changes: int) -> None:
        self._changes = changes

    def fileno(self) -> int:
        return _check(_lib.gv_changes_fd(self._changes))

    def next(self, timeout: Optional[float] = 0) -> Optional[tuple[str, Entry]]:
        """The next change, or None after the timeout and at the end."""
        with _received(_lib.gv_next_change(self._changes, _milliseconds(timeout))) as item:
            if item is None:
                return None
            return ("added", "updated", "removed")[item.kind], _entry(item.entry)

    def __iter__(self) -> Iterator[tuple[str, Entry]]:
        return _iterate(self)

    def __del__(self) -> None:
        _lib.gv_unwatch(self._changes)


class Events:
    """Events of a node. Iterate over them, or give the object to `select` or an event loop."""

    def __init__(self, events: int) -> None:
        self._events = events

    def fileno(self) -> int:
        return _check(_lib.gv_events_fd(self._events))

    def next(self, timeout: Optional[float] = 0) -> Optional[Event]:
        """The next event, or None after the timeout and at the end."""
        with _received(_lib.gv_next_event(self._events, _milliseconds(timeout))) as item:
            if item is None:
                return None
            name, peer, key = item.name.decode(), _text(item.peer), _text(item.key)
            return Event(name, peer, key, _value(item.json), item.number, _text(item.peer_name))

    def __iter__(self) -> Iterator[Event]:
        return _iterate(self)

    def __del__(self) -> None:
        _lib.gv_unsubscribe(self._events)


class Call:
    """A call of an action. Answer it with `answer` or `refuse`."""

    def __init__(self, calls: Calls, call: _Call) -> None:
        self._calls, self._id = calls, call.id
        self.message: dict[str, Any] = json.loads(call.message)
        self.timeout: float = call.timeout / 1000

    def answer(self, result: Union[dict[str, Any], list[Any], None]) -> None:
        _answered(_lib.gv_answer(self._calls._calls, self._id, json.dumps(result).encode()))

    def refuse(self, code: str, text: str) -> None:
        _answered(_lib.gv_refuse(self._calls._calls, self._id, code.encode(), text.encode()))


class Calls:
    """The calls of an action that this program offers. Works like `Events`."""

    def __init__(self, calls: int) -> None:
        self._calls = calls

    def fileno(self) -> int:
        return _check(_lib.gv_calls_fd(self._calls))

    def next(self, timeout: Optional[float] = 0) -> Optional[Call]:
        """The next call, or None after the timeout."""
        with _received(_lib.gv_next_call(self._calls, _milliseconds(timeout))) as item:
            if item is None:
                return None
            return Call(self, item)

    def __iter__(self) -> Iterator[Call]:
        return _iterate(self)

    def __del__(self) -> None:
        _lib.gv_withdraw(self._calls)
