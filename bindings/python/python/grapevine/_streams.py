"""Everything that a program waits for.

All waiting is done by `select.poll`. It releases the GIL, ends on a signal, has no limit on
descriptors, and is replaced by gevent.
"""

from __future__ import annotations

import contextlib
import contextvars
import math
import select
import threading
import time
import weakref
from collections.abc import AsyncIterator, Generator, Iterator
from typing import Any, Callable, Generic, TypeVar

from ._types import Entry, Error, Event, dumps, entry_of, event_of, log

Item = TypeVar("Item")
Self = TypeVar("Self", bound="Waitable")

# The longest time until a waiting thread notices that another one has closed its source.
STEP = 1.0
ENDED = ("stopped", "closed")

# The call that a handler of `serve` answers.
current_call: contextvars.ContextVar[Call | None] = contextvars.ContextVar("call", default=None)


def take(source: Any, timeout: float | None = None) -> Any:
    """Returns the next item of a source, or None after the timeout."""
    end = math.inf if timeout is None else time.monotonic() + timeout
    while (item := source.take()) is None and (left := end - time.monotonic()) > 0:
        poll = select.poll()
        poll.register(source.fileno(), select.POLLIN)
        poll.poll(math.ceil(min(left, STEP) * 1000))
    return item


def reply(source: Any) -> Any:
    """Returns the only item of a source."""
    with contextlib.closing(source):
        return take(source)


async def take_async(source: Any) -> Any:
    import asyncio

    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    while (item := source.take()) is None:
        descriptor, timer = source.fileno(), loop.call_later(STEP, ready.set)
        loop.add_reader(descriptor, ready.set)
        try:
            await ready.wait()
        finally:
            loop.remove_reader(descriptor)
            timer.cancel()
            ready.clear()
    return item


class Waitable:
    """It ends with `close`, with a `with` block, or when nothing refers to it any more."""

    def __init__(self, source: Any) -> None:
        self._source = source
        weakref.finalize(self, source.close).atexit = False

    def fileno(self) -> int:
        """A descriptor for `select` and event loops. It is readable while something waits.

        In an edge-triggered loop, read a stream until `next` returns None after each wake-up.
        """
        return int(self._source.fileno())

    def close(self) -> None:
        self._source.close()

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Pending(Waitable):
    """A call that is under way. `await` gives its result. Closing it does not end the call."""

    _outcome: Any = None

    def done(self) -> bool:
        """Whether `result` returns at once."""
        return self._wait(0)

    def result(self, timeout: float | None = None) -> Any:
        """Returns what `act` would. Raises `TimeoutError` while the call is under way."""
        if not self._wait(timeout):
            raise TimeoutError("the call is still under way")
        if isinstance(self._outcome, Error):
            raise self._outcome
        return self._outcome.get("result")

    def _wait(self, timeout: float | None) -> bool:
        if self._outcome is None:
            try:
                self._outcome = take(self._source, timeout)
            except Error as error:
                self._outcome = error
        return self._outcome is not None

    def __await__(self) -> Generator[Any, None, Any]:
        if self._outcome is None:
            try:
                self._outcome = yield from take_async(self._source).__await__()
            except Error as error:
                self._outcome = error
        return self.result()


class Stream(Waitable, Generic[Item]):
    """Read it with `for`, `async for` or `next`. It ends when its node stops."""

    def _convert(self, form: Any) -> Item:
        raise NotImplementedError

    def next(self, timeout: float | None = 0) -> Item | None:
        """The next item, or None after the timeout and at the end."""
        with suppress_end():
            form = take(self._source, timeout)
            return None if form is None else self._convert(form)
        return None

    def __iter__(self) -> Iterator[Item]:
        while (item := self.next(None)) is not None:
            yield item

    async def __aiter__(self) -> AsyncIterator[Item]:
        with suppress_end():
            while True:
                yield self._convert(await take_async(self._source))


@contextlib.contextmanager
def suppress_end() -> Iterator[None]:
    try:
        yield
    except Error as error:
        if error.code not in ENDED:
            raise


class Events(Stream[Event]):
    """The events of a node. After "missed", forget what you know: the current state follows."""

    def _convert(self, form: Any) -> Event:
        return event_of(form)


class Watch(Stream["tuple[str, Entry]"]):
    """Pairs of "added", "updated" or "removed", and an entry. A slow reader only skips values."""

    def _convert(self, form: Any) -> tuple[str, Entry]:
        return form["change"], entry_of(form)


class Call:
    """A call of an action. `timeout` is the time for which its caller still waited on arrival."""

    def __init__(self, calls: Calls, form: Any) -> None:
        self._calls = calls
        self.id: int = form["call"]
        self.message: dict[str, Any] = form["message"]
        self.timeout: float = form["timeout_ms"] / 1000
        self.custom: dict[str, Any] = form.get("custom", {})
        self.transaction: str = form["transaction"]

    def answer(self, result: dict[str, Any] | list[Any] | None) -> None:
        """Sends the result. It is dropped if the caller has given up."""
        text = dumps(result)
        if text[0] not in "{[n":
            raise TypeError(f"a result is a dict, a list or None, not {type(result).__name__}")
        with suppress_end():
            self._calls._source.answer(self.id, text)

    def refuse(self, code: str, text: str, details: Any = None, not_run: bool = False) -> None:
        """Answers with an error. With `not_run`, the call fails over to another provider."""
        with suppress_end():
            self._calls._source.refuse(self.id, code, text, dumps(details), not_run)


class Calls(Stream[Call]):
    """The calls of an action that this program offers."""

    _is_served = False

    def _convert(self, form: Any) -> Call:
        return Call(self, form)

    def close(self, timeout: float = 5) -> None:
        """Withdraws the offer. A handler of `serve` has `timeout` to answer what has arrived."""
        end = time.monotonic() + (timeout if self._is_served and not current_call.get() else 0)
        with contextlib.suppress(Error):
            while self._source.withdraw() and time.monotonic() < end:
                time.sleep(0.02)
        super().close()

    def _serve(self, handler: Callable[[Call], Any], threads: int) -> None:
        self._is_served = True
        for _ in range(threads):
            threading.Thread(target=self._answer, args=[handler], name="grapevine", daemon=True).start()

    def _answer(self, handler: Callable[[Call], Any]) -> None:
        # Under gevent this goes on in a forked child, where the source fails.
        with contextlib.suppress(Error):
            for call in self:
                current_call.set(call)
                try:
                    try:
                        call.answer(handler(call))
                    except Error as error:
                        # The error of a call that the handler has made does not mean it has not run.
                        call.refuse(error.code, error.text, error.details)
                except Exception as error:
                    log.exception("the handler of a call has failed")
                    call.refuse("act_execute", f"{type(error).__name__}: {ascii(str(error))[1:-1]}")
