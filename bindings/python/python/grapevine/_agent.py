"""The client of an agent, with the methods of `_native.Member`. docs/PROGRAM.md has the protocol."""

from __future__ import annotations

import collections
import contextlib
import json
import math
import os
import socket
import threading
import time
import weakref
from collections.abc import Sequence
from typing import Any, Callable

from . import _native
from ._types import Entry, Error, dumps, entry_of, log, milliseconds

RETRY = 0.05
IDLE_CONNECTIONS = 8
# The most items that wait for a reader here. Further ones wait in the agent, which limits them.
WAITING = 1024
# How long a pattern stays offered after its last worker, for the next one.
LINGER_MS = 5000
# The time between two warnings while a stream waits for a restarted agent to join.
JOIN_WAIT = 10
# The time that the agent has to report that a wait for its join has timed out.
REPLY_TIME = 1

# Connections and mailboxes. A child that kept them would keep its parent's offers alive.
_not_for_children: weakref.WeakSet[Connection | Mailbox] = weakref.WeakSet()


def close_inherited() -> None:
    for inherited in list(_not_for_children):
        inherited.abandon()


def request(do: str, raw: dict[str, str | None] | None = None, **fields: Any) -> bytes:
    """Formats a request. The values of `raw` are JSON already. Fields with None are left out."""
    pairs = {name: dumps(it) for name, it in {"do": do, **fields}.items() if it is not None}
    pairs.update((name, it) for name, it in (raw or {}).items() if it is not None)
    return ("{" + ",".join(f'"{name}":{it}' for name, it in pairs.items()) + "}\n").encode()


def checked(reply: Any) -> Any:
    if error := reply.get("error"):
        raise Error(error["code"], error["message"], error.get("details"), "not_run" in error)
    return reply


def start(work: Callable[[], None]) -> None:
    threading.Thread(target=work, name="grapevine", daemon=True).start()


class Connection:
    def __init__(self, path: str) -> None:
        self.socket, self._buffer = socket.socket(socket.AF_UNIX), bytearray()
        _not_for_children.add(self)
        try:
            self.socket.settimeout(None)
            self.socket.connect(path)
        except BaseException:
            self.socket.close()
            raise

    def read(self) -> Any:
        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched, more = len(self._buffer), self.socket.recv(65536)
            if not more:
                raise ConnectionResetError("the agent has closed the connection")
            self._buffer += more
        line = self._buffer[:end]
        del self._buffer[: end + 1]
        return json.loads(line)

    def close(self) -> None:
        """Also wakes a thread that reads."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()

    def abandon(self) -> None:
        self.socket.close()


class Mailbox:
    """Items from a thread, behind a descriptor that is readable while some wait."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._items: collections.deque[Any] = collections.deque()
        self._changed = threading.Condition()
        self._ended: str | None = None
        _not_for_children.add(self)

    def put(self, item: Any) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._ended or len(self._items) < WAITING)
            if not self._ended:
                self._items.append(item)
                if len(self._items) == 1:
                    self._writer.send(b"1")

    def fileno(self) -> int:
        with self._changed:
            self._check()
            return self._reader.fileno()

    def take(self) -> Any:
        with self._changed:
            self._check()
            if not self._items:
                return None
            item = self._items.popleft()
            if not self._items:
                self._reader.recv(1)
            self._changed.notify_all()
        if isinstance(item, Exception):
            raise item
        return item

    def _check(self) -> None:
        if self._ended:
            why = "belongs to the parent process" if self._ended == "forked" else "was closed"
            raise Error(self._ended, f"it {why}, and cannot be used here any more")

    def close(self) -> None:
        with self._changed:
            self._ended = self._ended or "closed"
            self._writer.close()
            self._reader.close()
            self._changed.notify_all()

    def abandon(self) -> None:
        self._changed, self._ended = threading.Condition(), "forked"
        Mailbox.close(self)


class Feed(Mailbox):
    """What follows a request on a connection of its own. A restarted agent gets it again."""

    def __init__(self, agent: Agent, line: bytes) -> None:
        self._agent, self._line = agent, line
        self._connection = agent.exchange(line)[0]
        super().__init__()
        start(self._follow)

    def _follow(self) -> None:
        while not self._ended:
            with contextlib.suppress(OSError), contextlib.closing(self._connection):
                while not self._ended:
                    self._received(self._connection.read())
            while not self._ended:
                time.sleep(RETRY)
                try:
                    self._reconnect()
                    break
                except Error as error:
                    if not self._ended:
                        log.warning("%s", error)
                        time.sleep(1)
        self._connection.close()

    def _reconnect(self) -> None:
        self._connection = self._agent.exchange(self._line)[0]

    def _received(self, line: Any) -> None:
        self.put(line)

    def close(self) -> None:
        super().close()
        self._connection.close()


class EventFeed(Feed):
    def _received(self, line: Any) -> None:
        if not line["event"].startswith(("service_", "stopped")):
            self.put(line)

    def _reconnect(self) -> None:
        # "missed" tells the reader to replace what it knows with the state that follows.
        self._agent.check_joined()
        super()._reconnect()
        self.put({"event": "missed"})


class ChangeFeed(Feed):
    """After a restart of the agent, it reports only what differs from the last view."""

    def __init__(self, agent: Agent, prefix: str) -> None:
        self._prefix = prefix
        self._view: dict[tuple[str, str], Any] = {}
        self._repeated: set[tuple[str, str]] = set()
        super().__init__(agent, request("watch", prefix=prefix))

    def _received(self, line: Any) -> None:
        place = line["peer"], line["key"]
        before, is_repeated = self._view.pop(place, None), place in self._repeated
        self._repeated.discard(place)
        if line["change"] != "removed":
            self._view[place] = line
            line["change"] = "updated" if before else "added"
            if not (is_repeated and before and before["value"] == line["value"]):
                self.put(line)
        elif before:
            self.put(line)

    def _reconnect(self) -> None:
        # Until the agent has joined, it would report all entries of others as gone.
        self._agent.check_joined()
        self._agent.restore()
        super()._reconnect()
        try:
            self._repeated = {(entry.peer, entry.key) for entry in self._agent.find(self._prefix)}
        except Error:
            self._connection.close()
            raise
        for place in self._view.keys() - self._repeated:
            self.put({**self._view.pop(place), "change": "removed"})


class CallFeed(Feed):
    def __init__(self, agent: Agent, pattern: str) -> None:
        self._sending = threading.Lock()
        self._waiting: int | None = None
        self._is_withdrawn = False
        # Only the caller limits the time of a call.
        super().__init__(agent, request("serve", pattern=pattern, timeout_ms=86_400_000))

    def _received(self, line: Any) -> None:
        if "call" in line:
            self.put(line)
        elif "waiting" in line:
            with self._changed:
                self._waiting = line["waiting"]
                self._changed.notify_all()
        elif "error" in line and line["error"]["code"] != "unknown_call":
            log.warning("the agent has refused an answer: %s", line["error"]["message"])

    def _reconnect(self) -> None:
        if not self._is_withdrawn:
            super()._reconnect()

    def _send(self, line: bytes) -> bool:
        self._check()
        with contextlib.suppress(OSError), self._sending:
            self._connection.socket.sendall(line)
            return True
        return False

    def answer(self, call: int, result: str) -> None:
        self._send(request("reply", {"result": result}, call=call))

    def refuse(self, call: int, code: str, text: str, details: str, not_run: bool) -> None:
        error = {"code": code, "message": text, "details": json.loads(details), "not_run": not_run}
        self._send(request("reply", call=call, error=error))

    def withdraw(self) -> int:
        self._is_withdrawn, self._waiting = True, None
        if not self._send(request("withdraw", linger_ms=LINGER_MS)):
            return 0
        with self._changed:
            self._changed.wait_for(lambda: self._waiting is not None, 1)
            return 1 if self._waiting is None else self._waiting


class Agent:
    def __init__(self, control: str | os.PathLike[str] | None, timeout: float) -> None:
        control = control or os.environ.get("GRAPEVINE_CONTROL")
        self._control, self._timeout = control and os.path.abspath(control), timeout
        self._is_closed = False
        self.forget_parent()
        self.health()

    def forget_parent(self) -> None:
        self._idle: collections.deque[Connection] = collections.deque()
        # The keys that this process has set: JSON, and when they expire.
        self._own: dict[str, tuple[str, float]] = {}
        self._prune_at = WAITING
        self._writing = threading.RLock()
        self._keeper: Feed | None = None

    def exchange(
        self, line: bytes, wait: float | None = 0, repeatable: bool = True
    ) -> tuple[Connection, Any]:
        """Sends a request that takes up to `wait`. Tries again while the agent restarts."""
        end = time.monotonic() + self._timeout
        while not self._is_closed:
            path, connection, is_sent = self._control or str(_native.default_control()), None, False
            try:
                try:
                    connection = self._idle.pop()
                except IndexError:
                    connection = Connection(path)
                connection.socket.settimeout(None if wait is None else wait + max(self._timeout, 1))
                connection.socket.sendall(line)
                is_sent = True
                # A call can arrive before the reply to `serve`.
                early = b""
                while "event" in (reply := connection.read()):
                    early += dumps(reply).encode() + b"\n"
                connection._buffer[:0] = early
                connection.socket.settimeout(None)
                done, connection = (connection, checked(reply)), None
                return done
            except Error as error:
                if error.code != "stopped" or not (repeatable or error.not_run):
                    raise
                problem = str(error)
            except OSError as error:
                problem = error.strerror or str(error)
                if is_sent and not repeatable:
                    raise Error("connection_lost", f"{problem}; the action may have run") from None
            finally:
                if connection:
                    connection.close()
            if time.monotonic() >= end:
                text = f"no agent answers at {path}: {problem}; start one with `grapevine agent`"
                raise Error("no_agent", text, not_run=not is_sent)
            time.sleep(RETRY)
        raise Error("closed", "the node was closed, and cannot be used any more")

    def ask(self, line: bytes, wait: float | None = 0, repeatable: bool = True) -> Any:
        connection, reply = self.exchange(line, wait, repeatable)
        if len(self._idle) < IDLE_CONNECTIONS and not self._is_closed:
            self._idle.append(connection)
        else:
            connection.close()
        return reply

    def _soon(self, line: bytes, wait: float | None, repeatable: bool = True) -> Mailbox:
        def work() -> None:
            try:
                mailbox.put(self.ask(line, wait, repeatable))
            except Exception as error:
                mailbox.put(error)

        mailbox = Mailbox()
        start(work)
        return mailbox

    def _query(self, do: str, raw: dict[str, str | None] | None = None, **fields: Any) -> Any:
        """Sends a request that the agent may hold back until it has joined."""
        line = request(do, raw, timeout_ms=milliseconds(self._timeout), **fields)
        return self.ask(line, REPLY_TIME)

    def check_joined(self) -> None:
        """Waits for the agent to join, and fails with "not_joined" if that takes too long."""
        self.ask(request("wait_joined", timeout_ms=milliseconds(JOIN_WAIT)), JOIN_WAIT)

    def _unless_missing(self, ask: Callable[[], Any]) -> Any:
        try:
            return ask()
        except Error as error:
            if error.code not in ("not_found", "unknown_peer"):
                raise

    def _remember(self, key: str, value: str | None, ttl: int | None = None) -> None:
        now = time.monotonic()
        if value is None:
            self._own.pop(key, None)
            return
        self._own[key] = value, math.inf if ttl is None else now + ttl / 1000
        if len(self._own) > self._prune_at:
            self._own = {key: own for key, own in self._own.items() if own[1] > now}
            self._prune_at = max(2 * len(self._own), WAITING)
        self._keeper = self._keeper or Keeper(self, request("health"))

    def restore(self) -> None:
        """Gives a restarted agent the keys of this process, unless it has them."""
        with self._writing:
            for key, (value, end) in list(self._own.items()):
                left = end - time.monotonic()
                if left > 0 and self.get(key, None) is None:
                    self.set(key, value, None if end == math.inf else milliseconds(left))

    def identity(self) -> tuple[str, str]:
        own = self.members("{}")[0]
        return own["peer"], own["name"]

    def set(self, key: str, value: str, ttl: int | None) -> None:
        with self._writing:
            self.ask(request("set", {"value": value}, key=key, ttl_ms=ttl))
            self._remember(key, value, ttl)

    def update(self, changes: Sequence[tuple[str, str | None]]) -> None:
        values = ",".join(f"{dumps(key)}:{value}" for key, value in changes if value)
        deleted = [key for key, value in changes if not value]
        with self._writing:
            self.ask(request("update", {"set": "{" + values + "}"}, delete=deleted))
            for key, value in changes:
                self._remember(key, value)

    def delete(self, key: str) -> bool:
        with self._writing:
            self._remember(key, None)
            return bool(self._unless_missing(lambda: self.ask(request("delete", key=key))))

    def get(self, key: str, member: str | None) -> Entry | None:
        form = self._unless_missing(lambda: self._query("get", key=key, peer=member))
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

    def stats(self) -> Any:
        return self.ask(request("stats"))["stats"]

    def health(self) -> tuple[str, bool]:
        reply = self.ask(request("health"))
        return reply["health"], reply["ready"]

    def metrics(self) -> str:
        return str(self.ask(request("metrics"))["metrics"])

    def watch(self, prefix: str) -> Feed:
        return ChangeFeed(self, prefix)

    def subscribe(self, prefix: str) -> Feed:
        return EventFeed(self, request("subscribe", prefix=prefix))

    def offer(self, pattern: str) -> Feed:
        return CallFeed(self, pattern)

    def act(self, pattern: str, data: str | None, options: str) -> Mailbox:
        return self._call("act", pattern, data, options)

    def tell_all(self, pattern: str, data: str | None, options: str) -> Mailbox:
        return self._call("tell_all", pattern, data, options)

    def _call(self, name: str, pattern: str, data: str | None, options: str) -> Mailbox:
        fields = json.loads(options)
        line = request(name, {"data": data}, message=pattern, **fields)
        wait = min(fields["timeout_ms"] / 1000, 86_400) if "timeout_ms" in fields else None
        return self._soon(line, wait, fields.get("idempotent", False))

    def wait_for(self, pattern: str, timeout: int) -> Mailbox:
        return self._soon(request("wait_for", message=pattern, timeout_ms=timeout), timeout / 1000)

    def wait_joined(self, timeout: int) -> Mailbox:
        return self._soon(request("wait_joined", timeout_ms=timeout), timeout / 1000)

    def join(self, seeds: Sequence[str], timeout: int) -> Mailbox:
        return self._soon(request("join", seeds=seeds, timeout_ms=timeout), timeout / 1000)

    def ping(self, member: str, timeout: int) -> Mailbox:
        # The agent may wait for its join first, and then for the answer.
        return self._soon(request("ping", peer=member, timeout_ms=timeout), 2 * timeout / 1000)

    def close(self) -> None:
        self._is_closed = True
        if self._keeper:
            self._keeper.close()
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()


class Keeper(Feed):
    """An idle connection, whose end tells that the agent restarts."""

    def _reconnect(self) -> None:
        self._agent.restore()
        super()._reconnect()
