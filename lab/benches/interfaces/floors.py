"""What each operation would cost in the same language without Grapevine."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import Any

from members import Builds, Client, Commands, Interface
from shapes import WARM_UP_SHAPE, to_json
from timing import WARM_UP_COUNT, Timer


@dataclass(frozen=True)
class Hops:
    """How many times the data crosses a socket, and how many empty lines do."""

    data: int = 0
    empty: int = 0


@dataclass(frozen=True)
class Side:
    """What one application does in an operation."""

    encodes: int = 0
    decodes: int = 0
    # These only apply to an interface with an agent, and to the CLI.
    agent_hops: Hops = Hops()
    commands: int = 1


@dataclass(frozen=True)
class Steps:
    own: Side
    peer: Side = Side()
    network_hops: Hops = Hops()


READ = Steps(Side(decodes=1, agent_hops=Hops(data=1, empty=1)))
WRITE = Side(encodes=1, agent_hops=Hops(data=1, empty=1))
ROUND_TRIP = Side(encodes=1, decodes=1, agent_hops=Hops(data=2))
STEPS = {
    "get": READ,
    "set": Steps(WRITE),
    "find": READ,
    "watch": READ,
    "burst": Steps(Side(encodes=1, decodes=1, agent_hops=Hops(data=2, empty=1))),
    "shared": Steps(
        own=Side(encodes=1, decodes=1, agent_hops=Hops(data=2, empty=2), commands=2),
        network_hops=Hops(data=1, empty=1),
    ),
    "message": Steps(WRITE, Side(decodes=1, agent_hops=Hops(data=1)), Hops(data=1)),
    "call": Steps(ROUND_TRIP, ROUND_TRIP, Hops(data=2)),
}


class Floors:
    """Measures each step once for each language and value, in processes of its own."""

    def __init__(self, builds: Builds, timer: Timer, folder: str) -> None:
        self.builds = builds
        self.timer = timer
        self.clients: dict[str, Client | Commands] = {"cli": Commands(builds)}
        self.costs: dict[tuple[str, str, str], float] = {}
        self.warmed_up: set[tuple[str, str]] = set()
        self.running = contextlib.ExitStack()
        self.mirror = self.start("rust")
        self.mirror_path = f"{folder}/mirror"
        self.mirror.do("mirror", 1, self.mirror_path)
        self.mirror_addr = self.mirror.results()[0]

    def of(self, feature: str, interface: Interface, value: Any) -> float:
        steps = STEPS[feature]
        own = self.of_side(steps.own, interface, value)
        peer = self.of_side(steps.peer, interface.peer, value)
        return own + peer + self.of_hops(steps.network_hops, "rust", value)

    def close(self) -> None:
        self.running.close()

    def of_side(self, side: Side, interface: Interface, value: Any) -> float:
        language = interface.floor_client
        total = self.of_step(side.encodes, language, "encode", value)
        total += self.of_step(side.decodes, language, "decode", value)
        if interface.has_agent:
            total += self.of_hops(side.agent_hops, language, value)
        if interface.client == "cli":
            total += self.of_step(side.commands, "cli", "spawn", None)
        if interface.is_seneca:
            total += self.of_step(1, "seneca", "call", value)
        return total

    def of_hops(self, hops: Hops, language: str, value: Any) -> float:
        echoes = self.of_step(hops.data, language, "echo", value)
        echoes += self.of_step(hops.empty, language, "echo", None)
        return echoes / 2

    def of_step(self, times: int, language: str, action: str, value: Any) -> float:
        if times == 0:
            return 0
        step = (language, action, to_json(value))
        if step not in self.costs:
            self.costs[step] = self.measure(language, action, value)
        return times * self.costs[step]

    def measure(self, language: str, action: str, value: Any) -> float:
        client = self.client(language)
        if client.has_jit and (language, action) not in self.warmed_up:
            self.warmed_up.add((language, action))
            client.load(WARM_UP_SHAPE.values(0))
            client.do(action, WARM_UP_COUNT)
        client.load([value, value])

        def work(count: int) -> None:
            client.do(action, count)

        return self.timer.cost(work, [client, self.mirror])

    def client(self, language: str) -> Client | Commands:
        if language not in self.clients:
            client = self.start(language)
            if language == "seneca":
                client.do("add")
            elif language == "rust":
                client.do("connect", 1, self.mirror_addr)
            else:
                client.do("connect", 1, self.mirror_path)
            self.clients[language] = client
        return self.clients[language]

    def start(self, language: str) -> Client:
        return self.running.enter_context(contextlib.closing(Client(language, self.builds)))
