"""The node, embedded or attached, and what the process does for all nodes: log, exit and fork."""

from __future__ import annotations

import atexit
import contextlib
import logging
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Callable, TypeVar

from . import _agent, _native
from ._streams import Call, Calls, Events, Pending, Waitable, Watch
from ._streams import current_call, reply, suppress_end, take
from ._types import Entry, Error, Member, dumps, log, member_of, milliseconds

Opened = TypeVar("Opened", bound=Waitable)

LEVELS = {"ERROR": logging.ERROR, "WARN": logging.WARNING, "INFO": logging.INFO}

# A node runs until it is closed, like a thread, even if nothing refers to it.
_open: set[Node] = set()
_log: _native.Source | None = None


class Node:
    """A member of the cluster. All threads may use it.

    Settings are those of docs/SETTINGS.md, with `_` for `.`. A time is a number of seconds, or a
    text like "500ms". A setting that can be repeated takes a list, and `set` a dict.

    The node leaves the cluster at the end of a `with` block, and when the program ends normally.
    In a forked child it fails with the code "forked", and so does a new one: use `attach` there.
    """

    def __init__(self, **settings: Any) -> None:
        _forward_log()
        self._start(_native.Member(list(_texts(settings))))

    def _start(self, member: _native.Member | _agent.Agent) -> None:
        self._member = member
        self._opened: weakref.WeakSet[Waitable] = weakref.WeakSet()
        _open.add(self)
        _leave_at_exit_of_worker()

    def _keep(self, opened: Opened) -> Opened:
        self._opened.add(opened)
        return opened

    # Members

    @property
    def addr(self) -> str:
        """The address that this member advertises. It can change until the member has joined."""
        return self._member.identity()[0]

    @property
    def name(self) -> str:
        """The setting `name`, or else the address."""
        return self._member.identity()[1]

    def wait_joined(self, timeout: float | None = None) -> bool:
        """Waits until this node has the members and the keys of its seeds' cluster.

        After the timeout, it logs what happened at each seed and returns False. The node keeps
        trying.
        """
        return _has_joined(self._member.wait_joined, timeout)

    def join(self, seeds: Sequence[str], timeout: float | None = None) -> bool:
        """Joins the cluster of these seeds, and returns like `wait_joined`.

        A seed is "HOST" or "HOST:PORT", and is contacted only until the call returns, although a
        late answer still takes effect. If this node already has peers, the two clusters merge.
        """
        if not seeds:
            raise ValueError("`seeds` is empty; to wait for the configured seeds, use wait_joined")
        return _has_joined(lambda step: self._member.join(_list(seeds), step), timeout)

    def members(
        self,
        *,
        states: Sequence[str] = (),
        zone: str | None = None,
        with_keys: Sequence[str] = (),
        with_values: Mapping[str, Any] | None = None,
        without_self: bool = False,
    ) -> list[Member]:
        """The members that meet all of the given conditions, this node first.

        states: any of "joining", "alive", "failed" and "left". The default is all of them.
        zone: the member's zone.
        with_keys: keys that the member has, with any value.
        with_values: keys and their exact values. 80 matches 80.0, but not "80".
        without_self: leaves out this node.
        """
        selected = _filter(
            states=_list(states),
            zone=zone,
            with_keys=_list(with_keys),
            with_values=dict(with_values or {}),
            without_self=without_self,
        )
        return [member_of(form) for form in self._member.members(selected)]

    def owners(
        self,
        key: str,
        count: int = 1,
        *,
        spread: bool = False,
        zone: str | None = None,
        with_keys: Sequence[str] = (),
        with_values: Mapping[str, Any] | None = None,
        without_self: bool = False,
    ) -> list[Member]:
        """The first live members for a key, by rendezvous hashing. All members agree on them.

        With `spread`, each zone gets one of them before any gets a second. Use it for replicas.
        The other options select the candidates, as in `members`.
        """
        selected = _filter(
            zone=zone,
            with_keys=_list(with_keys),
            with_values=dict(with_values or {}),
            without_self=without_self,
        )
        return [member_of(form) for form in self._member.owners(key, count, selected, spread)]

    def ping(self, member: str, timeout: float = 2) -> float:
        """The round trip to the member with this name or address, in seconds.

        Sends a single datagram, and fails with the code "no_answer" after the timeout.
        """
        answer = reply(self._member.ping(member, milliseconds(timeout)))
        return float(answer["round_trip_ms"]) / 1000

    def subscribe(self, prefix: str = "") -> Events:
        """The current state as events, then all further ones. `prefix` limits those about keys."""
        return self._keep(Events(self._member.subscribe(prefix)))

    # Keys

    def set(self, key: str, value: Any, ttl: float | None = None) -> None:
        """Sets a key of this member, which expires after `ttl`."""
        self._member.set(key, dumps(value), None if ttl is None else milliseconds(ttl))

    def update(self, values: Mapping[str, Any], delete: Sequence[str] = ()) -> None:
        """Sets and deletes keys, 800 bytes in all: no member sees only some of the changes."""
        changes = {**dict.fromkeys(_list(delete)), **{key: dumps(values[key]) for key in values}}
        self._member.update(list(changes.items()))

    def get(self, key: str, member: str | None = None) -> Entry | None:
        """Reads a key of this node, or of the `member` with this name or address."""
        return self._member.get(key, member)

    def __setitem__(self, key: str, value: Any) -> None:
        self._member.set(key, dumps(value), None)

    def __getitem__(self, key: str) -> Any:
        entry = self._member.get(key, None)
        if entry is None:
            raise KeyError(key)
        return entry.value

    def __contains__(self, key: str) -> bool:
        return self._member.get(key, None) is not None

    def __delitem__(self, key: str) -> None:
        if not self._member.delete(key):
            raise KeyError(key)

    def find(self, prefix: str = "") -> list[Entry]:
        """The entries of all live members whose keys start with `prefix`."""
        return self._member.find(prefix)

    def find_key(self, key: str) -> list[Entry]:
        """Like `find`, but for exactly this key, so it returns at most one entry per member."""
        return self._member.find_key(key)

    def watch(self, prefix: str = "") -> Watch:
        """Reports the entries that `find` returns now, and then every change of them."""
        return self._keep(Watch(self._member.watch(prefix)))

    # Actions

    def act(
        self,
        pattern: str | Mapping[str, Any],
        message: Mapping[str, Any] | None = None,
        timeout: float | None = None,
        **options: Any,
    ) -> Any:
        """Calls an action of any member: `node.act("role:api,cmd:add", {"left": 2, "right": 3})`.

        If both have a key, that of the pattern is used. `act_soon` describes the options.
        """
        with self.act_soon(pattern, message, timeout, **options) as pending:
            return pending.result()

    def act_soon(
        self,
        pattern: str | Mapping[str, Any],
        message: Mapping[str, Any] | None = None,
        timeout: float | None = None,
        *,
        idempotent: bool = False,
        shard: str | int | None = None,
        to: str | None = None,
        custom: Mapping[str, Any] | None = None,
        context: Call | None = None,
        prior: bool = False,
    ) -> Pending:
        """Starts a call, for event loops. Each call takes a thread until it has ended.

        timeout: defaults to the message's "timeout$" in milliseconds, or to `service_timeout`.
        idempotent: the action may run twice, so the call fails over even after it was sent.
        shard: calls with the same one go to the same member.
        to: the name or address of the only member that may get the call.
        custom: data for `Call.custom` of this call, and of those that it leads to.
        context: the call that this one helps to answer. In a handler of `serve`, its own.
        prior: passes that call on to the next best action.
        """
        key = None if shard is None else str(shard)
        options = _call_options(
            timeout, context, idempotent=idempotent, shard=key, to=to, custom=custom, prior=prior
        )
        data = None if message is None else dumps(message)
        return Pending(self._member.act(_pattern(pattern), data, options))

    def tell_all(
        self,
        pattern: str | Mapping[str, Any],
        message: Mapping[str, Any] | None = None,
        timeout: float | None = None,
        *,
        custom: Mapping[str, Any] | None = None,
        context: Call | None = None,
        prior: bool = False,
    ) -> int:
        """Sends a message to every member that offers an action for it, and returns their number.

        It doesn't wait for results. `act_soon` describes the options.
        """
        options = _call_options(timeout, context, custom=custom, prior=prior)
        data = None if message is None else dumps(message)
        return int(reply(self._member.tell_all(_pattern(pattern), data, options))["sent"])

    def wait_for(self, pattern: str | Mapping[str, Any], timeout: float | None = None) -> bool:
        """Waits until a live member offers an action. Returns False after the timeout."""
        text = _pattern(pattern)
        return any(reply(self._member.wait_for(text, step))["found"] for step in _steps(timeout, 5))

    def offer(self, pattern: str) -> Calls:
        """Offers an action. Read its calls, and answer each of them.

        Other members can call it if the node has the setting `listen`. If a pattern is offered
        several times, by one process or by all that are attached, the least busy one gets a call.
        """
        return self._keep(Calls(self._member.offer(pattern)))

    def serve(self, pattern: str, handler: Callable[[Call], Any], threads: int = 4) -> Calls:
        """Offers an action, and answers its calls with the results of `handler`, on `threads`.

        The caller gets an `Error` that the handler raises, and "act_execute" for other exceptions.
        """
        if threads < 1:
            raise ValueError(f"`threads` must be 1 or more, and is {threads}")
        calls = self.offer(pattern)
        calls._serve(handler, threads)
        return calls

    # What is wrong

    def health(self) -> str:
        """One of "joining", "joined", "alone", "isolated" and "leaving"."""
        return self._member.health()[0]

    def is_ready(self) -> bool:
        """True from the moment the node has the state of the cluster until it leaves."""
        return self._member.health()[1]

    def stats(self) -> dict[str, Any]:
        """The counters that docs/PROGRAM.md describes."""
        return dict(self._member.stats())

    def metrics(self) -> str:
        """The metrics in the text format of Prometheus."""
        return self._member.metrics()

    # The end

    def leave(self, timeout: float = 5) -> None:
        """Answers the calls under way, and leaves the cluster: others do not report a failure.

        Fails with "leave_unconfirmed" if too few members have confirmed; the node has stopped
        anyway.
        An attached node only withdraws its own offers, and is closed. The agent stays a member.
        """
        if isinstance(self._member, _native.Member):
            reply(self._member.leave(milliseconds(timeout)))
        else:
            self._close(timeout)

    def close(self) -> None:
        """Stops the node, and closes its streams. Without `leave`, others report it as failed."""
        self._close(0)

    def _close(self, timeout: float) -> None:
        end, opened = time.monotonic() + timeout, list(self._opened)
        offers = [calls for calls in opened if isinstance(calls, Calls)]
        for calls in offers:
            with contextlib.suppress(Error):
                calls._source.withdraw()
        for calls in offers:
            calls.close(end - time.monotonic())
        self._member.close()
        for stream in opened:
            stream.close()
        _open.discard(self)

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.leave()
        except Error as error:
            if error.code not in ("stopped", "closed", "forked", "leave_unconfirmed"):
                raise
        finally:
            self.close()


def attach(control: str | os.PathLike[str] | None = None, timeout: float = 10) -> Node:
    """Returns a node that stands for the agent of this host, so that processes share one member.

    `control` is the agent's socket. The default is $GRAPEVINE_CONTROL, or else the socket that the
    program would use. Each method waits up to `timeout` for an agent that starts or restarts, and
    then fails with "no_agent".

    While the agent is joining, `find`, `find_key`, `owners`, `members` with a filter and `get` of
    another member wait up to `timeout` as well, and then fail with "not_joined". A call that needs
    other members waits up to 10 seconds of its own timeout.

    After a restart of the agent, offers go on at once, and streams as soon as it has joined. Keys
    that this process has set are set again if the agent lacks them. A forked child can use the
    node, but not its parent's streams.
    """
    node = Node.__new__(Node)
    node._start(_agent.Agent(control, timeout))
    return node


def _texts(settings: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for name, value in settings.items():
        if isinstance(value, Mapping):
            if name == "set" and any("=" in key for key in value):
                raise ValueError("a key in `set` can't contain `=`; set it after the start")
            if name == "set":
                value = [f"{key}:={dumps(it)}" for key, it in value.items()]
            else:
                value = [f"{key}={it}" for key, it in value.items()]
        for item in value if isinstance(value, (list, tuple)) else [value]:
            if isinstance(item, (int, float)) and _native.is_duration(name):
                yield name, f"{milliseconds(item)}ms"
            elif item is not None:
                yield name, str(item)


def _list(texts: Sequence[str]) -> list[str]:
    return [texts] if isinstance(texts, str) else list(texts)


def _filter(zone: str | None, **conditions: Any) -> str:
    """A member filter as JSON, without the conditions that select everything."""
    given = {name: value for name, value in conditions.items() if value}
    if zone is not None:
        given["zone"] = zone
    return dumps(given)


def _has_joined(start: Callable[[int], Any], timeout: float | None) -> bool:
    """Waits for a join. `start` begins one step of the wait, and takes its milliseconds."""
    for step in _steps(timeout, 3600):
        try:
            return reply(start(step)) is not None
        except Error as error:
            if error.code != "not_joined":
                raise
            log.warning("%s", error)
    return False


def _call_options(timeout: float | None, context: Call | None, **options: Any) -> str:
    """The options of a call as JSON."""
    context = context or current_call.get()
    options["timeout_ms"] = None if timeout is None else milliseconds(timeout)
    options["for_call"] = context and context.id
    return dumps({name: value for name, value in options.items() if value is not None})


def _pattern(pattern: str | Mapping[str, Any]) -> str:
    return pattern if isinstance(pattern, str) else dumps(pattern)


def _steps(timeout: float | None, longest: float) -> Iterator[int]:
    """Divides a wait into milliseconds, so that the thread of an interrupted one ends."""
    left = math.inf if timeout is None else timeout
    while left > longest:
        yield milliseconds(longest)
        left -= longest
    yield milliseconds(left)


def _forward_log() -> None:
    """Passes the library's log on to `logging`. The threads of a node never wait for the GIL."""
    global _log
    if _log is None:
        _log = _native.take_log(log.isEnabledFor(logging.DEBUG))
        threading.Thread(target=_write_log, args=[None], name="grapevine", daemon=True).start()


def _write_log(timeout: float | None) -> None:
    with suppress_end():
        while _log and (line := take(_log, timeout)):
            log.log(LEVELS.get(line[0], logging.DEBUG), "%s", line[1])


@atexit.register
def _leave_all() -> None:
    for node in list(_open):
        node.__exit__()
    _write_log(0)


def _leave_at_exit_of_worker() -> None:
    """A process of `multiprocessing` may end without the handlers of `atexit`."""
    process = sys.modules.get("multiprocessing")
    if process and process.parent_process() and len(_open) == 1:
        from multiprocessing.util import Finalize

        Finalize(None, _leave_all, exitpriority=0)


def _in_child() -> None:
    global _log
    _log = None
    _agent.close_inherited()
    for node in list(_open):
        node._opened.clear()
        if isinstance(node._member, _agent.Agent):
            node._member.forget_parent()
        else:
            _open.discard(node)


os.register_at_fork(after_in_child=_in_child)
