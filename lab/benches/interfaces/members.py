"""Starts the processes that make up a member, sends them requests, and reads their CPU time.

A client reads one request per line. Its fields are separated by tabs: ACTION, COUNT, ARGUMENT...
The client performs the action COUNT times, and prints `ok`, or exits if anything fails. It
alternates between the two values that were loaded, and ends with the first. After that, `result`
prints the values that the last repetition returned, as a JSON list. At the end of its input, the
client leaves the cluster.

    load JSON JSON        stores the two values
    start NAME VALUE...   joins with these settings, or attaches to `control`; returns the address
    set KEY, get KEY      writes or reads one of the member's keys
    find PREFIX           returns the values under the prefix
    watch PREFIX          opens a watch, returns its initial values, and closes it
    follow PREFIX         opens a watch that stays open, and skips its initial values
    burst PREFIX N        writes N numbered keys, and returns their values from that watch
    share KEY             writes a shared key, waits for a copy, and reads the key
    subscribe, publish, receive
    serve, discover, call offers an action that echoes its message, waits for one, or calls it

These actions are for the floors, and don't use Grapevine:

    encode, decode        converts the first value to or from JSON
    mirror PATH           (Rust) echoes lines on this socket and on TCP; returns the TCP address
    connect ADDRESS       connects to the mirror: over TCP from Rust, and otherwise to its path
    echo                  sends the first value's JSON to the mirror, and reads it back
    add                   (Seneca) adds the action to this process, so that `call` stays local
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shapes import to_json

CLIENTS = Path(__file__).resolve().parent / "clients"
ANY_PORT = "127.0.0.1:0"
TIMEOUT = 60


@dataclass(frozen=True)
class Interface:
    name: str
    title: str
    # The client that it uses, and the one that measures its floors.
    client: str
    floor_client: str
    has_agent: bool = False
    # The CLI is measured as one end of a conversation, with Rust at the other.
    peer_name: str | None = None

    @property
    def peer(self) -> Interface:
        return INTERFACES[self.peer_name or self.name]

    @property
    def is_seneca(self) -> bool:
        return self.client == "seneca"

    @property
    def is_rival(self) -> bool:
        return self.is_seneca and not self.has_agent


INTERFACES = {
    interface.name: interface
    for interface in [
        Interface("rust", "Rust", "rust", "rust"),
        Interface("c", "C", "c", "rust"),
        Interface("python", "Python", "python", "python"),
        Interface("attached", "Python, attached", "python", "python", has_agent=True),
        Interface("node", "Node.js", "node", "node", has_agent=True),
        Interface("cli", "CLI", "cli", "rust", has_agent=True, peer_name="rust"),
        Interface("seneca", "Seneca", "seneca", "node", has_agent=True),
        Interface("seneca-tcp", "Seneca's TCP", "seneca", "node"),
    ]
}


@dataclass(frozen=True)
class Builds:
    cli: str
    rust: str
    c: str
    python: str

    def command(self, client: str) -> list[str]:
        return {
            "rust": [self.rust],
            "c": [self.c],
            "python": [self.python, str(CLIENTS / "client.py")],
            "node": ["node", str(CLIENTS / "client.js")],
            "seneca": ["node", str(CLIENTS / "seneca.js")],
        }[client]


def cpu_of(process: subprocess.Popen[Any]) -> float:
    """The CPU seconds of all threads of a process. Linux derives the clock's ID from the PID."""
    return time.clock_gettime(~process.pid << 3 | 2)


class Client:
    def __init__(self, name: str, builds: Builds) -> None:
        self.name = name
        self.has_jit = name in ("node", "seneca")
        self.process = subprocess.Popen(
            builds.command(name), stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8"
        )
        self.load([None, None])  # Waits until the runtime has started.

    def send(self, action: str, count: int, *arguments: str) -> None:
        print(action, count, *arguments, sep="\t", file=self.process.stdin, flush=True)

    def wait(self) -> str:
        line = self.process.stdout.readline()
        if not line:
            raise RuntimeError(f"the {self.name} client has exited; its error is above")
        return line

    def do(self, action: str, count: int = 1, *arguments: str) -> None:
        self.send(action, count, *arguments)
        self.wait()

    def load(self, values: Sequence[Any]) -> None:
        self.do("load", 1, *map(to_json, values))

    def results(self) -> list[Any]:
        self.send("result", 1)
        return json.loads(self.wait())

    def cpu(self) -> float:
        return cpu_of(self.process)

    def leave(self) -> None:
        self.process.stdin.close()
        self.process.wait(TIMEOUT)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


class Commands:
    """Takes the place of a `Client` for the CLI, and runs a command for each repetition."""

    name = "cli"
    has_jit = False

    def __init__(self, builds: Builds) -> None:
        self.program = builds.cli
        self.control = ""
        self.texts = ["", ""]
        self.keys: set[str] = set()
        self.output: list[bytes] = []
        self.cpu_seconds = 0.0

    def do(self, action: str, count: int = 1, *arguments: str) -> None:
        for left in reversed(range(count)):
            self.perform(action, self.texts[left % 2], *arguments)

    def perform(self, action: str, text: str, key: str = "", control: str = "") -> None:
        if action == "start":
            self.control = control
        elif action in ("get", "find"):
            self.ask(action, key)
        elif action == "watch":
            self.ask("watch", key, line_count=sum(known.startswith(key) for known in self.keys))
        elif action == "set":
            self.keys.add(key)
            self.ask("set", key, text)
        elif action == "share":
            self.ask("shared", "set", key, text)
            self.ask("shared", "get", key)
        elif action == "publish":
            self.ask("publish", "news", text)
        elif action == "call":
            self.ask("act", "cmd:echo", text)
        elif action == "discover":
            self.ask("wait-joined")
        elif action == "spawn":
            self.run(["true"])
        else:
            raise ValueError(f"unknown action: {action}")

    def ask(self, *words: str, line_count: int | None = None) -> None:
        self.run([self.program, *words, "--json", "--control", self.control], line_count)

    def run(self, command: list[str], line_count: int | None = None) -> None:
        """Keeps the output. A command that never ends is stopped after `line_count` lines."""
        with subprocess.Popen(command, stdout=subprocess.PIPE) as child:
            self.output = list(itertools.islice(child.stdout, line_count))
            is_stopped = len(self.output) == line_count
            if is_stopped:
                os.kill(child.pid, signal.SIGKILL)
            _, status, usage = os.wait4(child.pid, 0)
            child.returncode = os.waitstatus_to_exitcode(status)
        if child.returncode != 0 and not is_stopped:
            raise RuntimeError(f"`{' '.join(command[:2])}` failed: {self.output}")
        self.cpu_seconds += usage.ru_utime + usage.ru_stime

    def load(self, values: Sequence[Any]) -> None:
        self.texts = [to_json(value) for value in values]

    def results(self) -> list[Any]:
        replies = [json.loads(line) for line in self.output]
        entries = [entry for reply in replies for entry in reply.get("found", [reply])]
        return [entry["result"] if "result" in entry else entry["value"] for entry in entries]

    def cpu(self) -> float:
        return self.cpu_seconds

    def close(self) -> None:
        """No process outlives its request."""


class Member:
    """A client, and after `start`, its agent if the interface needs one."""

    def __init__(self, interface: Interface, builds: Builds, folder: str) -> None:
        self.interface = interface
        self.builds = builds
        self.control = f"{folder}/control"
        self.agent: subprocess.Popen[Any] | None = None
        is_cli = interface.client == "cli"
        self.client = Commands(builds) if is_cli else Client(interface.client, builds)

    def start(self, settings: dict[str, str]) -> None:
        """Returns once the member has joined."""
        settings = {"bind": ANY_PORT, "listen": ANY_PORT, **settings}
        if self.interface.has_agent:
            self.start_agent(settings)
            settings = {"control": self.control}
        self.client.do("start", 1, *(word for setting in settings.items() for word in setting))
        self.addr = self.ask_agent("health")["peer"] if self.agent else self.client.results()[0]

    def start_agent(self, settings: dict[str, str]) -> None:
        command = [self.builds.cli, "agent", "--log=error", f"--control={self.control}"]
        for name, text in settings.items():
            command.append(f"--{name.replace('.', '-').replace('_', '-')}={text}")
        self.agent = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        self.ask_agent("wait-joined", f"--timeout={TIMEOUT}s")

    def ask_agent(self, *words: str) -> dict[str, Any]:
        command = [self.builds.cli, *words, "--json", "--control", self.control]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    def cpu(self) -> float:
        return self.client.cpu() + (cpu_of(self.agent) if self.agent else 0)

    def leave(self) -> None:
        """Leaves gracefully, so that the other members don't wait for this one."""
        if self.agent:
            self.ask_agent("leave")
        else:
            self.client.leave()

    def close(self) -> None:
        self.client.close()
        if self.agent:
            self.agent.kill()
            self.agent.wait()


@contextlib.contextmanager
def member(interface: Interface, builds: Builds) -> Iterator[Member]:
    with tempfile.TemporaryDirectory() as folder:
        with contextlib.closing(Member(interface, builds, folder)) as created:
            yield created
