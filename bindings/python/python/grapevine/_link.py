"""A connection to the agent that carries many requests at once, and that survives a restart.

One thread owns each connection: it connects, writes, reads and enforces deadlines. Other threads
only append to a queue and wake it. They hold no lock and never block on the socket, so neither a
stopped agent nor a KeyboardInterrupt can get in the way of another request.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import math
import re
import select
import socket
import threading
import time
import weakref
from collections.abc import Iterable
from typing import Any, Callable

from ._types import Error, error_of, log, reported
from ._values import dumps, loads
from ._waiting import STEP, Reply, start_thread

# The delay between connection attempts.
RETRY = 0.05
# The maximum number of requests waiting for the agent. The agent's own limits are lower.
MAX_REQUESTS = 8192
# The start of a reply or a call, for lines that Python can't parse.
LINE_START = re.compile(rb'\{(?:"event":"call",)?"(id|call)":(\d+)')

# Everything with an `abandon` method that a forked child must let go of. A child that kept the
# connections would keep its parent's offers alive.
not_for_children: weakref.WeakSet[Any] = weakref.WeakSet()


def fields(do: str, raw: dict[str, str | None] | None = None, **plain: Any) -> str:
    """Formats the fields of a request, except for None. The values of `raw` are JSON already."""
    pairs = {name: dumps(it) for name, it in {"do": do, **plain}.items() if it is not None}
    pairs.update((name, it) for name, it in (raw or {}).items() if it is not None)
    return ",".join(f'"{name}":{it}' for name, it in pairs.items())


def ended(code: str, not_run: bool = True) -> Error:
    why = "belongs to the parent process" if code == "forked" else "was closed"
    return reported(code, f"this object {why} and can no longer be used here", not_run=not_run)


class Request(Reply):
    """A request that is sent again if the agent restarts before it has replied."""

    is_repeatable = True
    # What it means if the agent goes away with a request that is not repeatable.
    if_lost = "the action may have run"

    def __init__(
        self, text: str, wait: float, on_reply: Callable[[Any], None] | None = None
    ) -> None:
        super().__init__()
        self.text = text
        self.expires = time.monotonic() + wait
        # Runs on the link's thread, so it sees replies in the order the agent sent them.
        self.on_reply = on_reply
        self.queued = time.monotonic()
        self.sent_at = self.queued
        # Whether an agent may have the request now, and whether an earlier agent may have run it.
        self.is_sent = False
        self.was_lost = False

    @property
    def not_run(self) -> bool:
        return not (self.is_sent or self.was_lost)

    def format(self) -> str | None:
        """Returns the fields right before they are sent, or None if it is too late for that."""
        return self.text

    def is_for_next_agent(self, error: Error) -> bool:
        """Whether this error only says that the agent is shutting down."""
        return error.code == "stopped"

    def timeout_error(self) -> Error | None:
        """The error for a request that has expired, unless that is "no_agent"."""
        return None


class Connection:
    """The part of a link's state that is lost when the agent exits."""

    def __init__(self, path: str) -> None:
        self.is_open = True
        self.input = bytearray()
        self.output = memoryview(b"")
        # Lines whose replies nobody waits for. They mean nothing to another agent.
        self.notes: collections.deque[str] = collections.deque()
        self.socket = socket.socket(socket.AF_UNIX)
        try:
            self.socket.setblocking(False)
            self.socket.connect(path)
        except BaseException:
            self.socket.close()
            raise

    def close(self) -> None:
        self.is_open = False
        self.socket.close()


class Link:
    """`greet` returns the requests that begin each connection after the first one.

    `on_event` gets each event, with the connection that it came from. `on_note` gets the
    successful replies to the greeting and other notes. They all run on the link's thread. A request
    waits for up to `patience` seconds while there is no agent.
    """

    def __init__(
        self,
        locate: Callable[[], str],
        patience: float,
        greet: Callable[[], Iterable[str]],
        on_event: Callable[[Any, Connection], None] = lambda *_: None,
        on_note: Callable[[Any], None] = lambda _: None,
    ) -> None:
        self.connection: Connection | None = None
        self._locate = locate
        self._patience = patience
        self._greet = greet
        self._on_event = on_event
        self._on_note = on_note
        self._ended: str | None = None
        self._has_connected = False
        self._problem = "it is not responding"
        self._ids = itertools.count(1)
        self._submitted: collections.deque[Request] = collections.deque()
        self._requests: dict[int, Request] = {}
        self._unsent: collections.deque[int] = collections.deque()
        self._next_expiry = math.inf
        self._woken, self._waker = socket.socketpair()
        self._woken.setblocking(False)
        self._waker.setblocking(False)
        not_for_children.add(self)
        self._thread = start_thread(self._run)

    def submit(self, request: Request) -> Request:
        if len(self._requests) + len(self._submitted) >= MAX_REQUESTS:
            text = f"{MAX_REQUESTS} requests are already waiting for the agent; try again later"
            request.finish(reported("overloaded", text, not_run=True))
            return request
        self._submitted.append(request)
        self._wake()
        if self._ended:
            request.finish(ended(self._ended, not_run=False))
        return request

    def note(self, connection: Connection, text: str) -> None:
        """Sends a request over this connection only, and ignores the reply."""
        if connection.is_open:
            connection.notes.append(text)
            self._wake()

    def requests(self) -> list[Request]:
        """The requests that have no reply yet."""
        return [*self._submitted.copy(), *self._requests.copy().values()]

    def close(self) -> None:
        self._ended = self._ended or "closed"
        self._wake()

    def join(self) -> None:
        """Waits until a closed link has sent what the socket takes. The thread never blocks."""
        if self._ended == "closed" and threading.current_thread() is not self._thread:
            self._thread.join(STEP)

    def abandon(self) -> None:
        self._ended = "forked"
        for request in self.requests():
            request.abandon(ended("forked", not_run=False))
        self._close_sockets()

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._waker.send(b"1")

    def _run(self) -> None:
        next_attempt = 0.0
        try:
            while not self._ended:
                if not self.connection and time.monotonic() >= next_attempt:
                    self._connect()
                    next_attempt = time.monotonic() + RETRY
                try:
                    self._exchange()
                except OSError as error:
                    self._disconnect(error)
                self._expire()
            if self.connection and self._ended == "closed":
                self._accept()
                with contextlib.suppress(OSError):
                    self._write(self.connection)
        finally:
            self._ended = self._ended or "closed"
            self._close_sockets()
            for request in self.requests():
                request.finish(ended(self._ended, request.not_run))

    def _close_sockets(self) -> None:
        if self.connection:
            self.connection.close()
        self._waker.close()
        self._woken.close()

    def _connect(self) -> None:
        try:
            connection = Connection(self._locate())
        except OSError as error:
            self._problem = error.strerror or str(error)
            return
        self.connection = connection
        self._problem = "it is not responding"
        if self._has_connected:
            connection.notes.extend(self._greet())
        self._has_connected = True

    def _accept(self) -> None:
        while self._submitted:
            request = self._submitted[0]
            number = next(self._ids)
            self._requests[number] = request
            self._unsent.append(number)
            self._submitted.popleft()
            self._next_expiry = min(self._next_expiry, request.expires)

    def _exchange(self) -> None:
        """Writes what it can, waits for something to happen, and reads."""
        self._accept()
        connection = self.connection
        poll = select.poll()
        poll.register(self._woken, select.POLLIN)
        if connection:
            self._write(connection)
            writable = select.POLLOUT if connection.output else 0
            poll.register(connection.socket, select.POLLIN | writable)
        wait = min(self._next_expiry - time.monotonic(), STEP if connection else RETRY)
        ready = dict(poll.poll(math.ceil(max(wait, 0) * 1000)))
        # Under gevent, this goes on in a forked child.
        if self._ended:
            return
        with contextlib.suppress(BlockingIOError):
            if self._woken.fileno() in ready:
                self._woken.recv(4096)
            if connection and connection.socket.fileno() in ready:
                self._read(connection)

    def _write(self, connection: Connection) -> None:
        # If the agent has gone, the replies that it sent before are still there to be read.
        with contextlib.suppress(BlockingIOError, BrokenPipeError):
            while True:
                if connection.output:
                    sent = connection.socket.send(connection.output)
                    connection.output = connection.output[sent:]
                elif connection.notes:
                    connection.output = memoryview(f"{{{connection.notes.popleft()}}}\n".encode())
                elif self._unsent:
                    self._begin_request(connection)
                else:
                    return

    def _begin_request(self, connection: Connection) -> None:
        """A request stays unsent, and certain not to run, until the socket takes some of it."""
        number = self._unsent[0]
        request = self._requests.get(number)
        if request and (text := request.format()):
            line = memoryview(f'{{"id":{number},{text}}}\n'.encode())
            request.sent_at = time.monotonic()
            connection.output = line[connection.socket.send(line) :]
            request.is_sent = True
        elif request:
            self._give_up(number)
        self._unsent.popleft()

    def _read(self, connection: Connection) -> None:
        more = connection.socket.recv(1 << 18)
        if not more:
            raise ConnectionResetError("the agent has closed the connection")
        connection.input += more
        if b"\n" in more:
            *lines, connection.input = connection.input.split(b"\n")
            for line in lines:
                self._receive(line, connection)

    def _receive(self, line: bytearray, connection: Connection) -> None:
        try:
            form = loads(line.decode())
        except (ValueError, RecursionError) as error:
            self._reject(line, connection, f"Python cannot read this JSON: {error}")
            return
        problem = form.get("error")
        if "event" in form:
            self._on_event(form, connection)
        elif form.get("id") in self._requests:
            self._reply(form)
        elif problem and form.get("id") is None:
            if problem["code"] not in ("unknown_call", "stopped"):
                log.warning("the agent has refused a request: %s", problem["message"])
        elif form.get("id") is None:
            self._on_note(form)

    def _reject(self, line: bytearray, connection: Connection, text: str) -> None:
        start = LINE_START.match(line)
        if not start:
            log.warning("a line from the agent was skipped: %s", text)
        elif start[1] == b"call":
            error = {"code": "invalid_message", "message": text, "not_run": True}
            connection.notes.append(fields("reply", call=int(start[2]), error=error))
        elif request := self._requests.pop(int(start[2]), None):
            request.finish(Error("result_not_objarr", text))

    def _reply(self, form: Any) -> None:
        request = self._requests[form["id"]]
        error = error_of(form["error"]) if "error" in form else None
        if error and request.is_for_next_agent(error):
            request.was_lost = request.was_lost or not error.not_run
            request.is_sent = False
            return
        if request.on_reply:
            request.on_reply(form)
        if error and request.was_lost:
            error = Error(error.code, error.text, error.details)
        request.finish(error or form)
        del self._requests[form["id"]]

    def _disconnect(self, error: OSError) -> None:
        if self.connection:
            self.connection.close()
        self.connection = None
        self._problem = error.strerror or str(error)
        for number, request in list(self._requests.items()):
            if request.is_sent and not request.is_repeatable:
                del self._requests[number]
                text = f"lost the connection to the agent: {self._problem}; {request.if_lost}"
                request.finish(Error("connection_lost", text))
            request.was_lost = request.was_lost or request.is_sent
            request.is_sent = False
            request.queued = time.monotonic()
        self._unsent = collections.deque(self._requests)

    def _expire(self) -> None:
        now = time.monotonic()
        if self.connection and now < self._next_expiry:
            return
        for number, request in list(self._requests.items()):
            has_no_agent = not self.connection and now >= request.queued + self._patience
            if has_no_agent or now >= request.expires:
                self._give_up(number)
        self._unsent = collections.deque(it for it in self._unsent if it in self._requests)
        self._next_expiry = min((it.expires for it in self._requests.values()), default=math.inf)

    def _give_up(self, number: int) -> None:
        request = self._requests.pop(number)
        error = request.timeout_error() if self.connection else None
        advice = "start one with `grapevine agent`"
        text = f"cannot reach an agent at {self._locate()}: {self._problem}; {advice}"
        request.finish(error or reported("no_agent", text, not_run=request.not_run))
