"""The keys that this process has set, which it restores when its agent has restarted."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from ._feeds import WAITING
from ._types import milliseconds
from ._values import dumps


class OwnKey(NamedTuple):
    value: str
    expires: float
    # Identifies the write, so it is the same for all keys of one `update`.
    stamp: int
    is_announced: bool


class OwnKeys:
    def __init__(self) -> None:
        self._own: dict[str, OwnKey] = {}
        self._prune_at = WAITING

    def remember(
        self,
        changes: Sequence[tuple[str, str | None]],
        expires: float,
        reply: Any,
        is_announced: bool,
    ) -> None:
        for key, value in changes:
            # Each key moves to the end, which keeps the keys of an update together.
            self.forget(key)
            if value is not None:
                self._own[key] = OwnKey(value, expires, reply["stamp"], is_announced)
        self._forget_expired()

    def forget(self, key: str) -> None:
        self._own.pop(key, None)

    def _forget_expired(self) -> None:
        if len(self._own) > self._prune_at:
            now = time.monotonic()
            self._own = {key: own for key, own in self._own.items() if own.expires > now}
            self._prune_at = max(2 * len(self._own), WAITING)

    def entries(self) -> Iterator[str]:
        """The keys of this process. Each update is one item, so it is never split up."""
        now = time.monotonic()

        def entry(key: str, own: OwnKey) -> str:
            ttl = "" if own.expires == math.inf else f',"ttl_ms":{milliseconds(own.expires - now)}'
            kind = ',"announced":true' if own.is_announced else ""
            return f'{{"key":{dumps(key)},"value":{own.value},"stamp":{own.stamp}{ttl}{kind}}}'

        alive = [(key, own) for key, own in self._own.items() if own.expires > now]
        for _, keys in itertools.groupby(alive, lambda pair: pair[1].stamp):
            yield ",".join(entry(key, own) for key, own in keys)
