"""Shared keys and topics, which belong to the cluster rather than to one member."""

from __future__ import annotations

import builtins
import time
from typing import TYPE_CHECKING, Any, Callable

from . import _native
from ._streams import Messages, SharedWatch
from ._types import SharedEntry, milliseconds, shared_entry_of
from ._waiting import Steps, run, run_async

if TYPE_CHECKING:
    from ._node import Node

# The default timeout of a write, in seconds.
TIMEOUT = 10


class SharedKeys:
    """Keys that any member can set or delete, and that outlive their writer. See `Node.shared`.

    The last write wins. This is not consensus, and the keys are lost if all members stop. An
    embedded node keeps copies for other members from its first use of shared keys on.
    """

    def __init__(self, node: Node) -> None:
        self._node = node

    def set(
        self,
        key: str,
        value: Any,
        ttl: float | None = None,
        *,
        wait: bool = False,
        timeout: float = TIMEOUT,
    ) -> None:
        """Sets a shared key, which expires after `ttl`.

        It first waits for the node to join, and fails with "not_joined" after the timeout. With
        `wait`, it then waits until another member has a copy, so that the value survives a crash.
        If that takes too long, it fails with "not_replicated", but the write stands.
        """
        run(self._set(key, value, ttl, wait, timeout))

    async def set_async(
        self,
        key: str,
        value: Any,
        ttl: float | None = None,
        *,
        wait: bool = False,
        timeout: float = TIMEOUT,
    ) -> None:
        """`set` for asyncio. If it is canceled, the write may still take effect."""
        await run_async(self._set(key, value, ttl, wait, timeout))

    def delete(self, key: str, *, wait: bool = False, timeout: float = TIMEOUT) -> None:
        """Deletes a shared key, and waits like `set`. The key doesn't have to exist."""
        run(self._delete(key, wait, timeout))

    async def delete_async(self, key: str, *, wait: bool = False, timeout: float = TIMEOUT) -> None:
        """`delete` for asyncio."""
        await run_async(self._delete(key, wait, timeout))

    def get(self, key: str) -> SharedEntry | None:
        """Reads a shared key."""
        form = self._node._member.shared_get(key)
        return shared_entry_of(form) if form else None

    def list(self, prefix: str = "") -> builtins.list[SharedEntry]:
        """The shared keys that start with `prefix`."""
        return [shared_entry_of(form) for form in self._node._member.shared_list(prefix)]

    def watch(self, prefix: str = "") -> SharedWatch:
        """Reports the entries that `list` returns now, and then every change of them."""
        return self._node._keep(SharedWatch(self._node._member.shared_watch(prefix)))

    def _set(
        self, key: str, value: Any, ttl: float | None, wait: bool, timeout: float
    ) -> Steps[None]:
        member = self._node._member
        text = self._node._dumps(value)
        expiry = None if ttl is None else milliseconds(ttl)
        return _write(member, lambda ms: member.shared_set(key, text, expiry, wait, ms), timeout)

    def _delete(self, key: str, wait: bool, timeout: float) -> Steps[None]:
        member = self._node._member
        return _write(member, lambda ms: member.shared_delete(key, wait, ms), timeout)


class Topic:
    """Messages to every running subscriber in the cluster. See `Node.topic`."""

    def __init__(self, node: Node, name: str) -> None:
        self._node = node
        self.name = name

    def publish(self, value: Any, *, timeout: float = TIMEOUT) -> None:
        """Sends a message to every subscriber, including those of this node.

        It waits for the node to join, and fails with "not_joined" after the timeout. It doesn't
        wait for subscribers. A publisher that is too fast gets "overloaded", and can try again.
        """
        run(self._publish(value, timeout))

    async def publish_async(self, value: Any, *, timeout: float = TIMEOUT) -> None:
        """`publish` for asyncio. If it is canceled, the message may still be sent."""
        await run_async(self._publish(value, timeout))

    def subscribe(self) -> Messages:
        """The messages that are published from now on, or from the moment the node has joined."""
        return self._node._keep(Messages(self._node._member.subscribe_topic(self.name)))

    def _publish(self, value: Any, timeout: float) -> Steps[None]:
        member = self._node._member
        text = self._node._dumps(value)
        return _write(member, lambda ms: member.publish(self.name, text, ms), timeout)


def _write(member: object, start: Callable[[int], Any], timeout: float) -> Steps[None]:
    """`start` takes the milliseconds that are left, and returns what to wait for, if anything."""
    left = milliseconds(timeout)
    # An agent waits for its join by itself.
    if isinstance(member, _native.Member) and member.health()[0] == "joining":
        end = time.monotonic() + timeout
        yield member.wait_joined(left)
        left = milliseconds(max(end - time.monotonic(), 0))
    if reply := start(left):
        yield reply
