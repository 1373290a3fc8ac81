"""Cluster membership, failure detection and shared state.

    from grapevine import Node

    with Node(seed="10.0.0.8:9000", bind="0.0.0.0:9000", key_file="cluster.keys") as node:
        node["service/web"] = "10.0.0.7:80"
        for change, entry in node.watch("service/"):  # the current entries, then each change
            print(change, entry.name, entry.key, entry.value)

`Node()` runs a member in this process. `attach()` uses the host's agent instead. Values are
anything that JSON can express. Times are in seconds. Each method that waits for the cluster has an
asyncio variant, such as `await node.act_async(...)`.
"""

from ._node import Node, attach
from ._options import CallOptions, SendOptions, Settings
from ._serving import Call, Calls
from ._sharing import SharedKeys, Topic
from ._streams import Events, Messages, Pending, SharedWatch, Watch
from ._types import (
    Answer,
    Entry,
    Error,
    Event,
    Member,
    Message,
    Missed,
    PathStats,
    Service,
    SharedEntry,
)

__all__ = [
    "Answer",
    "Call",
    "CallOptions",
    "Calls",
    "Entry",
    "Error",
    "Event",
    "Events",
    "Member",
    "Message",
    "Messages",
    "Missed",
    "Node",
    "PathStats",
    "Pending",
    "SendOptions",
    "Service",
    "Settings",
    "SharedEntry",
    "SharedKeys",
    "SharedWatch",
    "Topic",
    "Watch",
    "attach",
]
