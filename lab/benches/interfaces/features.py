"""Measures each feature, and checks its results outside the timed part."""

from __future__ import annotations

import contextlib
import itertools
import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from members import Builds, Interface, Member, member
from shapes import SHAPES, WARM_UP_SHAPE, Shape
from timing import WARM_UP_COUNT, Timer, Work, cpu_during

# These run on a member without peers, so that no gossip is counted.
LOCAL_FEATURES = ["get", "set", "find", "watch", "burst"]
NETWORK_FEATURES = ["shared", "message", "call"]
# The default limits on a member's rate would leave the processes idle most of the time.
UNTHROTTLED = {
    "send_budget": str(1 << 30),
    "limits.keys": str(1 << 20),
    "limits.map_bytes": str(1 << 30),
}
# Messages that are published together share datagrams, so their number must not vary.
BURST = 10
# A listing spends its time on each of its many keys, so it warms up in fewer repetitions.
WARM_UP_LISTINGS = 300
# These changes fit in an agent's queue of events, so its watches handle them one by one.
WATCHED_BURST = 300
JOIN_BYTES = 10_000_000


@dataclass(frozen=True)
class Operation:
    work: Work
    # The member whose results are checked, and what they must be.
    reader: Member
    expected: list[Any]
    # The data that one operation moves.
    payload: Any
    per_repetition: int = 1


class Session:
    """One member, or two, and the operations that run on them."""

    def __init__(self, members: list[Member], timer: Timer) -> None:
        self.members = members
        self.own = members[0]
        self.peer = members[-1]
        self.timer = timer
        self.warmed_up: set[str] = set()
        self.burst_numbers = itertools.count()
        # The value that each shape's keys have. A warm-up uses other values.
        self.filled: dict[Shape, Any] = {}

    def measure(self, feature: str, shape: Shape, values: list[Any]) -> tuple[float, Any]:
        """Returns the CPU seconds of one operation, and the data that it moves."""
        if self.own.client.has_jit and feature not in self.warmed_up:
            self.warm_up(feature)
        operation = self.prepare(feature, shape, values)
        cost = self.timer.cost(operation.work, self.members) / operation.per_repetition
        if feature == "set":
            self.own.client.do("get", 1, "key")
        check(operation.reader, operation.expected, f"{feature} of {shape.name} data")
        return cost, operation.payload

    def warm_up(self, feature: str) -> None:
        """Repeats a feature with small data, until a JIT compiler has optimized it."""
        self.warmed_up.add(feature)
        operation = self.prepare(feature, WARM_UP_SHAPE, WARM_UP_SHAPE.values(0))
        is_listing = feature in ("find", "watch")
        count = WARM_UP_LISTINGS if is_listing else WARM_UP_COUNT
        operation.work(count // operation.per_repetition)

    def prepare(self, feature: str, shape: Shape, values: list[Any]) -> Operation:
        if feature == "call":
            values = [as_message(value) for value in values]
        for each in self.members:
            each.client.load(values)
        operation: Operation = getattr(self, feature)(shape, values[0])
        return operation

    def get(self, _: Shape, value: Any) -> Operation:
        self.own.client.do("set", 1, "key")
        return Operation(self.repeating("get", "key"), self.own, [value], value)

    def set(self, _: Shape, value: Any) -> Operation:
        return Operation(self.repeating("set", "key"), self.own, [value], value)

    def find(self, shape: Shape, value: Any) -> Operation:
        return self.listing("find", shape, value)

    def watch(self, shape: Shape, value: Any) -> Operation:
        return self.listing("watch", shape, value)

    def burst(self, shape: Shape, value: Any) -> Operation:
        prefix = f"burst/{next(self.burst_numbers)}/"
        keys = numbered(prefix, min(shape.key_count, WATCHED_BURST))
        fill(self.own, keys)
        self.own.client.do("follow", 1, prefix)

        def work(count: int) -> None:
            # An even number of bursts makes each of them change every key.
            self.own.client.do("burst", 2 * count, prefix, str(len(keys)))

        return Operation(work, self.own, [value] * len(keys), value, per_repetition=2 * len(keys))

    def shared(self, shape: Shape, value: Any) -> Operation:
        return Operation(self.repeating("share", f"{shape.name}/key"), self.own, [value], value)

    def message(self, _: Shape, value: Any) -> Operation:
        def work(count: int) -> None:
            for _ in range(count):
                self.peer.client.send("receive", BURST)
                self.own.client.do("publish", BURST)
                self.peer.client.wait()

        return Operation(work, self.peer, [value], value, per_repetition=BURST)

    def call(self, _: Shape, message: Any) -> Operation:
        return Operation(self.repeating("call"), self.own, [{"cmd": "echo", **message}], message)

    def listing(self, action: str, shape: Shape, value: Any) -> Operation:
        prefix = f"{shape.name}/"
        keys = numbered(prefix, shape.key_count)
        if self.filled.get(shape) != value:
            self.filled[shape] = value
            fill(self.own, keys)
        entries = [{"key": key, "value": value} for key in keys]
        return Operation(self.repeating(action, prefix), self.own, [value] * len(keys), entries)

    def repeating(self, action: str, *arguments: str) -> Work:
        return lambda count: self.own.client.do(action, count, *arguments)


@contextlib.contextmanager
def alone(interface: Interface, builds: Builds, timer: Timer) -> Iterator[Session]:
    with member(interface, builds) as own:
        own.start({})
        yield Session([own], timer)


@contextlib.contextmanager
def with_peer(
    interface: Interface, builds: Builds, timer: Timer, settings: dict[str, str]
) -> Iterator[Session]:
    settings = {**UNTHROTTLED, **settings}
    with member(interface.peer, builds) as peer, member(interface, builds) as own:
        peer.start(settings)
        peer.client.do("serve")
        own.start({**settings, "seed": peer.addr})
        own.client.do("discover")
        if not interface.is_seneca:
            peer.client.do("subscribe")
        yield Session([own, peer], timer)


def join_cost(
    interface: Interface, builds: Builds, timer: Timer, settings: dict[str, str], seed: int
) -> float:
    """The CPU seconds that a new member and its seed take to transfer the seed's map."""
    shape = SHAPES["text"]
    values = shape.values(seed)
    keys = numbered("join/", JOIN_BYTES // shape.size)

    def join(holder: Member) -> float:
        with member(interface, builds) as joiner:
            own_settings = {**settings, "seed": holder.addr}
            cost = cpu_during(lambda: joiner.start(own_settings), [holder, joiner])
            joiner.client.do("find", 1, "join/")
            check(joiner, [values[0]] * len(keys), "a join")
            joiner.leave()
            return cost

    with member(interface, builds) as holder:
        holder.start(settings)
        holder.client.load(values)
        fill(holder, keys)
        return statistics.median(join(holder) for _ in range(timer.rounds))


def as_message(value: Any) -> Any:
    is_map = isinstance(value, dict) and "$bytes" not in value
    return value if is_map else {"data": value}


def numbered(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number:04}" for number in range(count)]


def fill(owner: Member, keys: list[str]) -> None:
    for key in keys:
        owner.client.do("set", 1, key)


def check(reader: Member, expected: list[Any], what: str) -> None:
    results = reader.client.results()
    if results != expected:
        raise RuntimeError(
            f"{reader.interface.title} has a wrong result for {what}: "
            f"{results!s:.300} instead of {expected!s:.300}"
        )
