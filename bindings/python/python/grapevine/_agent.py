"""A client for an agent, with the same methods as `_native.Member`.

All requests of a process share one link, and each stream and offer has a link of its own. After an
agent restart, a link only repeats what it had asked for: the agent works out the rest.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import enum
import itertools
import json
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Callable, NamedTuple, TypeVar

from . import _native
from ._copy import Copy
from ._forks import check_thread_is_safe, is_before_uwsgi_fork, not_for_children, notice_fork
from ._forks import unshared_pair
from ._link import (
    LINE_BYTES,
    RETRY,
    Connection,
    Link,
    Request,
    check_access,
    ended,
    fields,
    link_threads,
)
from ._log import log
from ._outages import MainLink
from ._types import Entry, Error, entry_of, milliseconds, reported
from ._values import dumps
from ._waiting import Reply, Steps, take

# How many items and bytes are buffered here. The rest stay in the agent's own bounded queue.
WAITING = 1024
WAITING_BYTES = 8 << 20
# Calls get more room, because those that don't fit are refused.
WAITING_CALL_BYTES = 256 << 20
# How long a pattern stays offered after its last worker exits, so a replacement can take over.
LINGER_MS = 5000
# How long a leave waits for queued calls to start, and for a request to reach an agent.
STARTING_TIME = 1.0
# How long to let the agent report a timeout itself, since it knows more about the cause.
REPLY_TIME = 0.5
# The longest timeout of a call, in seconds.
MAX_TIMEOUT = 86_400
# The size at which `restore` and `known` are split into several requests.
PART_BYTES = 1 << 15
# A forked child keeps its parent's copy of the shared keys up to this age, in seconds.
MAX_INHERITED_AGE = 10
# The errors that an outage causes.
OUTAGE = ("no_agent", "not_joined")
# The errors after which a read falls back on the copy.
NO_ANSWER = (*OUTAGE, "stopped", "too_many_connections")


class Phase(enum.IntEnum):
    """How far this process has come in leaving. The agent stays, so its own phase doesn't tell."""

    RUNNING = enum.auto()
    # Only handlers may make calls.
    DRAINING = enum.auto()
    # Writes and messages are refused too.
    HANDING_OVER = enum.auto()
    CLOSED = enum.auto()


class Ticket(NamedTuple):
    """Names an incoming call. The next agent uses the same numbers for other calls."""

    connection: Connection
    number: int
    # In seconds since 1970.
    deadline: float
    # Whether it can't fail over.
    must_run: bool
    # Whether the agent accepted it before the offer was withdrawn.
    is_early: bool


class OwnKey(NamedTuple):
    value: str
    expires: float
    # Identifies the write, so it is the same for all keys of one `update`.
    stamp: int
    is_announced: bool


class CallRequest(Request):
    """A call. However often it is sent, it keeps its first deadline."""

    is_work = True
    is_cancelable = False

    def __init__(self, text: str, timeout: float, idempotent: bool, parent: Ticket | None) -> None:
        super().__init__(text, timeout + REPLY_TIME)
        self.is_repeatable = idempotent
        self.parent = parent
        self._timeout = timeout

    def needs_current_thread(self) -> bool:
        # The call may come back over the link of any offer.
        return threading.get_ident() in link_threads

    def format(self) -> str | None:
        left = self.expires - REPLY_TIME - time.monotonic()
        if left <= 0:
            return None
        # An agent that was stopped reads the request late, so it needs the time of day as well.
        deadline = milliseconds(_native.real_time() + left)
        text = f'{self.text},"timeout_ms":{milliseconds(left)},"deadline_ms":{deadline}'
        if self.parent and self.parent.connection.is_open:
            text += f',"for_call":{self.parent.number}'
        return text

    def is_for_next_agent(self, error: Error) -> bool:
        # A handler may pass on this code as well, but then its action has run.
        return error.code == "stopped" and error.not_run

    def timeout_error(self) -> Error:
        text = f"no result within {max(self._timeout, 0):.3g} s"
        return reported("action_timeout", text, not_run=self.not_run)


class WaitRequest(Request):
    """A request that waits in the agent. A restarted agent only gets the time that is left."""

    def __init__(self, text: str, timeout_ms: int, reply_time: float) -> None:
        super().__init__(text, timeout_ms / 1000 + reply_time)
        self._deadline = time.monotonic() + timeout_ms / 1000

    def format(self) -> str:
        left = max(self._deadline - time.monotonic(), 0)
        return f'{self.text},"timeout_ms":{milliseconds(left)}'


class WriteRequest(WaitRequest):
    """A shared write or a message. Sent twice, it could undo a later write, or arrive twice."""

    is_work = True
    is_repeatable = False
    if_lost = "the request may have taken effect"

    def is_for_next_agent(self, error: Error) -> bool:
        return error.code == "stopped" and error.not_run


class MessageRequest(WriteRequest):
    is_message = True

    def timeout_error(self) -> Error | None:
        text = "earlier messages are still waiting; publish more slowly, or use a longer timeout"
        return reported("overloaded", text, not_run=True) if self.not_run else None


class CopiedRead(Request):
    """A read that the copy of the shared keys can answer instead."""

    is_prompt = True
    patience = 0.25
    waits_for_connection = False

    def is_for_next_agent(self, error: Error) -> bool:
        return False


class Feed:
    """The events that follow a request, with a descriptor that is readable while any are queued."""

    def __init__(self, agent: Agent, request: str, is_deferred: bool) -> None:
        """A deferred feed doesn't wait for the agent, but begins as if that had restarted."""
        self._agent = agent
        self._request = request
        self._items: collections.deque[Any] = collections.deque()
        self._bytes = 0
        self._refusal: Error | None = None
        self._create_locks()
        # Whether the descriptor is in use, and whether it is readable.
        self._is_polled = False
        self._is_readable = False
        self._ended: str | None = None
        self._is_confirmed = is_deferred
        self._reader, self._writer = unshared_pair()
        not_for_children.add(self)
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

    def fileno(self) -> int:
        notice_fork()
        with self._changed:
            self._check()
            self._is_polled = True
            self._update_descriptor()
            return self._reader.fileno()

    def duplicate(self) -> int:
        notice_fork()
        with self._changed:
            return os.dup(self.fileno())

    def wait(self, timeout: float) -> None:
        with self._arrived:
            if not self._items and not self._ended and not self._refusal:
                self._arrived.wait(timeout)

    def take(self) -> Any:
        notice_fork()
        with self._changed:
            self._check()
            if not self._items:
                if self._refusal:
                    self._link.close()
                    raise copy.copy(self._refusal)
                return None
            item = self._items.popleft()
            self._bytes -= item.pop(LINE_BYTES, 0)
            self._update_descriptor()
            self._changed.notify_all()
            return item

    def close(self) -> None:
        notice_fork()
        self._link.close()
        self._close_queue("closed")

    def abandon(self) -> None:
        self._create_locks()
        self._close_queue("forked")

    def _create_locks(self) -> None:
        lock = threading.RLock()
        self._changed = threading.Condition(lock)
        self._arrived = threading.Condition(lock)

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
        with self._changed:
            self._changed.wait_for(lambda: self._ended or self._has_room())
            self._append(item)

    def _append(self, item: Any) -> None:
        with self._changed:
            if not self._ended and not self._refusal:
                self._items.append(item)
                self._bytes += item.get(LINE_BYTES, 0)
                self._update_descriptor()
                self._arrived.notify()

    def _update_descriptor(self) -> None:
        if self._is_polled and self._is_readable != bool(self._items or self._refusal):
            self._is_readable = not self._is_readable
            if self._is_readable:
                self._writer.send(b"1")
            else:
                self._reader.recv(1)

    def _check(self) -> None:
        notice_fork()
        if self._ended:
            raise ended(self._ended)

    def _close_queue(self, code: str) -> None:
        with self._changed:
            self._ended = self._ended or code
            self._writer.close()
            self._reader.close()
            self._arrived.notify_all()
            self._changed.notify_all()


AnyFeed = TypeVar("AnyFeed", bound=Feed)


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
        return not self._progress or extra_items < WAITING and extra_bytes < WAITING_BYTES

    def _receive(self, event: Any, connection: Connection) -> None:
        if event["event"] in ("syncing", "synced"):
            with self._changed:
                self._progress = event["event"]
                self._changed.notify_all()
        if event["event"] != "change":
            return
        # A shared key has no peer.
        place = event.get("peer"), event["key"]
        self._known_bytes -= len(self._known.pop(place, ""))
        if event["change"] != "removed":
            # As text, because the reader may modify the value.
            skipped = ("event", "change", LINE_BYTES)
            entry = {name: it for name, it in event.items() if name not in skipped}
            self._known[place] = dumps(entry)
            self._known_bytes += len(self._known[place])
        self._put(event)

    def _resume(self) -> Iterable[str]:
        return [*_in_parts("known", self._known.values()), *super()._resume()]


class CallFeed(Feed):
    def __init__(self, agent: Agent, request: str, is_deferred: bool) -> None:
        self.is_withdrawn = False
        self._is_withdrawal_confirmed = False
        # The calls that have no answer yet, read or not.
        self._unanswered: set[Ticket] = set()
        self._failing_over: set[Ticket] = set()
        super().__init__(agent, request, is_deferred)

    def answer(self, call: Ticket, result: str) -> None:
        self._reply(call, fields("reply", {"result": result}, call=call.number))

    def refuse(self, call: Ticket, code: str, text: str, details: str, not_run: bool) -> None:
        error = {"code": code, "message": text, "details": json.loads(details), "not_run": not_run}
        self._reply(call, fields("reply", call=call.number, error=error))

    def withdraw(self, timeout: int) -> Reply | None:
        """Stops accepting calls. The agent replies once every call has been answered."""
        self.is_withdrawn = True
        self._check()
        if not self._link.connection or self._agent.is_down():
            return None
        text = fields("withdraw", linger_ms=LINGER_MS, timeout_ms=timeout)
        request = Request(text, timeout / 1000 + REPLY_TIME, self._confirm_withdrawal)
        request.is_repeatable = False
        request.is_cancelable = False
        # A shutdown begins with such a request, so it notices a frozen agent.
        request.is_prompt = timeout == 0
        return self._link.submit(request)

    def retire(self, pattern: str) -> None:
        """Says that the withdrawal is for good, over the link that ends when the process does."""
        self._check()
        if self._link.connection and not self._agent.is_down():
            self._agent.notify(fields("withdraw", pattern=pattern))

    def waiting(self) -> int:
        """Also counts calls from an agent that has gone, because accepted messages must run."""
        self._check()
        return len(self.unanswered())

    def unanswered(self) -> list[Ticket]:
        now = _native.real_time()
        return [call for call in self._unanswered.copy() if call.deadline > now and not self._ended]

    def fail_over(self) -> None:
        """Gives back the unread calls that no handler may be waiting for."""
        calls = [call for call in self.unanswered() if not call.must_run]
        if self._agent.has_early_calls():
            calls = [call for call in calls if call.is_early]
        self._recall(calls)

    def should_fail_over(self, call: Ticket) -> bool:
        return call in self._failing_over

    def close(self) -> None:
        notice_fork()
        with self._changed:
            self._give_back(self._take_unread(lambda _: True))
            super().close()
        self._link.join()
        self._agent.offers.pop(id(self), None)

    def _confirm_withdrawal(self, _reply: Any) -> None:
        self._is_withdrawal_confirmed = True

    def _recall(self, calls: Iterable[Ticket]) -> None:
        with self._changed:
            self._failing_over = self._failing_over.union(calls).intersection(self.unanswered())
            self._give_back(self._take_unread(self.should_fail_over))

    def _give_back(self, calls: Iterable[Ticket]) -> None:
        text = "the application has withdrawn this pattern; the action was not run"
        for call in calls:
            self.refuse(call, "withdrawn", text, "null", True)

    def _resume(self) -> Iterable[str]:
        return () if self.is_withdrawn else [self._request]

    def _refused(self, error: Error) -> None:
        """An offer goes on, because the agent may only have refused one answer."""

    def _has_room(self) -> bool:
        return len(self._items) < WAITING and self._bytes < WAITING_CALL_BYTES

    def _receive(self, event: Any, connection: Connection) -> None:
        if event["event"] == "finishing":
            calls = [call for call in self.unanswered() if call.connection is connection]
            self._recall(call for call in calls if call.number in event["calls"])
        if event["event"] != "call":
            return
        deadline = event["deadline_ms"] / 1000
        is_early = not self._is_withdrawal_confirmed
        ticket = Ticket(connection, event["call"], deadline, "must_run" in event, is_early)
        event["ticket"] = ticket
        if len(self._unanswered) >= WAITING or not self._has_room():
            self._forget_expired()
        # The link must not wait for room, because it also sends the answers.
        if not self._has_room():
            with contextlib.suppress(Error):
                text = "too many calls are waiting for the application"
                log.warn_of_limit(text)
                self.refuse(ticket, "overloaded", text, "null", True)
            return
        self._unanswered.add(ticket)
        self._put(event)

    def _forget_expired(self) -> None:
        now = _native.real_time()
        self._unanswered -= {call for call in self._unanswered.copy() if call.deadline <= now}
        self._take_unread(lambda call: call.deadline <= now)

    def _take_unread(self, is_taken: Callable[[Ticket], bool]) -> list[Ticket]:
        with self._changed:
            if self._ended:
                return []
            taken = [it["ticket"] for it in self._items if is_taken(it["ticket"])]
            self._items = collections.deque(it for it in self._items if not is_taken(it["ticket"]))
            self._bytes = sum(it[LINE_BYTES] for it in self._items)
            self._update_descriptor()
            return taken

    def _reply(self, call: Ticket, text: str) -> None:
        def send() -> None:
            self._link.note(call.connection, text)
            self._unanswered.discard(call)

        self._check()
        self._agent.after_calls_for(call, send)


class Agent:
    def __init__(
        self, control: str | os.PathLike[str] | None, timeout: float, is_required: bool
    ) -> None:
        notice_fork()
        _warn_if_threads_stall()
        self._control = os.path.abspath(control or _native.default_control())
        check_access(self._control)
        self._is_searching = not control
        self.timeout = milliseconds(timeout) / 1000
        self.is_required = is_required
        self.reply_time = min(max(timeout, 1), threading.TIMEOUT_MAX)
        self._call_timeout: float | None = None
        self._phase = Phase.RUNNING
        self._copy = Copy()
        self._copied_at = time.monotonic()
        self._links: list[MainLink] = []
        self.abandon()
        not_for_children.add(self)
        try:
            with self._unless_optional():
                self._ask(fields("health"))
        except BaseException:
            self.close()
            raise

    def locate(self) -> str:
        """Returns the control socket. An agent that starts late may use any default location."""
        if self._is_searching:
            with contextlib.suppress(OSError):
                self._control = os.path.abspath(_native.default_control())
        return self._control

    def abandon(self) -> None:
        """Starts afresh in a new process."""
        if self._links:
            self._copied_at = self._links[0].last_active
        self._links = []
        # A signal handler may use the node, too.
        self._starting = threading.RLock()
        # Each offer has its own connection. This tells the agent that they belong together.
        self._worker = int.from_bytes(os.urandom(6), "big")
        self._subscriptions: weakref.WeakValueDictionary[int, MessageFeed]
        self._subscriptions = weakref.WeakValueDictionary()
        self.offers: weakref.WeakValueDictionary[int, CallFeed] = weakref.WeakValueDictionary()
        # The announcements that were made during an outage.
        self._deferred: dict[str, str] = {}
        # Only the link's thread uses these.
        self._own: dict[str, OwnKey] = {}
        self._prune_at = WAITING

    def is_down(self) -> bool:
        return bool(self._links) and self._links[0].is_down()

    # The link's thread calls the next five methods.

    def greet(self) -> Iterable[str]:
        yield from _in_parts("restore", self._own_entries())
        if self._copy.is_wanted:
            yield self._copy.request()

    def on_event(self, event: Any, connection: Connection) -> None:
        self._copy.receive(event)

    def on_note(self, reply: Any) -> None:
        for key in reply.get("dropped", ()):
            self._own.pop(key, None)
        if failed := reply.get("failed"):
            problems = (f"`{it['key']}`: {it['error']['message']}" for it in failed)
            log.warn_soon("cannot restore %s", "; ".join(problems))

    def on_health(self, reply: Any) -> None:
        self._call_timeout = reply["call_timeout_ms"] / 1000
        # Once attached, stay with this agent: another one may belong to another cluster.
        self._is_searching = False
        for key in self._deferred.copy():
            if value := self._deferred.pop(key, None):
                self._announce_now(key, value)

    def on_outage(self, problem: str) -> None:
        # If `attach` is still waiting, it raises an error instead.
        if self.is_required and self._call_timeout is None:
            return
        for reference in self._subscriptions.valuerefs():
            if subscription := reference():
                subscription.report_outage()
        text = "%s; until then, requests fail at once, and shared keys may be out of date"
        log.warn_soon(text, problem)

    def identity(self) -> tuple[str, str]:
        reply = self._ask(fields("health"))
        return reply["peer"], reply["name"]

    def set(self, key: str, value: str, ttl: int | None) -> None:
        text = fields("set", {"value": value}, key=key, ttl_ms=ttl, restorable=True)
        self._write(text, [(key, value)], ttl)

    def announce(self, key: str, value: str) -> None:
        with self._unless_optional():
            text = fields("announce", {"value": value}, key=key)
            return self._write(text, [(key, value)], is_announced=True)
        self._deferred[key] = value

    def update(self, changes: Sequence[tuple[str, str | None]]) -> None:
        values = ",".join(f"{dumps(key)}:{value}" for key, value in changes if value)
        deleted = [key for key, value in changes if not value]
        text = fields("update", {"set": "{" + values + "}"}, delete=deleted, restorable=True)
        self._write(text, changes)

    def delete(self, key: str) -> None:
        self._write(fields("delete", key=key), [(key, None)])

    def get(self, key: str, member: str | None) -> Entry | None:
        form = _unless_missing(lambda: self._query("get", key=key, peer=member))
        return entry_of(form) if form else None

    def find(self, prefix: str) -> list[Entry]:
        return [entry_of(form) for form in self._query("find", prefix=prefix)["found"]]

    def find_key(self, key: str) -> list[Entry]:
        return [entry_of(form) for form in self._query("find", key=key)["found"]]

    def members(self, filter: str) -> Any:
        return self._query("members", {"filter": filter})["members"]

    def owners(self, key: str, count: int, filter: str, spread: bool) -> Any:
        reply = self._query("owners", {"filter": filter}, key=key, count=count, spread=spread)
        return reply["members"]

    def forget(self, member: str) -> None:
        self._query("forget", peer=member)

    def services(self) -> Any:
        return self._query("services")["services"]

    def stats(self) -> Any:
        return self._ask(fields("stats"))["stats"]

    def health(self) -> tuple[str, bool]:
        if Phase.RUNNING < self._phase < Phase.CLOSED:
            return "leaving", False
        reply = self._ask(fields("health"))
        return reply["health"], reply["ready"]

    def metrics(self) -> str:
        return str(self._ask(fields("metrics"))["metrics"])

    def watch(self, prefix: str) -> Feed:
        return self._follow(ChangeFeed, fields("watch", prefix=prefix))

    def subscribe(self, prefix: str) -> Feed:
        return self._follow(EventFeed, fields("events", prefix=prefix))

    def shared_set(self, key: str, value: str, ttl: int | None, wait: bool, timeout: int) -> Reply:
        text = fields("shared_set", {"value": value}, key=key, ttl_ms=ttl, wait=wait)
        return self._once(text, timeout)

    def shared_delete(self, key: str, wait: bool, timeout: int) -> Reply:
        return self._once(fields("shared_delete", key=key, wait=wait), timeout)

    def shared_get(self, key: str) -> Any:
        try:
            return _unless_missing(lambda: self._read_shared("shared_get", key, key=key))
        except Error as error:
            return self._copy_after(error, key).get(key)

    def shared_list(self, prefix: str) -> Any:
        try:
            return self._read_shared("shared_list", prefix, prefix=prefix)["entries"]
        except Error as error:
            return self._copy_after(error, prefix).list(prefix)

    def shared_watch(self, prefix: str) -> Feed:
        return self._follow(ChangeFeed, fields("shared_watch", prefix=prefix))

    def publish(self, topic: str, value: str, timeout: int) -> Reply:
        text = fields("publish", {"value": value}, topic=topic)
        return self._submit_work(MessageRequest(text, timeout, self.reply_time))

    def subscribe_topic(self, topic: str) -> Feed:
        feed = self._follow(MessageFeed, fields("subscribe", topic=topic))
        self._subscriptions[id(feed)] = feed
        return feed

    def offer(self, pattern: str) -> Feed:
        notice_fork()
        self._refuse_from(Phase.DRAINING)
        feed = self._follow(CallFeed, fields("serve", pattern=pattern, worker=self._worker))
        self.offers[id(feed)] = feed
        return feed

    def call(
        self, kind: str, pattern: str, data: str | None, options: str, parent: Ticket | None
    ) -> Reply:
        notice_fork()
        chosen = json.loads(options)
        own_timeout, is_idempotent = _native.directives(pattern)
        limits = chosen.pop("timeout_ms", None), own_timeout
        timeouts = [it / 1000 for it in limits if it is not None]
        timeout = min(min(timeouts, default=self._call_timeout or self.reply_time), MAX_TIMEOUT)
        if parent and not chosen.get("detached"):
            timeout = min(timeout, parent.deadline - _native.real_time())
        idempotent = chosen.get("idempotent") or is_idempotent
        if self._phase == Phase.DRAINING and not self._may_be_awaited(parent, chosen):
            self._refuse_from(Phase.DRAINING)
        # A stopping agent needs this to recognize a handler that hasn't passed on its context. But
        # it also leads calls to withdrawn offers, which would then never run dry.
        withdrawn = [feed for feed in self._offers() if feed.is_withdrawn]
        is_finishing = any(parent in feed.unanswered() for feed in withdrawn)
        if is_finishing or self._phase == Phase.DRAINING or not withdrawn:
            chosen["worker"] = self._worker
        text = fields(kind, {"data": data}, message=pattern, **chosen)
        return self._submit_work(CallRequest(text, timeout, idempotent, parent))

    def notify(self, text: str) -> None:
        """Sends a request without waiting for its reply, unless this node is stopping."""
        if self._phase == Phase.RUNNING:
            request = Request(text, self.reply_time)
            request.is_repeatable = False
            self._link().submit(request)

    def calls_under_way(self) -> list[CallRequest]:
        return [request for request in self._requests() if isinstance(request, CallRequest)]

    def has_early_calls(self) -> bool:
        return any(call.is_early for feed in self._offers() for call in feed.unanswered())

    def enter(self, phase: Phase) -> None:
        notice_fork()
        with self._starting:
            self._phase = max(self._phase, phase)
        if phase == Phase.HANDING_OVER and self._links:
            self._links[0].publishes_until = time.monotonic() + STARTING_TIME

    def is_busy(self) -> bool:
        """Whether the agent has, or is about to get, work that a leave waits for in this phase."""
        requests = self.calls_under_way() if self._phase == Phase.DRAINING else self._requests()
        recently = time.monotonic() - STARTING_TIME
        return any(it.is_work and (it.is_sent or it.sent_at > recently) for it in requests)

    def after_calls_for(self, parent: Ticket, answer: Callable[[], None]) -> None:
        """Holds an answer back until the agent has seen the calls that its handler has started.

        They travel over another connection, and would fail if the answer overtook them.
        """
        if any(request.parent == parent for request in self.calls_under_way()):
            self._link().submit(Request(fields("health"), self.reply_time)).listen(answer)
        else:
            answer()

    def wait_for(self, pattern: str, timeout: int) -> Reply:
        return self._wait(fields("wait_for", message=pattern), timeout)

    def wait_joined(self, timeout: int) -> Reply:
        return self._wait(fields("wait_joined"), timeout)

    def join(self, seeds: Sequence[str], timeout: int) -> Reply:
        return self._wait(fields("join", seeds=seeds), timeout)

    def ping(self, member: str, timeout: int) -> Reply:
        # The agent may wait for its join first, and then for the answer.
        return self._soon(fields("ping", peer=member, timeout_ms=timeout), 2 * timeout)

    def close(self) -> None:
        self.enter(Phase.CLOSED)
        for link in self._links:
            link.close()
            link.join()

    def _link(self) -> Link:
        """Starts the link when it is first used, so that a forked child gets its own."""
        notice_fork()
        with self._starting:
            if not self._links and self._phase != Phase.CLOSED:
                if time.monotonic() - self._copied_at > MAX_INHERITED_AGE:
                    self._copy = Copy()
                self._links.append(MainLink(self))
        self._refuse_from(Phase.CLOSED)
        return self._links[0]

    def _refuse_from(self, phase: Phase) -> None:
        if self._phase == Phase.CLOSED:
            raise reported("closed", "the node was closed and can no longer be used", not_run=True)
        if self._phase >= phase:
            raise reported("stopped", "the node is leaving and accepts no new work", not_run=True)

    def _submit_work(self, request: Request) -> Request:
        """The lock makes sure that a leave either refuses the request or waits for it."""
        link = self._link()
        with self._starting:
            self._refuse_from(Phase.HANDING_OVER)
            return link.submit(request)

    def _may_be_awaited(self, parent: Ticket | None, options: dict[str, Any]) -> bool:
        """Whether a handler may depend on a call, even if it hasn't passed on its context."""
        if parent and not options.get("detached"):
            return True
        return self.has_early_calls()

    def _offers(self) -> list[CallFeed]:
        return [feed for reference in self.offers.valuerefs() if (feed := reference())]

    def _requests(self) -> list[Request]:
        notice_fork()
        return self._links[0].requests() if self._links else []

    def _follow(self, kind: type[AnyFeed], request: str) -> AnyFeed:
        check_thread_is_safe()
        with self._unless_optional():
            # Only the main link knows for how long an outage has lasted.
            if self._ask(fields("health"))["health"] == "joining" and kind is MessageFeed:
                # The agent confirms only once it has joined, which would look like silence.
                self._query("services")
            return kind(self, request, is_deferred=False)
        return kind(self, request, is_deferred=True)

    @contextlib.contextmanager
    def _unless_optional(self) -> Iterator[None]:
        """Skips the rest of the block during an outage, if the application can do without."""
        try:
            yield
        except Error as error:
            if self.is_required or error.code not in OUTAGE:
                raise

    def _read_shared(self, do: str, sought: str, **plain: Any) -> Any:
        link = self._link()
        if self._copy.covers(sought):
            return take(link.submit(CopiedRead(fields(do, **plain), math.inf)))
        self._copy.seek(sought)
        with self._starting:
            # Without a thread, nothing would keep the copy current.
            if not self._copy.is_wanted and not is_before_uwsgi_fork():
                self._copy.is_wanted = True
                if connection := link.connection:
                    link.note(connection, self._copy.request())
        # The key's family comes before the reply, so wait for as long as the agent is responsive.
        text = fields(do, timeout_ms=milliseconds(self.timeout), **plain)
        return take(link.submit(Request(text, math.inf)))

    def _copy_after(self, error: Error, sought: str) -> Copy:
        if error.code not in NO_ANSWER or not self._copy.covers(sought):
            raise error
        return self._copy

    def _soon(self, text: str, wait_ms: int) -> Reply:
        return self._link().submit(Request(text, wait_ms / 1000 + self.reply_time))

    def _wait(self, text: str, timeout_ms: int) -> Reply:
        return self._link().submit(WaitRequest(text, timeout_ms, self.reply_time))

    def _once(self, text: str, timeout_ms: int) -> Reply:
        return self._submit_work(WriteRequest(text, timeout_ms, self.reply_time))

    def _ask(self, text: str) -> Any:
        return take(self._soon(text, 0))

    def _query(self, do: str, raw: dict[str, str | None] | None = None, **plain: Any) -> Any:
        """Sends a request that the agent may hold back until it has joined."""
        timeout = milliseconds(self.timeout)
        return take(self._soon(fields(do, raw, timeout_ms=timeout, **plain), timeout))

    def _write(
        self,
        text: str,
        changes: Sequence[tuple[str, str | None]],
        ttl: int | None = None,
        is_announced: bool = False,
    ) -> None:
        check_thread_is_safe()
        notice_fork()
        replaced = {}
        for key, value in changes:
            if (deferred := self._deferred.pop(key, None)) and value is not None:
                replaced[key] = deferred
        try:
            take(self._submit_work(self._write_request(text, changes, ttl, is_announced)))
        except Error as error:
            if error.not_run:
                for key, deferred in replaced.items():
                    self._deferred.setdefault(key, deferred)
            raise

    def _announce_now(self, key: str, value: str) -> None:
        """Sends a deferred announcement. Nobody is waiting for it, so it logs its error."""

        def check() -> None:
            try:
                request.take()
            except Error as error:
                log.warn_soon("cannot announce `%s`: %s", key, error)

        text = fields("announce", {"value": value}, key=key)
        request = self._write_request(text, [(key, value)], None, is_announced=True)
        request.expires = math.inf
        request.patience = math.inf
        self._links[0].submit(request).listen(check)

    def _write_request(
        self,
        text: str,
        changes: Sequence[tuple[str, str | None]],
        ttl: int | None,
        is_announced: bool,
    ) -> Request:
        def remember(reply: Any) -> None:
            if "error" in reply:
                return
            # A busy process reads the reply late, which must not extend the TTL.
            expires = math.inf if ttl is None else request.sent_at + ttl / 1000
            for key, value in changes:
                # Each key moves to the end, which keeps the keys of an update together.
                self._own.pop(key, None)
                if value is not None:
                    self._own[key] = OwnKey(value, expires, reply["stamp"], is_announced)
            self._forget_expired()

        request = Request(text, self.reply_time, remember)
        request.is_work = True
        return request

    def _forget_expired(self) -> None:
        if len(self._own) > self._prune_at:
            now = time.monotonic()
            self._own = {key: own for key, own in self._own.items() if own.expires > now}
            self._prune_at = max(2 * len(self._own), WAITING)

    def _own_entries(self) -> Iterator[str]:
        """The keys of this process. Each update is one item, so it is never split up."""
        now = time.monotonic()

        def entry(key: str, own: OwnKey) -> str:
            ttl = "" if own.expires == math.inf else f',"ttl_ms":{milliseconds(own.expires - now)}'
            kind = ',"announced":true' if own.is_announced else ""
            return f'{{"key":{dumps(key)},"value":{own.value},"stamp":{own.stamp}{ttl}{kind}}}'

        alive = [(key, own) for key, own in self._own.items() if own.expires > now]
        for _, keys in itertools.groupby(alive, lambda pair: pair[1].stamp):
            yield ",".join(entry(key, own) for key, own in keys)


def _warn_if_threads_stall() -> None:
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        log.warning(
            "uWSGI runs Grapevine's threads only during requests, so streams and shared keys can "
            "lag; set `enable-threads`"
        )


def _in_parts(do: str, entries: Iterable[str]) -> Iterator[str]:
    part: list[str] = []
    size = 0
    for entry in entries:
        if part and size + len(entry) > PART_BYTES:
            yield fields(do, {"entries": f"[{','.join(part)}]"})
            part = []
            size = 0
        part.append(entry)
        size += len(entry)
    if part:
        yield fields(do, {"entries": f"[{','.join(part)}]"})


def _unless_missing(ask: Callable[[], Any]) -> Any:
    try:
        return ask()
    except Error as error:
        if error.code != "not_found":
            raise
