"""Cluster membership, failure detection and shared state.

    from grapevine import Node

    with Node(seed="10.0.0.8:9000", bind="0.0.0.0:9000") as node:
        node["service/web"] = "10.0.0.7:80"
        for change, entry in node.watch("service/"):  # the current entries, then each change
            print(change, entry.name, entry.key, entry.value)

`Node()` runs a member in this process. `attach()` uses the agent of this host instead.
Values are anything that JSON can express. Times are seconds.
"""

from ._node import Node, attach
from ._streams import Call, Calls, Events, Pending, Watch
from ._types import Entry, Error, Event, Member

__all__ = [
    "Call",
    "Calls",
    "Entry",
    "Error",
    "Event",
    "Events",
    "Member",
    "Node",
    "Pending",
    "Watch",
    "attach",
]
