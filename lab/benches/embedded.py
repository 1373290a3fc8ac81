#!/usr/bin/env python3
"""Compares Grapevine with Zenoh, each embedded in five Python processes, for BENCHMARKS.md.

    lab/benches/embedded.py traffic     # about five minutes
    lab/benches/embedded.py failures    # about ten
    lab/benches/embedded.py announced   # about two

It needs an otherwise idle Linux machine and the packages grapevine-cluster and eclipse-zenoh. The
members run in a new network namespace.
"""

import json
import os
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from time import monotonic as now

MEMBERS = 5
PUBLISHER = 0
SUBSCRIBER = 1
BYSTANDER = 2
SETTLING_SECONDS = 3
IDLE_SECONDS = 5
# Messages per second, and for how many seconds. Grapevine keeps a message for a minute, so the CPU
# is measured after the last load, when it also pays for dropping them.
LOADS = (2, 8), (20, 6), (200, 62)
CALLS = 3_000
KILLS = 9
# How long a member runs before it is killed.
VICTIM_SECONDS = 20
ANNOUNCED_SECONDS = 2
PAYLOAD_BYTES = 100
TIMEOUT_SECONDS = 30


class Grapevine:
    """A node with default settings."""

    def __init__(self, index):
        import grapevine

        self.missed = grapevine.Missed
        self.node = grapevine.Node(
            name=f"m{index}", bind=address(index), seed=address(0), listen="127.0.0.1:0"
        )
        self.node.wait_joined(TIMEOUT_SECONDS)
        self.node["present"] = True
        self.topic = self.node.topic("bench")

    def publish(self, text):
        self.topic.publish(text)

    def subscribe(self, handle):
        def read(messages):
            for message in messages:
                if not isinstance(message, self.missed):
                    handle(message.value)

        in_background(read, self.topic.subscribe())

    def on_loss(self, handle):
        def read(changes):
            for change, _ in changes:
                if change == "removed":
                    handle()

        in_background(read, self.node.watch("present"))

    def serve(self):
        self.node.serve("cmd:echo", lambda call: {"text": call.message["text"]})

    def call(self, text):
        return self.node.act("cmd:echo", {"text": text})["text"]


class Announcer:
    """A program that announces its key through the agent at $GRAPEVINE_CONTROL."""

    def __init__(self, _index):
        import grapevine

        self.node = grapevine.attach()
        self.node.announce("present", True)


class Zenoh:
    """A peer with default settings, except that it finds the others by address, not multicast."""

    transport = {}
    express = False

    def __init__(self, index):
        import zenoh

        self.deleted = zenoh.SampleKind.DELETE
        config = {
            "mode": "peer",
            "scouting": {"multicast": {"enabled": False}},
            "listen": {"endpoints": [f"tcp/{address(index)}"]},
            "connect": {"endpoints": [f"tcp/{address(other)}" for other in range(index)]},
            "transport": self.transport,
        }
        self.session = zenoh.open(zenoh.Config.from_json5(json.dumps(config)))
        # Zenoh withdraws a declaration when its object is garbage collected.
        self.declared = [self.session.liveliness().declare_token(f"present/{index}")]
        self.publisher = self.session.declare_publisher("bench", express=self.express)

    def publish(self, text):
        self.publisher.put(text)

    def subscribe(self, handle):
        def receive(sample):
            handle(sample.payload.to_string())

        self.declared.append(self.session.declare_subscriber("bench", receive))

    def on_loss(self, handle):
        def receive(sample):
            if sample.kind == self.deleted:
                handle()

        liveliness = self.session.liveliness()
        self.declared.append(liveliness.declare_subscriber("present/*", receive, history=True))

    def serve(self):
        def answer(query):
            with query:
                query.reply("echo", query.payload)

        self.declared.append(self.session.declare_queryable("echo", answer))

    def call(self, text):
        replies = self.session.get("echo", payload=text, express=self.express)
        return replies.recv().ok.payload.to_string()


class TunedZenoh(Zenoh):
    """Uses the low-latency transport, and a lease that matches Grapevine's failure detection."""

    transport = {
        "unicast": {"lowlatency": True, "qos": {"enabled": False}},
        "link": {"tx": {"lease": 2_000}},
    }
    express = True


SYSTEMS = {"Zenoh": Zenoh, "Zenoh, tuned": TunedZenoh, "Grapevine": Grapevine}


class Member:
    """Runs in a process of its own. The benchmark calls its methods through `Remote`."""

    def __init__(self, name, index):
        self.memory_before = status("VmRSS")
        self.system = {**SYSTEMS, "Announcer": Announcer}[name](index)
        self.delays = []
        self.losses = []

    def cpu(self):
        return time.process_time()

    def wakeups(self):
        return resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw

    def footprint(self):
        return (status("VmRSS") - self.memory_before) * 1024 / 1e6, status("Threads")

    def subscribe_and_serve(self):
        self.system.subscribe(lambda text: self.delays.append(now() - float(text)))
        self.system.serve()

    def follow_members(self):
        self.system.on_loss(lambda: self.losses.append(now()))

    def publish(self, rate, count):
        start = now()
        for index in range(count):
            time.sleep(max(0, start + index / rate - now()))
            self.system.publish(str(now()).ljust(PAYLOAD_BYTES))

    def call(self, count):
        text = "x" * PAYLOAD_BYTES
        times = []
        for _ in range(count):
            start = now()
            assert self.system.call(text) == text
            times.append(now() - start)
        return times

    def take_delays(self, count):
        return take(self.delays, count)

    def take_loss(self):
        return take(self.losses, 1)[0]


class Remote:
    def __init__(self, name, index):
        command = [sys.executable, __file__, "--member", name, str(index)]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)

    def ask(self, *request):
        print(json.dumps(request), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def kill(self):
        self.process.kill()
        self.process.wait()


def main():
    if sys.argv[1:2] == ["--member"]:
        return answer_requests(Member(sys.argv[2], int(sys.argv[3])))
    if sys.argv[1:] not in (["traffic"], ["failures"], ["announced"]):
        sys.exit(__doc__)
    if "IN_NAMESPACE" not in os.environ:
        os.environ["IN_NAMESPACE"] = "1"
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", sys.executable, *sys.argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    columns = {name: measure(name, sys.argv[1]) for name in SYSTEMS}
    print(f"| | {' | '.join(columns)} |")
    print("|---|" + "--:|" * len(columns))
    for row in columns["Grapevine"]:
        print(f"| {row} | {' | '.join(column[row] for column in columns.values())} |")


def answer_requests(member):
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(member, method)(*arguments)), flush=True)


def measure(name, part):
    members = []
    try:
        for index in range(MEMBERS):
            members.append(Remote(name, index))
            # The answer shows that the member has started.
            members[-1].ask("cpu")
        members[SUBSCRIBER].ask("subscribe_and_serve")
        members[PUBLISHER].ask("follow_members")
        time.sleep(SETTLING_SECONDS)
        if part == "failures":
            return dict(failures(name, members))
        if part == "announced":
            return dict(announced(name, members))
        return dict([*idle_cost(members), *messages(members), *calls(members)])
    finally:
        for member in members:
            member.kill()


def idle_cost(members):
    used = millicores(members, time.sleep, IDLE_SECONDS)
    megabytes, threads = members[BYSTANDER].ask("footprint")
    yield "Idle CPU per member (millicores)", number(statistics.mean(used))
    yield "Memory added to Python (MB)", number(megabytes)
    yield "Threads", str(threads)


def messages(members):
    for rate, seconds in LOADS:
        count = rate * seconds
        members[PUBLISHER].ask("publish", rate, count)
        delays = members[SUBSCRIBER].ask("take_delays", count)
        yield f"{rate} messages/s: delay (ms)", spread(delays)
    used = millicores(members, members[PUBLISHER].ask, "publish", rate, 5 * rate)
    label = f"{rate} messages/s: CPU"
    yield f"{label} per member (millicores)", number(statistics.mean(used))
    yield f"{label} of the publisher (millicores)", number(used[PUBLISHER])
    yield f"{label} of a member that doesn't subscribe (millicores)", number(used[BYSTANDER])


def calls(members):
    before = members[SUBSCRIBER].ask("wakeups")
    yield "A call (ms)", spread(members[PUBLISHER].ask("call", CALLS))
    wakeups = members[SUBSCRIBER].ask("wakeups") - before
    yield "A call: wakeups at the provider", number(wakeups / CALLS)


def failures(name, members):
    time.sleep(VICTIM_SECONDS)
    frozen = time_to_notice(members, signal.SIGSTOP)
    yield "A frozen process is noticed after (ms)", number(frozen * 1e3)
    times = []
    for sample in range(KILLS):
        members.append(Remote(name, len(members)))
        # The fraction spreads the samples over the second between two heartbeats.
        time.sleep(VICTIM_SECONDS + sample / KILLS)
        times.append(time_to_notice(members, signal.SIGKILL))
    yield "A killed process is noticed after (ms)", number(statistics.median(times) * 1e3)


def announced(name, members):
    with tempfile.TemporaryDirectory() as folder:
        agent = None
        if name == "Grapevine":
            name = "Announcer"
            os.environ["GRAPEVINE_CONTROL"] = f"{folder}/control"
            cli = os.path.join(os.path.dirname(sys.executable), "grapevine")
            command = [cli, "agent", "--bind", "127.0.0.1:0", "--seed", address(0)]
            agent = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        try:
            times = []
            for _ in range(KILLS):
                members.append(Remote(name, len(members)))
                members[-1].ask("cpu")
                time.sleep(ANNOUNCED_SECONDS)
                times.append(time_to_notice(members, signal.SIGKILL))
        finally:
            if agent:
                agent.kill()
                agent.wait()
    yield "A killed program's announcement is gone after (ms)", number(statistics.median(times) * 1e3)


def time_to_notice(members, stop):
    """Sends a signal to the last member, and removes it once the publisher has noticed."""
    start = now()
    members[-1].process.send_signal(stop)
    noticed = members[PUBLISHER].ask("take_loss")
    members.pop().kill()
    return noticed - start


def millicores(members, action, *arguments):
    """Returns the CPU that each member uses during the action."""
    start = now()
    before = [member.ask("cpu") for member in members]
    action(*arguments)
    used = [member.ask("cpu") - earlier for member, earlier in zip(members, before)]
    return [seconds / (now() - start) * 1e3 for seconds in used]


def take(items, count):
    """Waits until another thread has added `count` items, and removes them."""
    deadline = now() + TIMEOUT_SECONDS
    while len(items) < count:
        if now() > deadline:
            raise TimeoutError(f"only {len(items)} of {count} arrived")
        time.sleep(0.05)
    return [items.pop(0) for _ in range(count)]


def spread(seconds):
    """The median and the 99th percentile, in milliseconds."""
    ordered = sorted(seconds)
    return " / ".join(number(ordered[int(len(ordered) * part)] * 1e3) for part in (0.5, 0.99))


def number(x):
    return f"{x:,.0f}" if x >= 100 else f"{x:.3g}"


def status(field):
    with open("/proc/self/status") as file:
        return next(int(line.split()[1]) for line in file if line.startswith(field))


def address(index):
    return f"127.0.0.1:{9000 + index}"


def in_background(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


if __name__ == "__main__":
    main()
