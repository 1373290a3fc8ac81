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

import sys as _sys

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
    "Removal",
    "SendOptions",
    "Service",
    "Settings",
    "SharedEntry",
    "SharedKeys",
    "SharedWatch",
    "SharedWrite",
    "Topic",
    "Watch",
    "attach",
]

# Importing `typing` for this would take longer than most commands of the CLI.
TYPE_CHECKING = False


def _is_cli() -> bool:
    """Whether this process is `grapevine ...` or `python -m grapevine ...`."""
    words: list[str] = getattr(_sys, "argv", None) or [""]
    program = words[0]
    # Until Python has found the module, only the original arguments name it.
    if program == "-m" and len(original := getattr(_sys, "orig_argv", ())) > len(words):
        program = original[-len(words)]
    return program.rpartition("/")[2] == "grapevine"


# An application gets everything at once, because the order of exit and fork hooks matters.
if TYPE_CHECKING or "_is_needed" in globals() or not _is_cli():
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
        Removal,
        Service,
        SharedEntry,
        SharedWrite,
    )
else:

    def __getattr__(name: str) -> object:
        """The CLI needs none of the names, but an application may be called `grapevine` too."""
        if name not in __all__:
            raise AttributeError(f"module 'grapevine' has no attribute '{name}'")
        import importlib

        globals()["_is_needed"] = True
        return getattr(importlib.reload(_sys.modules[__name__]), name)
