#!/usr/bin/env python3
"""A single-threaded daemon: the Python version of ../c/daemon.c.

    export GRAPEVINE_KEY_FILE=cluster.keys                 # from `grapevine keygen --output`
    ./daemon.py 10.0.0.7:80 10.0.0.7:9000 10.0.0.8:9000    # service, bind and seed
"""
import os
import select
import signal
import sys
import time

from grapevine import Node


def main(service="10.0.0.7:80", bind="127.0.0.1:0", *seeds):
    key_file = os.environ.get("GRAPEVINE_KEY_FILE")
    keys = {} if key_file is None else {"key_file": key_file}
    with Node(bind=bind, listen=bind, seed=list(seeds), **keys) as node:
        node.wait_joined(60)  # Until then, a watch lacks the other members' entries.
        # An exception could interrupt a call that we have taken, so only make a note of the signal.
        signals = []
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda number, _: signals.append(number))
        changes = node.watch("service/")
        calls = node.offer("role:time")
        node["service/web"] = service
        print(node.addr, "is up", flush=True)
        while not signals:
            select.select([changes, calls], [], [], 1)
            if node.health() == "stopped":
                sys.exit("the node has stopped")
            for change, entry in iter(changes.next, None):
                if change == "removed":
                    print(entry.peer, "no longer has", entry.key, flush=True)
                else:
                    print(entry.peer, "has", entry.key, "at", entry.value, flush=True)
            while call := calls.next():
                call.answer({"seconds": int(time.time())})
        # Answer pending calls before exiting, so that none are lost.
        while calls.withdraw():
            if call := calls.next(0.1):
                call.answer({"seconds": int(time.time())})


main(*sys.argv[1:])
