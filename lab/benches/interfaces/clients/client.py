"""The Python client, embedded or attached. ../members.py describes the protocol."""

from __future__ import annotations

import base64
import json
import socket
import sys
from collections.abc import Sequence
from typing import Any

import grapevine

TIMEOUT = 60
PATTERN = "cmd:echo"
TOPIC = "news"


class Client:
    """Each method is an action, which takes the value whose turn it is, and the arguments."""

    node: grapevine.Node | None = None
    values: Sequence[Any] = (None, None)

    def load(self, _: Any, *texts: str) -> None:
        self.values = [json.loads(text, object_hook=bytes_from_json) for text in texts]
        self.text = texts[0]
        self.line = f"{self.text}\n".encode()
        self.tree = json.loads(self.text)

    def start(self, _: Any, *words: str) -> list[Any]:
        settings = {name.replace(".", "_"): text for name, text in zip(words[::2], words[1::2])}
        if "control" in settings:
            self.node = grapevine.attach(settings["control"])
        else:
            self.node = grapevine.Node(**settings)
        self.node.wait_joined(TIMEOUT)
        self.topic = self.node.topic(TOPIC)
        return [self.node.addr]

    def set(self, value: Any, key: str) -> None:
        self.node.set(key, value)

    def get(self, _: Any, key: str) -> list[Any]:
        return [self.node.get(key)]

    def find(self, _: Any, prefix: str) -> list[Any]:
        return [entry.value for entry in self.node.find(prefix)]

    def watch(self, _: Any, prefix: str) -> list[Any]:
        with self.node.watch(prefix) as changes:
            return [entry.value for entry in changes.initial()]

    def follow(self, _: Any, prefix: str) -> None:
        self.changes = self.node.watch(prefix)
        self.changes.initial()

    def burst(self, value: Any, prefix: str, count: str) -> list[Any]:
        for number in range(int(count)):
            self.node.set(f"{prefix}{number:04}", value)
        return [self.changes.next(TIMEOUT)[1].value for _ in range(int(count))]

    def share(self, value: Any, key: str) -> list[Any]:
        self.node.shared.set(key, value, wait=True, timeout=TIMEOUT)
        return [self.node.shared.get(key)]

    def subscribe(self, _: Any) -> None:
        self.messages = self.topic.subscribe()

    def publish(self, value: Any) -> None:
        self.topic.publish(value, timeout=TIMEOUT)

    def receive(self, _: Any) -> list[Any]:
        return [self.messages.next(TIMEOUT).value]

    def serve(self, _: Any) -> None:
        self.node.serve(PATTERN, lambda call: call.message)

    def discover(self, _: Any) -> None:
        if not self.node.wait_for(PATTERN, TIMEOUT):
            sys.exit("nobody offers the action")

    def call(self, value: Any) -> list[Any]:
        return [self.node.act(PATTERN, value)]

    def encode(self, _: Any) -> None:
        json.dumps(self.tree)

    def decode(self, _: Any) -> None:
        json.loads(self.text)

    def connect(self, _: Any, path: str) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(path)

    def echo(self, _: Any) -> None:
        self.socket.sendall(self.line)
        self.socket.recv(len(self.line), socket.MSG_WAITALL)


def bytes_from_json(fields: dict[str, Any]) -> Any:
    return base64.b64decode(fields["$bytes"]) if "$bytes" in fields else fields


def bytes_to_json(data: bytes) -> dict[str, str]:
    return {"$bytes": base64.b64encode(data).decode()}


def main() -> None:
    client = Client()
    results = None
    for line in sys.stdin.buffer:
        action, count, *arguments = line.decode().rstrip("\n").split("\t")
        if action == "result":
            print(json.dumps(results, default=bytes_to_json), flush=True)
            continue
        perform = getattr(client, action)
        for left in reversed(range(int(count))):
            results = perform(client.values[left % 2], *arguments)
        print("ok", flush=True)
    if client.node is not None:
        client.node.close()


if __name__ == "__main__":
    main()
