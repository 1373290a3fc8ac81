"""A client for an agent, with the same methods as `_native.Member`.

All requests of a process share one link, each stream has its own, and offers share others. After an
agent restart, a link only repeats what it had asked for: the agent works out the rest.
"""

from __future__ import annotations

import contextlib
import enum
import json
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Callable, TypeVar

from . import _native
from ._copy import Copy
from ._feeds import ChangeFeed, EventFeed, Feed, MessageFeed
from ._forks import check_thread_is_safe, is_before_uwsgi_fork, not_for_children, notice_fork
from ._link import Connection, Link, Request, check_access, fields, in_parts
from ._log import log
from ._offer_links import Offers
from ._offers import CallFeed, Ticket
from ._outages import MainLink
from ._own_keys import OwnKeys
from ._requests import CallRequest, CopiedRead, MessageRequest, WaitRequest
from ._types import Entry, Error, Terms, entry_of, milliseconds, reported
from ._values import dumps
from ._waiting import Reply, take
from ._writes import RetireRequest, SharedWriteRequest

# How long a leave waits for queued calls to start, and for a request to reach an agent.
STARTING_TIME = 1.0
# The longest timeout of a call, in seconds.
MAX_TIMEOUT = 86_400
# A forked child keeps its parent's copy of the shared keys up to this age, in seconds.
MAX_INHERITED_AGE = 10
# The errors that an outage causes.
OUTAGE = ("no_agent", "not_joined")
# The errors after which a read falls back on the copy.
NO_ANSWER = (*OUTAGE, "stopped", "too_many_connections")

Opened = TypeVar("Opened")


class Phase(enum.IntEnum):
    """How far this process has come in leaving. The agent stays, so its own phase doesn't tell."""

    RUNNING = enum.auto()
    # Only handlers may make calls.
    DRAINING = enum.auto()
    # Writes and messages are refused too.
    HANDING_OVER = enum.auto()
    CLOSED = enum.auto()


class Agent:
    def __init__(
        self, control: str | os.PathLike[str] | None, timeout: float, is_required: bool
    ) -> None:
        notice_fork()
        _warn_if_threads_stall()
        if control is not None and not os.fspath(control).strip():
            raise Error("config", "control: it is empty; give the path of a socket, or pass None")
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
            with contextlib.suppress(OSError, Error):
                self._control = os.path.abspath(_native.default_control())
        return self._control

    def abandon(self) -> None:
        """Starts afresh in a new process."""
        if self._links:
            self._copied_at = self._links[0].last_active
        self._links = []
        # A signal handler may use the node, too.
        self._starting = threading.RLock()
        # This tells the agent that the connections of this process belong together.
        self.worker = int.from_bytes(os.urandom(6), "big")
        self._subscriptions: weakref.WeakValueDictionary[int, MessageFeed]
        self._subscriptions = weakref.WeakValueDictionary()
        self.offers = Offers(self)
        # For the `id` of each call under way that a handler has made, the handler's own call.
        self._nested: dict[int, Ticket] = {}
        # The announcements that were made during an outage.
        self._deferred: dict[str, str] = {}
        # Only the link's thread uses this.
        self._own = OwnKeys()

    def is_down(self) -> bool:
        return bool(self._links) and self._links[0].is_down()

    def is_leaving(self) -> bool:
        return self._phase > Phase.RUNNING

    # The link's thread calls the next six methods.

    def confirm_offers(self) -> list[Reply]:
        return [link.confirm(self.reply_time) for link in self.offers.links.copy()]

    def greet(self) -> Iterable[str]:
        yield from in_parts("restore", self._own.entries())
        if self._copy.is_wanted:
            yield self._copy.request()

    def on_event(self, event: Any, connection: Connection) -> None:
        self._copy.receive(event)

    def on_note(self, reply: Any) -> None:
        for key in reply.get("dropped", ()):
            self._own.forget(key)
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
        # The field `ready` only says that the agent has joined, which a duplicate has too.
        return reply["health"], reply["ready"] and reply["health"] != "duplicate"

    def metrics(self) -> str:
        return str(self._ask(fields("metrics"))["metrics"])

    def watch(self, prefix: str) -> Feed:
        return self._follow(ChangeFeed, fields("watch", prefix=prefix))

    def subscribe(self, prefix: str) -> Feed:
        return self._follow(EventFeed, fields("events", prefix=prefix))

    def shared_write(self, key: str, value: str | None, terms: Terms, timeout: int) -> Reply:
        return self._submit_work(SharedWriteRequest(key, value, terms, timeout / 1000))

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
        start = partial(MessageFeed, self, fields("subscribe", topic=topic))
        feed = self._open(start, self._wait_for_join)
        self._subscriptions[id(feed)] = feed
        return feed

    def offer(self, pattern: str, has_handler: bool, fallback: bool) -> CallFeed:
        _native.check_not_blank(pattern)
        notice_fork()
        self._refuse_from(Phase.DRAINING)
        return self._open(partial(CallFeed, self, pattern, fallback))

    def retire(self, pattern: str, timeout: int) -> Reply:
        _native.check_not_blank(pattern)
        return self._submit_work(RetireRequest(pattern, timeout / 1000))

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
        withdrawn = self.offers.withdrawn.copy()
        is_finishing = parent and any(parent in feed.unanswered() for feed in withdrawn)
        if is_finishing or self._phase == Phase.DRAINING or not withdrawn:
            chosen["worker"] = self.worker
        text = fields(kind, {"data": data}, message=pattern, **chosen)
        request = self._submit_work(CallRequest(text, timeout, idempotent, parent))
        if parent:
            self._nested[id(request)] = parent
            request.listen(partial(self._nested.pop, id(request), None))
        return request

    def calls_under_way(self) -> list[CallRequest]:
        return [request for request in self._requests() if isinstance(request, CallRequest)]

    def has_early_calls(self) -> bool:
        return any(call.is_early for feed in self.offers.feeds() for call in feed.unanswered())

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
        if parent in self._nested.copy().values():
            self._link().submit(Request(fields("health"), self.reply_time)).listen(answer)
        else:
            answer()

    def wait_for(self, pattern: str, timeout: int) -> Reply:
        # The line protocol would read blank text as `{}`.
        _native.directives(pattern)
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

    def _requests(self) -> list[Request]:
        notice_fork()
        return self._links[0].requests() if self._links else []

    def _follow(self, kind: type[Feed], request: str) -> Feed:
        return self._open(partial(kind, self, request))

    def _open(
        self, start: Callable[[bool], Opened], prepare: Callable[[Any], None] = lambda _: None
    ) -> Opened:
        """`start` opens a stream or an offer, and takes whether it is deferred.

        If it isn't, `prepare` first gets the agent's health.
        """
        check_thread_is_safe()
        with self._unless_optional():
            # Only the main link knows for how long an outage has lasted.
            prepare(self._ask(fields("health")))
            return start(False)
        return start(True)

    def _wait_for_join(self, health: Any) -> None:
        """The agent confirms a subscription once it has joined, which would look like silence."""
        if health["health"] == "joining":
            self._query("services")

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
            self._own.remember(changes, expires, reply, is_announced)

        request = Request(text, self.reply_time, remember)
        request.is_work = True
        return request


def _warn_if_threads_stall() -> None:
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        log.warning(
            "uWSGI runs Grapevine's threads only during requests, so streams and shared keys can "
            "lag; set `enable-threads`"
        )


def _unless_missing(ask: Callable[[], Any]) -> Any:
    try:
        return ask()
    except Error as error:
        if error.code != "not_found":
            raise
