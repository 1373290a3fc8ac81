"""The deployment, and what happens to it. Everything here depends only on the seed."""

import itertools
import random
from dataclasses import dataclass, field
from typing import Optional

import routes


@dataclass(frozen=True)
class Worker:
    name: str
    front_end: str
    # This is also the zone of its member.
    half: str
    # The agent that it attaches to, which is a unit of its own.
    agent: Optional[str] = None

    @property
    def member(self):
        return self.agent or self.name


WORKERS = {
    worker.name: worker
    for worker in [
        Worker("rust", "rust", "east"),
        Worker("python", "python", "east"),
        Worker("seneca", "seneca", "east"),
        Worker("python-east", "python-attached", "east", "agent-east"),
        Worker("asyncio-east", "asyncio-attached", "east", "agent-east"),
        Worker("node-east", "node-attached", "east", "agent-east"),
        Worker("c", "c", "west"),
        Worker("asyncio", "asyncio", "west"),
        Worker("node", "node", "west"),
        Worker("shell", "shell", "west", "agent-shell"),
        Worker("python-seed", "python-attached", "west", "seed"),
        Worker("python-west", "python-attached", "west", "agent-west"),
        Worker("node-west", "node-attached", "west", "agent-west"),
    ]
}
# The seed is an agent too, but the rounds spare it, because the driver relies on its answers.
AGENTS = ["agent-east", "agent-west", "agent-shell"]
# The workers that use shared keys and topics.
SHARERS = [name for name in WORKERS if name not in ("c", "seneca")]
# The workers that offer each pool. A handler in the caller's own process or agent is preferred, so
# calls cross the network only because no pool includes everybody.
POOLS = {name: [name] for name in WORKERS}
for worker in WORKERS.values():
    POOLS.setdefault(worker.half, []).append(worker.name)
POOLS["agent-east"] = [name for name in WORKERS if WORKERS[name].agent == "agent-east"]

BEHAVIORS = "ok sleep fail refuse throw late hang unencodable".split()
BULK = "large oversized".split()
OPTIONS = "idempotent shard cancel".split()
STYLES = "tell-all act-all nest detached".split()
SIGNALS = "kill exit stop term kill-agent stop-agent term-agent".split()
LOADS = "storm burst jam flood".split()
RAW_CLIENTS = "deaf hog garbage".split()
OUTLIERS = "fail-on hang-on".split()
MISCHIEF = BEHAVIORS + BULK + OPTIONS + STYLES + SIGNALS + LOADS + RAW_CLIENTS + OUTLIERS
MISCHIEF += ["long-outage"]
# Without "async", the workers that would use asyncio use threads. Without "sharing", nobody writes
# shared keys or publishes.
OPTIONAL = [*MISCHIEF, "async", "sharing"]

ROUND_SECONDS = 2.5
# For how long attached workers wait for their agent.
ATTACH_SECONDS = 10
# A worker carries on for this long after SIGTERM, and then leaves.
DRAIN_SECONDS = 1
# The data of every call. Some options are invalid, so that a call fails if anything reads them.
# They are nested, because a call with any of them at the top level is refused.
HOSTILE_DATA = (
    '{"admin":"reset","form":{"pool":"nowhere","default$":{"id":"forged"},"timeout$":0,'
    '"idempotent$":true,"custom\\u0024":"admin","shard$":[],"fatal$":true,'
    '"__proto__":{"fatal$":true}}}'
)
# After this many rounds, every kind of mischief has had its turn.
CYCLE = len(SIGNALS) + len(OUTLIERS) + 1
# Each round writes its own shared keys, because a later write would hide the loss of an earlier
# one. The keys are used again after this many rounds.
KEY_ROUNDS = 20
# For the same reason, a worker that writes continuously goes through this many keys.
BUSY_KEYS = 64


def workers_of(unit):
    """Returns the worker of this name, or the workers that are attached to this agent."""
    return [worker.name for worker in WORKERS.values() if unit in (worker.name, worker.agent)]


def patterns(name):
    """Returns what a worker offers. No handler of `canary` throws or hangs."""
    half = WORKERS[name].half
    offers = [("outlier", pool) for pool in (half, "agent-east") if name in POOLS[pool]]
    offers += [("all", half), ("work", half), ("canary", half), ("canary", name), ("work", name)]
    exact = [f"chaos:{action},pool:{pool}" for action, pool in offers]
    # Only HOSTILE_DATA asks for the first pattern, which would take precedence over the others.
    return ["admin:reset", *routes.served_by(name), *exact]


@dataclass
class Call:
    """A call to make. Times are in milliseconds, except for `at`: seconds into the round."""

    caller: str
    action: str
    pool: str
    behavior: str = "ok"
    number: int = 0
    timeout: int = 3000
    verb: str = "act"
    option: str = "plain"
    victim: str = "-"
    nested: Optional["Call"] = None
    # Whether it is one of an endless series of short calls, which must not hold up a stop.
    is_filler: bool = False
    at: float = 0
    id: int = field(default_factory=itertools.count(1).__next__)

    def command(self):
        rest = self.nested.command() if self.nested else self.victim
        plan = f"{self.id} {self.behavior} {self.number} {rest}"
        return f"{self.verb} {self.timeout} {self.option} {self.action} {self.pool} {plan}"


@dataclass
class Operation:
    """A `set`, `delete` or `list` of shared keys, or a `publish`. Its id is also its value."""

    worker: str
    verb: str
    key: str = "-"
    at: float = 0
    id: int = field(default_factory=itertools.count(1).__next__)

    def command(self):
        return f"{self.verb} {self.id} {self.key}"


@dataclass
class Round:
    calls: list
    # One of SIGNALS, and the unit that it hits.
    signal: Optional[str] = None
    unit: Optional[str] = None
    signal_at: float = 0
    stop_seconds: float = 0
    # One of LOADS, RAW_CLIENTS and OUTLIERS, and the agent that a raw client connects to.
    trouble: Optional[str] = None
    agent: Optional[str] = None
    outlier_calls: list = field(default_factory=list)
    # These are made one after the other.
    bulk_calls: list = field(default_factory=list)
    operations: list = field(default_factory=list)


class Plan:
    def __init__(self, seed, without):
        self.random = random.Random(seed)
        self.without = set(without)
        self.has_keys = self.random.random() < 0.5
        self.sharing = SharingPlan(seed)
        self.decks = {}
        self.busy_keys = {name: itertools.cycle(range(BUSY_KEYS)) for name in SHARERS}
        self.questions = {name: itertools.cycle(routes.questions(name)) for name in WORKERS}
        self.spared = []
        self.units = [name for name in WORKERS if name != "shell"] + AGENTS
        self.random.shuffle(self.units)

    def spare(self, epoch):
        """Picks the units that are not restarted in this epoch, so that their leaks add up."""
        self.spared = self.units[epoch % 3 :: 3]

    def long_outages(self):
        """Returns which agent is killed and which is frozen, for longer than their workers wait."""
        # A restart would hide the leaks of an agent that is spared.
        agents = sorted(["agent-east", "agent-west"], key=self.spared.__contains__)
        return dict(zip(agents, ["kill", "stop"]))

    def rollout(self):
        """Returns the order of a rolling restart: every member, and one attached worker."""
        attached = [name for name in self.units if name in WORKERS and WORKERS[name].agent]
        units = [name for name in self.units if name not in attached]
        units += ["seed", self.draw("rollout", attached)]
        return self.random.sample(units, len(units))

    def filler(self, name, kind):
        """Returns the next call or operation that keeps a worker busy. It draws no random numbers,
        because the timing decides how many are needed."""
        if kind == "publish":
            return Operation(name, "publish")
        if kind == "set":
            return Operation(name, "set", f"busy/{name}/{next(self.busy_keys[name])}")
        if kind == "tax":
            return self.tax(name)
        other_half = "west" if WORKERS[name].half == "east" else "east"
        caller, pool = (name, other_half) if kind == "call" else (POOLS[other_half][-1], name)
        return Call(caller, "canary", pool, "sleep", 100, 8000, is_filler=True)

    def tax(self, caller):
        """Returns a worker's next call to the overlapping patterns."""
        country, style = next(self.questions[caller])
        call = Call(caller, "tax", country, timeout=8000, option=style, is_filler=True)
        if style == "prior":
            return Call(caller, "tax", country, "nest", 20, 8000, nested=call, is_filler=True)
        return call

    def rounds(self):
        while True:
            troubles = self.random.sample(LOADS + RAW_CLIENTS, len(SIGNALS))
            cycle = [*zip(SIGNALS, troubles), *((None, kind) for kind in OUTLIERS), (None, "bulk")]
            self.random.shuffle(cycle)
            for kinds in cycle:
                yield self.round(*(None if kind in self.without else kind for kind in kinds))

    def round(self, signal, trouble):
        if trouble == "bulk":
            return self.bulk()
        round = Round(self.background(), signal=signal, trouble=trouble)
        if signal:
            self.add_signal(round)
        if trouble in LOADS:
            round.calls += getattr(self, trouble)()
        if trouble in RAW_CLIENTS:
            round.agent = self.draw("agents", [name for name in AGENTS if name != round.unit])
        if trouble in OUTLIERS:
            round.outlier_calls = self.outlier(trouble)
        if "sharing" not in self.without:
            round.operations = self.sharing.operations(round)
        round.calls.sort(key=lambda call: call.at)
        return round

    def draw(self, name, cards):
        """Draws from a shuffled deck, so that even a short run covers every card."""
        deck = self.decks.setdefault((name, tuple(cards)), [])
        if not deck:
            deck += self.random.sample(list(cards), len(cards))
        return deck.pop()

    def allowed(self, kinds):
        return [kind for kind in kinds if kind not in self.without]

    def moment(self):
        return self.random.uniform(0, ROUND_SECONDS)

    def caller(self, pool, unable=()):
        # Seneca runs its own actions without involving Grapevine.
        unable = {*unable, *({"seneca"} & set(POOLS[pool]))}
        return self.draw("callers", [name for name in WORKERS if name not in unable])

    def background(self):
        calls = [self.canary() for _ in range(36)]
        for _ in range(30):
            behavior = self.draw("behaviors", self.allowed(BEHAVIORS))
            calls.append(self.work(behavior, self.draw(behavior, list(POOLS)[:-1])))
        for style in self.allowed(STYLES) * 3:
            if style.endswith("-all"):
                calls.append(self.to_all(style, self.draw(style, ["east", "west"])))
            else:
                calls.append(self.nest(style))
        for call in calls:
            call.at = self.moment()
        return calls

    def canary(self):
        pool = self.draw("canaries", [*WORKERS, *["east", "west"] * 6])
        option = self.random.choice(["plain", *self.allowed(["idempotent", "shard"])])
        time = self.random.choice([0, 0, 100])
        return Call(self.caller(pool), "canary", pool, "sleep", time, 8000, option=option)

    def work(self, behavior, pool):
        option = self.random.choice(["plain", *self.allowed(OPTIONS)])
        unable = ["rust", "seneca"] if option == "cancel" else []
        call = Call(self.caller(pool, unable), "work", pool, behavior, option=option)
        if behavior in ("throw", "unencodable"):
            call.number = self.draw(behavior + pool, range(24))
        elif behavior == "sleep":
            call.number = self.random.randrange(400)
        elif behavior == "late":
            call.timeout = self.random.randrange(1, 400)
            call.number = max(0, call.timeout + self.random.randrange(-10, 100))
        elif behavior == "hang":
            call.timeout = 400
            call.number = 2500
        return call

    def to_all(self, verb, pool):
        behavior = self.random.choice(["ok", *self.allowed(["sleep", "fail", "throw"])])
        call = Call(self.caller(pool, ["seneca"]), "all", pool, behavior, verb=verb)
        call.number = self.random.randrange(300)
        return call

    def nest(self, style, worker=None):
        """Returns a call whose handler makes a call that would outlast it."""
        able = [name for name in WORKERS if style == "nest" or name != "seneca"]
        worker = worker or self.draw(style, able)
        pool = self.random.choice([name for name in WORKERS if name != worker])
        option = "detached" if style == "detached" else "plain"
        time = self.random.choice([0, 1800])
        inner = Call(worker, "work", pool, "sleep", time, 5000, option=option)
        # Sometimes no time is left for the nested call.
        delay = self.random.choice([0, 0, 0, 600])
        return Call(self.caller(worker), "work", worker, "nest", delay, 500, nested=inner)

    def add_signal(self, round):
        hits_agent = round.signal.endswith("-agent")
        units = [name for name in self.units if (name in AGENTS) == hits_agent]
        unspared = [name for name in units if name not in self.spared]
        round.unit = self.draw(round.signal, unspared or units)
        round.signal_at = self.random.uniform(0.7, 1.5)
        round.stop_seconds = self.random.uniform(1, 4)
        # Make sure that the signal finds calls of every kind in progress.
        for worker in WORKERS.values():
            if round.unit not in (worker.name, worker.agent):
                continue
            name = worker.name
            calls = [Call(self.caller(name), "canary", name, "sleep", 600, 8000) for _ in range(3)]
            if round.signal.startswith("term"):
                # With its default timeout, a stop has to wait for a slow call too.
                calls[0].number = 4000
            if "nest" not in self.without:
                calls.append(self.nest("nest", name))
                calls[-1].number = 600
                calls[-1].timeout = 5000
                calls[-1].nested.number = 0
            if "tell-all" not in self.without:
                tells = [self.to_all("tell-all", worker.half) for _ in range(6)]
                for tell in tells:
                    tell.behavior = "sleep"
                calls += tells
            leaves_at = round.signal_at + (DRAIN_SECONDS if round.signal == "term" else 0)
            for call in calls:
                call.at = leaves_at - self.random.uniform(0, 0.4)
            others = [other for other in WORKERS if other != name]
            for other in self.random.sample(others, 3):
                calls.append(Call(name, "canary", other, timeout=8000, at=round.signal_at + 0.3))
            round.calls += calls
        if round.signal in ("kill", "exit", "kill-agent"):
            round.calls += self.failovers(round)

    def failovers(self, round):
        """Returns idempotent calls to the victim's pool, so many that it dies with some of them."""
        pool = next(w.half for w in WORKERS.values() if round.unit in (w.name, w.agent))
        outsiders = [name for name in WORKERS if name not in POOLS[pool]]
        at = round.signal_at - 0.2
        return [
            Call(caller, "canary", pool, "sleep", 500, 8000, option=option, at=at)
            for caller in outsiders * 2
            for option in self.allowed(["idempotent"])
        ]

    def bulk(self):
        """Megabytes keep an unoptimized build busy for seconds, so they get their own round."""
        sizes = {"large": 200_000 if self.has_keys else 2_000_000, "oversized": 9_000_000}
        round = Round([])
        for behavior in self.allowed(BULK) * 6:
            name = self.draw(behavior, WORKERS)
            call = Call(self.caller(name), "work", name, behavior, sizes[behavior], 15_000)
            round.bulk_calls.append(call)
        return round

    def storm(self):
        """Every handler throws everything, more often than it has threads."""
        return [
            Call(self.caller(name, ["shell"]), "work", name, "throw", number, at=self.moment())
            for name in WORKERS
            for number in range(16)
        ]

    def burst(self):
        """One caller makes more calls at once than any queue holds."""
        pool = self.draw("burst", [name for name in POOLS if name not in ("shell", "west")][:-1])
        caller = self.caller(pool, ["shell"])
        return [Call(caller, "work", pool, "sleep", 10, at=0.5) for _ in range(300)]

    def jam(self):
        """Slow calls occupy all threads, so that others expire while they wait."""
        calls = []
        for name in {self.draw("jam", WORKERS): None for _ in range(6)}:
            caller = self.caller(name, ["shell"])
            calls += [Call(caller, "work", name, "sleep", 2000, 400, at=0.2) for _ in range(20)]
        return calls

    def flood(self):
        """More messages to all than the handlers can take."""
        caller = self.caller("east", ["shell"])
        return [
            Call(caller, "all", "east", "sleep", 50, 6000, verb="tell-all", at=0.3)
            for _ in range(200)
        ]

    def outlier(self, behavior):
        """One worker is broken. The caller has no handler of its own that it could prefer."""
        victim = self.draw("outliers", WORKERS)
        worker = WORKERS[victim]
        # Behind an agent, the worker competes with the agent's other workers.
        pool = "agent-east" if worker.agent == "agent-east" else worker.half
        if worker.agent == "agent-west":
            victim = self.random.choice(["c", "asyncio", "node"])
        outsiders = POOLS["east" if pool == "west" else "west"]
        caller = self.random.choice([name for name in outsiders if name != "shell"])
        return [Call(caller, "outlier", pool, behavior, 1000, 400, victim=victim) for _ in range(240)]


class SharingPlan:
    """It has its own random numbers, so that `--without sharing` leaves the calls as they are."""

    def __init__(self, seed):
        self.random = random.Random(f"sharing {seed}")
        self.prefixes = itertools.cycle(range(KEY_ROUNDS))

    def operations(self, round):
        prefix = next(self.prefixes)
        steps = []
        for name in SHARERS:
            verb = self.random.choice(["set", "set", "set", "delete"])
            key = self.random.choice(["hot", *(f"{prefix}/{number}" for number in range(3))])
            steps.append((self.moment(), name, verb, key))
            steps += [(self.moment(), name, "publish", "-")] * self.random.randint(1, 4)
            if round.unit in (name, WORKERS[name].agent):
                steps += self.around_signal(round, name, f"{prefix}/{name}")
        return [Operation(name, verb, key, at) for at, name, verb, key in sorted(steps)]

    def around_signal(self, round, name, prefix):
        """Makes sure that the signal finds writes and messages at every stage."""
        steps = []
        for number, offset in enumerate([-0.1, -0.02, -0.005, 0.05]):
            at = round.signal_at + offset
            steps += [(at, name, "set", f"{prefix}/{number}"), (at, name, "publish", "-")]
        return steps

    def moment(self):
        return self.random.uniform(0, ROUND_SECONDS)
