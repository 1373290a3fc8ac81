#!/usr/bin/env python3
"""Compares Grapevine's agent with Serf's, and prints a table for docs/reference/BENCHMARKS.md.

    lab/benches/agents.py PATH_TO_GRAPEVINE PATH_TO_SERF

It needs an otherwise idle Linux machine and the msgpack package, and takes about ten minutes.
The agents run in a new network namespace, so its loopback interface counts only their traffic.
"""

import json
import os
import random
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import msgpack

AGENTS = 25
SETTLING_SECONDS = 30
# Serf exchanges its whole state every 30 s, so use a multiple of that.
IDLE_SECONDS = 30
SAMPLES = 15
CRASHES = 5
TIMEOUT_SECONDS = 60
POLL_SECONDS = 0.02


class Grapevine:
    """An agent with default settings, and connections that speak its line protocol."""

    def __init__(self, program, directory, index):
        self.name = f"node-{index}"
        self.address = (socket.AF_UNIX, f"{directory}/{index}")
        self.process = spawn(
            program, "agent", f"--name={self.name}", f"--bind={gossip_address(index)}",
            f"--seed={gossip_address(0)}", f"--control={self.address[1]}",
        )

    def follow(self, kind):
        self.socket = connect(*self.address)
        self.unread = b""
        if kind == "event":
            self.send("subscribe", topic="news")
        else:
            self.send("events")

    def set_tag(self, text):
        self.send("set", key="load", value=text)

    def publish(self, text):
        self.send("publish", topic="news", value=text)

    def poll(self, _name):
        """Changes are streamed without delay, so there is nothing to ask for."""

    def receive(self):
        *lines, self.unread = (self.unread + self.socket.recv(1 << 16)).split(b"\n")
        for line in map(json.loads, lines):
            if line.get("event") in ("update", "message"):
                yield line["value"]
            elif line.get("event") == "peer_failed":
                yield f"{line['name']} failed"

    def send(self, request, **fields):
        self.socket.sendall(json.dumps({"id": 1, "do": request, **fields}).encode() + b"\n")


class Serf:
    """An agent with one of Serf's timing profiles, and connections that speak its RPC protocol."""

    def __init__(self, program, profile, index):
        self.name = f"node-{index}"
        port = 21000 + index
        self.address = (socket.AF_INET, ("127.0.0.1", port))
        self.sequence = 0
        self.process = spawn(
            program, "agent", f"-node={self.name}", f"-bind={gossip_address(index)}",
            f"-join={gossip_address(0)}", f"-rpc-addr=127.0.0.1:{port}", f"-profile={profile}",
            "-log-level=warn",
        )

    def follow(self, _kind):
        self.socket = connect(*self.address)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.unpacker = msgpack.Unpacker(raw=True)
        self.send("handshake", Version=1)
        self.send("stream", Type="user")

    def set_tag(self, text):
        self.send("tags", Tags={"load": text}, DeleteTags=[])

    def publish(self, text):
        self.send("event", Name="news", Payload=text, Coalesce=False)

    def poll(self, name):
        """Serf holds member events back to merge them, so asking is faster than listening."""
        self.send("members-filtered", Tags={}, Status="", Name=name)

    def receive(self):
        self.unpacker.feed(self.socket.recv(1 << 16))
        for message in self.unpacker:
            if message.get(b"Event") == b"user":
                yield message[b"Payload"].decode()
            for member in message.get(b"Members") or []:
                if member[b"Status"] == b"failed":
                    yield f"{member[b'Name'].decode()} failed"
                elif b"load" in member[b"Tags"]:
                    yield member[b"Tags"][b"load"].decode()

    def send(self, command, **body):
        self.sequence += 1
        pack = partial(msgpack.packb, use_bin_type=False)
        self.socket.sendall(pack({"Command": command, "Seq": self.sequence}) + pack(body))


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    if "IN_NAMESPACE" not in os.environ:
        os.environ["IN_NAMESPACE"] = "1"
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", sys.executable, *sys.argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    grapevine, serf = sys.argv[1:]
    with tempfile.TemporaryDirectory() as directory:
        columns = {
            "Serf, `lan`": measure(partial(Serf, serf, "lan")),
            "Serf, `local`": measure(partial(Serf, serf, "local")),
            "Grapevine": measure(partial(Grapevine, grapevine, directory)),
        }
    print(f"| | {' | '.join(columns)} |")
    print("|---|" + "--:|" * len(columns))
    for row in columns["Grapevine"]:
        print(f"| {row} | {' | '.join(column[row] for column in columns.values())} |")


def measure(start_agent):
    agents = []
    try:
        for index in range(AGENTS):
            agents.append(start_agent(index))
            connect(*agents[-1].address).close()
        time.sleep(SETTLING_SECONDS)
        return {
            **idle_cost(agents),
            "An event reaches all (ms)": summary(spread_times(agents, "event")),
            "A tag reaches all (ms)": summary(spread_times(agents, "tag")),
            "A crash is known to all (ms)": summary(crash_times(agents)),
        }
    finally:
        for agent in agents:
            agent.process.kill()
            agent.process.wait()


def idle_cost(agents):
    before = counters(agents)
    time.sleep(IDLE_SECONDS)
    after = counters(agents)
    figures = {
        "Resident memory (MB)": median_status(agents, "VmRSS") * 1024 / 1e6,
        "Private memory (MB)": median_status(agents, "RssAnon") * 1024 / 1e6,
        "Threads": median_status(agents, "Threads"),
    }
    for name in after:
        figures[name] = (after[name] - before[name]) / IDLE_SECONDS / len(agents)
    return {name: f"{figure:.3g}" for name, figure in figures.items()}


def counters(agents):
    nanoseconds = 0
    for agent in agents:
        for thread in Path(f"/proc/{agent.process.pid}/task").iterdir():
            nanoseconds += int((thread / "schedstat").read_text().split()[0])
    traffic = words_after("lo:", "/proc/net/dev")
    return {
        "Idle CPU (millicores)": nanoseconds / 1e6,
        "Idle traffic (bytes/s)": int(traffic[0]),
        "Idle packets (1/s)": int(traffic[1]),
    }


def median_status(agents, field):
    paths = [f"/proc/{agent.process.pid}/status" for agent in agents]
    return statistics.median(int(words_after(f"{field}:", path)[0]) for path in paths)


def words_after(label, path):
    return Path(path).read_text().split(label)[1].split()


def spread_times(agents, kind):
    for agent in agents:
        agent.follow(kind)
    for sample in range(SAMPLES):
        time.sleep(1 + random.random())
        source, *others = random.sample(agents, len(agents))
        text = f"{kind}-{sample}"
        if kind == "tag":
            yield time_until_all_report(others, text, partial(source.set_tag, text), source.name)
        else:
            yield time_until_all_report(others, text, partial(source.publish, text))


def crash_times(agents):
    survivors = list(agents)
    for _ in range(CRASHES):
        time.sleep(3 + random.random())
        victim = survivors.pop()
        text = f"{victim.name} failed"
        yield time_until_all_report(survivors, text, victim.process.kill, victim.name)


def time_until_all_report(agents, text, action, member=None):
    """Returns the milliseconds from `action` until every agent has reported `text`."""
    waiting = {agent.socket: agent for agent in agents}
    start = time.monotonic()
    next_poll = start
    action()
    while waiting:
        now = time.monotonic()
        if now - start > TIMEOUT_SECONDS:
            return float("inf")
        if member and now >= next_poll:
            next_poll = now + POLL_SECONDS
            for agent in waiting.values():
                agent.poll(member)
        readable, _, _ = select.select(list(waiting), [], [], POLL_SECONDS)
        for connection in readable:
            if text in list(waiting[connection].receive()):
                del waiting[connection]
    return (time.monotonic() - start) * 1e3


def summary(samples):
    times = sorted(samples)
    return f"{statistics.median(times):.0f} [{times[0]:.0f}–{times[-1]:.0f}]"


def gossip_address(index):
    return f"127.0.0.1:{20000 + index}"


def spawn(*command):
    silent = subprocess.DEVNULL
    return subprocess.Popen(command, stdin=silent, stdout=silent, stderr=silent)


def connect(family, address):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        connection = socket.socket(family)
        if connection.connect_ex(address) == 0:
            return connection
        connection.close()
        time.sleep(POLL_SECONDS)
    raise TimeoutError(f"no agent listens at {address}")


if __name__ == "__main__":
    main()
