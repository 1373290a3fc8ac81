"""Runs the member in a cluster with real agents. GRAPEVINE is the path of the CLI."""

import base64
import contextlib
import json
import os
import queue
import socket
import subprocess
import tempfile
import threading
import time
import unittest

import wire
from member import Member
from state import SharedEntry
from wire import pack, unpack

INTERVAL = 0.1
TIMEOUT = 20
LARGE = " ".join(map(str, range(10_000)))  # 48 KB, which takes several requests

# Correct members cause these refusals too: a first contact lacks the generation and the token,
# and on a busy machine, a response can arrive after the agent has stopped waiting for it.
ROUTINE_REFUSALS = {"wrong_receiver", "unvalidated_address", "unsolicited"}


class Agent:
    """An agent that speaks the line protocol. `until` keeps the member running while we wait."""

    def __init__(self, options, until):
        command = [os.environ["GRAPEVINE"], "agent", "--stdio", "--log=error", *options]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.until = until
        self.events = []
        self.replies = queue.Queue()
        self.reader = threading.Thread(target=self.read)
        self.reader.start()

    @property
    def address(self):
        self.until(lambda: self.events)
        return self.events[0]["peer"]

    def read(self):
        for line in map(json.loads, self.process.stdout):
            if "event" in line:
                self.events.append(line)
            else:
                self.replies.put(line)

    def do(self, operation, **fields):
        self.process.stdin.write(json.dumps({"do": operation, **fields}).encode() + b"\n")
        self.process.stdin.flush()
        self.until(self.replies.qsize)
        reply = self.replies.get()
        assert "ok" in reply or reply["error"]["code"] == "not_found", reply
        return reply

    def saw(self, event, **fields):
        """Whether the agent has reported this event about the member."""
        wanted = {"event": event, "name": "python", **fields}
        return any(wanted.items() <= seen.items() for seen in self.events)

    def shared(self, key):
        return self.do("shared_get", key=key).get("value")

    def refused(self):
        counters = self.do("stats")["stats"]["refused"]
        reasons = counters.keys() - ROUTINE_REFUSALS
        return {reason: counters[reason] for reason in reasons if counters[reason]}

    def kill(self):
        with self.process:
            self.process.kill()
            self.reader.join()


class WatchedMember(Member):
    """Notes its traffic, and can lose messages to force a change to take a particular path."""

    def __init__(self, *arguments, **options):
        self.lost = ()
        self.quiet_heartbeats = []  # (sender, heartbeat) since the last message of any other kind
        super().__init__(*arguments, **options)

    @contextlib.contextmanager
    def losing(self, *kinds):
        self.lost = kinds
        yield
        self.lost = ()

    def send(self, to, message):
        if not isinstance(message, wire.Heartbeat):
            self.quiet_heartbeats.clear()
        if not isinstance(message, self.lost):
            super().send(to, message)

    def receive(self, header, message):
        if isinstance(message, wire.Heartbeat):
            self.quiet_heartbeats.append((header.sender, message))
        else:
            self.quiet_heartbeats.clear()
        if not isinstance(message, self.lost):
            super().receive(header, message)


class FutureMember(WatchedMember):
    """Adds fields and flags wherever "Upgrades" allows a later version to."""

    def send_fields(self, to, kind, fields):
        if kind in wire.MESSAGES:
            fields = self.extend(fields)
        super().send_fields(to, kind, [*fields, {"any": ["type", 1.5]}])

    def extend(self, item):
        fields = item._asdict()
        if "flags" in fields:
            fields["flags"] = (fields["flags"] or 0) | 128
        unknown = [None, True, -7, "text", b"bytes", 1.5, {"nested": [1]}]
        layouts = {"records": wire.Record, "deltas": wire.Delta, "entries": wire.Entry}
        for name in fields.keys() & layouts.keys():
            children = wire.read_all(layouts[name], fields[name])
            fields[name] = pack(*(self.extend(child) + unknown for child in children))
        if "shared" in fields:
            fields["shared"] = pack(*(child + unknown for child in unpack(fields["shared"])))
        return list(fields.values())


class Conformance(unittest.TestCase):
    def test_plaintext(self):
        self.run_life_cycle(WatchedMember, "127.0.0.1", key=None)

    def test_encrypted(self):
        self.run_life_cycle(WatchedMember, "127.0.0.1", key=os.urandom(32))

    def test_ipv6(self):
        try:
            with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
                probe.bind(("::1", 0))
        except OSError:
            self.skipTest("SKIPPED: IPv6 is not available")
        self.run_life_cycle(WatchedMember, "::1", key=None)

    def test_unknown_fields_and_flags_are_ignored(self):
        self.run_life_cycle(FutureMember, "127.0.0.1", key=None)

    def test_the_last_agent_hands_over_its_shared_keys(self):
        self.start_member(WatchedMember, "127.0.0.1", key=None)
        agent = self.join_an_agent()
        with self.member.losing(wire.Rumor, wire.Heartbeat):
            agent.do("shared_set", key="last", value=1, wait=True)
        self.assertEqual(self.member.table.get("last"), 1)
        self.let_an_agent_leave(agent)

    def test_messages_are_transient(self):
        self.start_member(WatchedMember, "127.0.0.1", key=None)
        agent = self.start_agent()
        agent.do("publish", topic="news", value="before the join")
        self.member.join(agent.address)
        self.until(self.member.has_joined)
        copy = self.member.members[wire.parse_address(agent.address)]
        self.assertNotIn("grapevine/message/0", copy.entries)
        self.assertGreater(copy.omitted_up_to, 0)

        agent.do("publish", topic="news", value="after the join")
        self.until(lambda: copy.get("grapevine/message/1"))
        newcomer = self.start_agent(f"--seed={self.member.address}")
        self.assertEqual(newcomer.do("wait_joined")["alive"], 3)
        self.go_quiet(intervals=3)  # the checksums match, although every copy is different
        self.check_that_nothing_went_wrong()

    def run_life_cycle(self, member_type, host, key):
        self.start_member(member_type, host, key)
        first = self.join_an_agent()
        second = self.let_an_agent_join()
        self.exchange_keys(first)
        self.fetch_announced_entries(first)
        self.fetch_large_values(second)
        self.share_keys_by_rumor(first)
        self.share_large_values(second)
        self.share_keys_by_pull(first)
        self.send_unknown_shared_records()
        self.go_quiet(intervals=10)
        self.check_that_nothing_went_wrong()
        self.send_an_unknown_kind(first)
        self.refute(first)
        self.let_an_agent_leave(second)
        self.leave(first)

    # The steps

    def join_an_agent(self):
        agent = self.start_agent("--set=role=seed", "--zone=eu-1")
        agent.do("shared_set", key="early/agent", value=1)
        self.member.set_shared("early/member", 2)
        self.member.join(agent.address)
        self.until(self.member.has_joined)
        self.assertEqual(self.member.get(agent.address, "role"), "seed")
        self.assertEqual(self.member.table.get("early/agent"), 1)
        self.until(lambda: agent.saw("peer_alive"))
        agent.do("ping", peer="python", timeout_ms=TIMEOUT * 1000)
        return agent

    def let_an_agent_join(self):
        agent = self.start_agent(f"--seed={self.member.address}")
        self.assertEqual(agent.do("wait_joined")["alive"], 3)
        self.assertEqual(agent.do("get", peer=self.agents[0].address, key="role")["value"], "seed")
        self.assertEqual(agent.shared("early/agent"), 1)
        self.until(lambda: agent.shared("early/member") == 2)
        return agent

    def exchange_keys(self, agent):
        self.member.set("color", {"green": [0, 255, 0]})
        self.until_all(lambda each: each.saw("update", key="color", value={"green": [0, 255, 0]}))
        self.member.delete("color")
        self.until_all(lambda each: each.saw("delete", key="color"))
        for key in ("lasting", "brief"):
            self.member.set(key, 1, ttl=600_000)
            agent.do("set", key=key, value=2, ttl_ms=600_000)
        self.until_all(lambda each: each.saw("update", key="brief"))
        ttl = agent.do("get", peer="python", key="lasting")["ttl_ms"]
        self.assertAlmostEqual(ttl, 600_000, delta=60_000)
        self.until(lambda: self.member.get(agent.address, "brief") == 2)

        self.member.set("brief", 1, ttl=50)
        agent.do("set", key="brief", value=2, ttl_ms=50)
        agent.do("update", set={"a": 1, "b": 2}, delete=["role"])
        self.until_all(lambda each: each.saw("expire", key="brief"))
        wanted = {"brief": None, "lasting": 2, "a": 1, "b": 2, "role": None}
        self.until(lambda: {key: self.member.get(agent.address, key) for key in wanted} == wanted)

    def fetch_announced_entries(self, agent):
        """Act like a lazy link, and keep anti-entropy from helping."""
        me = self.member.me
        with self.member.losing(wire.Rumor):
            self.member.set("lazy", "fetched")
        announcement = wire.Delta(me.address, me.generation, me.max_version, b"", span=0)
        self.member.spread(deltas=self.member.encode_delta(announcement))
        with self.member.losing(wire.Compare, wire.Records):
            self.until(lambda: agent.saw("update", key="lazy", value="fetched"))

    def fetch_large_values(self, agent):
        agent.do("set", key="large", value=LARGE)
        self.until(lambda: self.member.get(agent.address, "large") == LARGE)
        self.member.set("large", LARGE[::-1])
        self.until_all(lambda each: each.saw("update", key="large", value=LARGE[::-1]))

    def share_keys_by_rumor(self, agent):
        with self.member.losing(wire.Pull):
            self.take_turns_writing(agent, "by-rumor", "small")
            self.member.delete_shared("early/agent")
            agent.do("shared_delete", key="early/member")
            agent.do("shared_set", key="brief", value=1, ttl_ms=200)
            self.until_all(lambda each: each.shared("early/agent") is None)
            self.until(lambda: self.member.table.get("early/member") is None)

    def share_large_values(self, agent):
        self.take_turns_writing(agent, "announced", LARGE)

    def share_keys_by_pull(self, agent):
        with self.member.losing(wire.Rumor):
            self.take_turns_writing(agent, "by-pull", "small")

    def send_unknown_shared_records(self):
        """The table sums will only match if the agents keep both records byte for byte."""
        now = time.time_ns() // 1000
        records = {
            "new-type": [9, now, 0, "python", 0, ["anything"]],
            "new-field": [wire.VALUE, now, 0, "python", 0, pack("known"), ["anything"]],
        }
        for key, record in records.items():
            entry = SharedEntry(key, pack(record), ttl=None)
            self.member.table.store(entry)
            self.member.spread_shared(entry)
        self.until_all(lambda each: each.shared("new-field") == "known")
        self.until_all(lambda each: each.shared("new-type") is None)

    def go_quiet(self, intervals):
        """Wait for a stretch with nothing but heartbeats, which must show the same state."""
        heartbeats = self.member.quiet_heartbeats
        everyone = len(self.agents)
        self.until(
            lambda: len(heartbeats) >= intervals * everyone and len(dict(heartbeats)) == everyone
        )
        for heartbeat in dict(heartbeats).values():
            self.assertEqual(heartbeat.fingerprint, self.member.fingerprint())
            self.assertEqual(heartbeat.table_sum, self.member.table.sum())

    def check_that_nothing_went_wrong(self):
        self.assertEqual(self.member.me.status, wire.ALIVE, "the member had to refute a suspicion")
        for agent in self.agents:
            self.assertFalse(agent.saw("peer_failed"))
            self.assertEqual(agent.refused(), {})

    def send_an_unknown_kind(self, agent):
        self.member.send_fields(wire.parse_address(agent.address), 99, ["anything"])
        self.until(lambda: agent.refused() == {"unknown_kind": 1})

    def refute(self, agent):
        accusation = self.member.me.record()._replace(generation=0, status=wire.FAILED)
        self.member.send(wire.parse_address(agent.address), wire.Records(pack(accusation)))
        self.until(lambda: self.member.me.status == 4 + wire.ALIVE)
        self.go_quiet(intervals=3)

    def let_an_agent_leave(self, agent):
        agent.do("leave")
        state = self.member.members[wire.parse_address(agent.address)]
        self.until(lambda: state.status % 4 == wire.LEFT)

    def leave(self, agent):
        self.member.leave()
        self.until(self.member.has_left)
        self.until(lambda: agent.saw("peer_left"))
        self.assertEqual(agent.refused(), {"unknown_kind": 1})

    # Helpers

    def start_member(self, member_type, host, key):
        self.member = member_type("python", host, key=key, interval=INTERVAL)
        self.addCleanup(self.member.socket.close)
        self.agents = []
        self.options = [
            f"--bind={wire.format_address(host, 0)}",
            f"--interval={INTERVAL * 1000:.0f}ms",
            "--detector-tolerance=30",  # a busy machine may pause any of the processes
        ]
        if key:
            key_file = self.enterContext(tempfile.NamedTemporaryFile(buffering=0))
            key_file.write(base64.b64encode(key))
            self.options.append(f"--key-file={key_file.name}")

    def start_agent(self, *options):
        agent = Agent([*self.options, *options], self.until)
        self.addCleanup(agent.kill)
        self.agents.append(agent)
        return agent

    def take_turns_writing(self, agent, key, value):
        agent.do("shared_set", key=key, value=["agent", value])
        self.until(lambda: self.member.table.get(key) == ["agent", value])
        self.member.set_shared(key, ["member", value])
        self.until_all(lambda each: each.shared(key) == ["member", value])

    def until(self, condition):
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            self.assertLess(time.monotonic(), deadline, "timed out")
            self.member.poll()

    def until_all(self, condition):
        self.until(lambda: all(map(condition, self.agents)))
