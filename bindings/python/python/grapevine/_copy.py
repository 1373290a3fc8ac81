"""A copy of the shared keys that this process uses, which answers reads while the agent can't."""

from __future__ import annotations

import math
import time
from typing import Any, NamedTuple

from ._link import LINE, fields
from ._values import loads

# How many reads to remember while there is no agent to answer them.
MAX_SOUGHT = 256
# The agent leaves the records of routes out of a copy.
ROUTES_PREFIX = "grapevine/.routes/"


class Copied(NamedTuple):
    # As JSON, because a reader may modify the value.
    entry: str
    expires: float


class Copy:
    """Only the link's thread changes the keys."""

    def __init__(self) -> None:
        self.is_wanted = False
        self._prefixes: tuple[str, ...] = ()
        self._sought: set[str] = set()
        self._keys: dict[str, Copied] = {}
        # Where changes go. While a new agent is sending its keys, readers still see the old ones.
        self._incoming = self._keys

    def request(self) -> str:
        return fields("shared_copy", prefixes=self._prefixes, sought=list(self._sought.copy()))

    def seek(self, key: str) -> None:
        """Notes a read, so that the copy gets its key even if this read fails."""
        if isinstance(key, str) and key.isprintable() and len(self._sought) < MAX_SOUGHT:
            self._sought.add(key[:256])

    def covers(self, key: str) -> bool:
        is_copied = isinstance(key, str) and not key.startswith(ROUTES_PREFIX)
        return is_copied and key.startswith(self._prefixes)

    def receive(self, event: Any) -> None:
        if event["event"] == "copying":
            prefix = event["prefix"]
            self._incoming = {k: it for k, it in self._keys.items() if not k.startswith(prefix)}
        elif event["event"] == "copied":
            prefix = event["prefix"]
            self._keys = self._incoming
            self._prefixes = (prefix, *(it for it in self._prefixes if not it.startswith(prefix)))
        elif event["event"] == "change" and event["change"] == "removed":
            self._incoming.pop(event["key"], None)
        elif event["event"] == "change":
            expires = time.monotonic() + event.get("ttl_ms", math.inf) / 1000
            self._incoming[event["key"]] = Copied(event[LINE], expires)

    def get(self, key: str) -> Any:
        copied = self._keys.get(key)
        if not copied or (ttl := copied.expires - time.monotonic()) <= 0:
            return None
        entry = loads(copied.entry)
        return entry if ttl == math.inf else {**entry, "ttl_ms": ttl * 1000}

    def list(self, prefix: str) -> Any:
        keys = sorted(key for key in self._keys.copy() if key.startswith(prefix))
        return [entry for key in keys if (entry := self.get(key))]
