"""Error and data types, and their conversion from the line protocol."""

from __future__ import annotations

import dataclasses
import datetime
import math
from typing import Any, NamedTuple

# Stands in where there is no version, as after a `ttl` of 0. It matches no key.
NO_VERSION = "unknown"


class Error(Exception):
    """An error from Grapevine or a handler. Raise it in a handler to control what the caller gets.

    `code` is a string to match on, such as "map_full" or "act_not_found". `details` holds any extra
    data from the handler. If `not_run` is true, no action ran or nothing was written, so it is
    safe to retry. A handler that has had no effect can set it, so that the call fails over to
    another provider.
    """

    __module__ = "grapevine"
    _is_reported = False

    def __init__(self, code: str, text: str, details: Any = None, not_run: bool = False) -> None:
        # With `not_run` in `args`, `Error(*nested.args)` would claim that a handler hasn't run.
        super().__init__(code, text, details)
        self.code, self.text, self.details, self.not_run = code, text, details, not_run

    def __str__(self) -> str:
        return self.text


class Entry(NamedTuple):
    """A member's key and value. `ttl` is the time until it expires; `name` is the member's name."""

    peer: str
    key: str
    value: Any
    version: int
    ttl: float | None
    name: str


@dataclasses.dataclass(frozen=True)
class Removal:
    """Why a shared key is gone. `cause` is "deleted" or "expired".

    For a deletion, `writer`, `written` and `note` say which member made it, when and why.
    """

    cause: str
    writer: str | None = None
    written: float | None = None
    note: str | None = None


class _SharedFields(NamedTuple):
    key: str
    value: Any
    ttl: float | None
    writer: str
    written: float


class SharedEntry(_SharedFields):
    """A shared key. `ttl` is the time until it expires.

    `writer` names the member that wrote this value, and `written` says when, like `time.time()`.

    `version` identifies the write, for `if_version`, and `note` is its note. If a watch reports
    the key as removed and can tell why, `removal` says so. These three are only attributes, so
    unpacking and comparisons leave them out.
    """

    version: str = NO_VERSION
    note: str | None = None
    removal: Removal | None = None


class SharedWrite(NamedTuple):
    """The result of setting a shared key. `version` is the key's new `SharedEntry.version`."""

    version: str


class Terms(NamedTuple):
    """The options of a shared write, named as in the line protocol. `member.rs` reads them too."""

    wait: bool
    if_version: str | None
    note: str | None
    if_absent: bool = False
    ttl_ms: int | None = None


class Message(NamedTuple):
    """A message on a topic. `peer` and `name` are the publisher's address and name."""

    topic: str
    peer: str
    name: str
    value: Any


@dataclasses.dataclass(frozen=True)
class Missed:
    """Reports that messages may have been lost. `count` is None if the number is unknown."""

    count: int | None


class PathStats(NamedTuple):
    """Measurements of the network path to a member, in seconds.

    `rtt` is the smoothed round-trip time, and `min_rtt` the shortest recent one. A `congested` path
    has just had a long or overflowing queue. `age` is the time since the latest measurement.
    """

    rtt: float
    min_rtt: float
    congested: bool
    age: float


class Member(NamedTuple):
    """A member of the cluster.

    `state` is "joining", "alive", "failed" or "left". `since` is the time since it changed.

    A `duplicate` has a name that another member had first. Only `members` shows it.

    `path` is `None` unless this node has measured its path to the member lately.

    A member is `indirect` if this node only hears it through others, so the path is probably
    blocked. Only the member's observers can tell, so use `ping` to check other paths.
    """

    peer: str
    state: str
    is_self: bool
    generation: int
    since: float
    suspected: bool
    name: str
    duplicate: bool
    zone: str | None
    path: PathStats | None
    indirect: bool


class Event(NamedTuple):
    """Something that happened in the cluster.

    `kind` is a word such as "update" or "peer_failed", as `grapevine events` prints it.

    `peer` and `name` are the address and the name of the member that the event is about. `number`
    is a key's version, the count for "missed", or the duration in seconds for "paused".
    """

    kind: str
    peer: str | None
    key: str | None
    value: Any
    number: float
    name: str | None


class Service(NamedTuple):
    """The patterns that are offered at `addr`. Only members have a `peer` and a `name`.

    `fallbacks` lists those of the `patterns` that are fallbacks.
    """

    peer: str | None
    name: str | None
    addr: str
    patterns: list[str]
    is_self: bool
    fallbacks: list[str]


class Answer(NamedTuple):
    """One handler's response to `act_all`: either a `result` or an `error`."""

    peer: str | None
    name: str
    result: Any
    error: Error | None


def reported(code: str, text: str, details: Any = None, not_run: bool = False) -> Error:
    """Creates an error whose `not_run` doesn't apply to a handler that lets the error escape."""
    error = Error(code, text, details, not_run)
    error._is_reported = True
    return error


def error_of(form: Any) -> Error:
    return reported(form["code"], form["message"], form.get("details"), form.get("not_run", False))


def service_of(form: Any) -> Service:
    where = form.get("peer"), form.get("name"), form["addr"]
    return Service(*where, form["patterns"], form["self"], form.get("fallbacks", []))


def answer_of(form: Any) -> Answer:
    error = error_of(form["error"]) if "error" in form else None
    return Answer(form.get("peer"), form["name"], form.get("result"), error)


def entry_of(form: Any) -> Entry:
    ttl = _ttl_of(form)
    return Entry(form["peer"], form["key"], form["value"], form["version"], ttl, form["name"])


def shared_entry_of(form: Any) -> SharedEntry:
    written = form["written_ms"] / 1000
    entry = SharedEntry(form["key"], form["value"], _ttl_of(form), form["writer"], written)
    entry.version = form.get("version", NO_VERSION)
    entry.note = form.get("note")
    entry.removal = _removal_of(form["removal"]) if "removal" in form else None
    return entry


def _removal_of(form: Any) -> Removal:
    written = form["written_ms"] / 1000 if "written_ms" in form else None
    return Removal(form["cause"], form.get("writer"), written, form.get("note"))


def _ttl_of(form: Any) -> float | None:
    return form["ttl_ms"] / 1000 if "ttl_ms" in form else None


def delivery_of(form: Any) -> Message | Missed:
    if form["event"] == "missed":
        return Missed(form["count"] or None)
    return Message(form["topic"], form["peer"], form["name"], form["value"])


def member_of(form: Any) -> Member:
    return Member(
        peer=form["peer"],
        state=form["state"],
        is_self=form["self"],
        generation=form["generation"],
        since=form["since_ms"] / 1000,
        suspected=form["suspected"],
        name=form["name"],
        duplicate=form.get("duplicate", False),
        zone=form.get("zone"),
        path=path_of(form["path"]) if "path" in form else None,
        indirect=form.get("indirect", False),
    )


def path_of(form: Any) -> PathStats:
    return PathStats(
        rtt=form["rtt_ms"] / 1000,
        min_rtt=form["min_rtt_ms"] / 1000,
        congested=form["congested"],
        age=form["age_ms"] / 1000,
    )


def event_of(form: Any) -> Event:
    peer = form.get("peer", form.get("addr"))
    number = form.get("version") or form.get("count") or form.get("duration_ms", 0) / 1000
    return Event(form["event"], peer, form.get("key"), form.get("value"), number, form.get("name"))


def milliseconds(seconds: float) -> int:
    """Rounds up, so that a short time does not become zero."""
    if seconds is None or isinstance(seconds, (str, datetime.timedelta)):
        raise TypeError(f"a duration must be a number of seconds, not {type(seconds).__name__}")
    if not seconds >= 0:
        raise ValueError(f"a duration must be 0 or more seconds, not {seconds}")
    return math.ceil(round(min(seconds, 1e15) * 1000, 6))
