"""The processes of one script: a client, its agent, and a peer that sees what really happens."""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import socket
import sys
import time
from pathlib import Path
from subprocess import DEVNULL, PIPE

from relay import Relay, now_ms

DRIVERS = Path(__file__).parent / "drivers"
COMMANDS = {
    "python": [sys.executable, DRIVERS / "python_driver.py"],
    "node": ["node", DRIVERS / "node_driver.js"],
    "cli": [sys.executable, DRIVERS / "cli_driver.py"],
}
# How long any step may take, in seconds.
STEP_TIME = 20
# No member is declared failed during a script, however busy the machine is.
SETTINGS = ["--interval=250ms", "--detector-tolerance=1000", "--listen=127.0.0.1:0"]


async def until(condition):
    while not condition():
        await asyncio.sleep(0.02)


class Connection:
    """The runner's own connection to an agent."""

    def __init__(self, reader, writer, on_event):
        self._writer = writer
        self._ids = itertools.count()
        self._replies = {}
        self._reading = asyncio.create_task(self._read(reader, on_event))

    def send(self, do, **fields):
        number = next(self._ids)
        self._writer.write(json.dumps({"id": number, "do": do, **fields}).encode() + b"\n")
        return number

    async def exchange(self, do, **fields):
        number = self.send(do, **fields)
        await until(lambda: number in self._replies)
        return self._replies.pop(number)

    async def request(self, do, **fields):
        reply = await self.exchange(do, **fields)
        assert "error" not in reply, f"the runner's {do} failed: {reply}"
        return reply

    def close(self):
        self._reading.cancel()
        self._writer.close()

    async def _read(self, reader, on_event):
        with contextlib.suppress(OSError):
            async for line in reader:
                form = json.loads(line)
                if "event" in form:
                    on_event(form)
                else:
                    self._replies[form["id"]] = form


class World:
    def __init__(self, directory, client):
        self.directory = directory
        self.client = client
        self.relay = Relay(f"{directory}/relay", f"{directory}/agent")
        self.agent = self.to_agent = self.peer = self.to_peer = self.driver = None
        # By the name of a request: what was asked and when, and how it ended.
        self.asked = {}
        self.outcomes = {}
        # What the client's watch or subscription has reported, and no step has checked yet.
        self.reports = []
        # The names of the calls and messages that have reached the peer.
        self.arrivals = []
        self.holds_calls = False
        self._held_calls = []
        self._address = "127.0.0.1:0"
        self._seed = None
        self._log = open(f"{directory}/log", "w")
        self._processes = []
        self._resources = contextlib.ExitStack()
        self._reserved_port = contextlib.ExitStack()

    async def start_peer(self):
        self.peer, self.to_peer = await self._start("peer", "--bind=127.0.0.1:0")
        self._seed = (await self.to_peer.request("health"))["peer"]
        await self.to_peer.request("serve", pattern="cmd:work")
        await self.to_peer.request("subscribe", topic="news")

    async def start_agent(self, *options):
        self._reserved_port.close()
        place = [f"--bind={self._address}", f"--seed={self._seed}"]
        self.agent, self.to_agent = await self._start("agent", *place, *options)
        self._address = (await self.to_agent.request("health"))["peer"]
        await self.relay.open()

    async def await_join(self):
        await self.to_agent.request("wait_joined", timeout_ms=STEP_TIME * 1000)
        await self.to_agent.request("wait_for", message="cmd:work", timeout_ms=STEP_TIME * 1000)

    def signal_agent(self, how):
        self.relay.close()
        self.agent.send_signal(how)

    async def await_exit(self):
        await self.agent.wait()
        # The next agent takes this one's place, so no other script may be assigned its port.
        host, port = self._address.split(":")
        holder = self._reserved_port.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        holder.bind((host, int(port)))

    async def start_client(self, patience):
        self.driver = await self._spawn(
            *COMMANDS[self.client], self.relay.path, str(patience), stdin=PIPE, stdout=PIPE
        )
        assert await self.driver.stdout.readline(), "the client could not attach"
        self._resources.callback(asyncio.create_task(self._read_driver()).cancel)

    def ask(self, request):
        self.asked[request["name"]] = {**request, "at_ms": now_ms()}
        self.driver.stdin.write(json.dumps(request).encode() + b"\n")

    def answer_calls(self):
        while self._held_calls and not self.holds_calls:
            self.to_peer.send("reply", call=self._held_calls.pop(), result={})

    async def runs(self, name):
        """How often a request has taken effect at the peer so far."""
        kind = self.asked[name]["do"]
        if kind in ("call", "publish"):
            return self.arrivals.count(name)
        if kind == "retire":
            retired = (await self.to_peer.request("services")).get("retired", [])
            return retired.count(f"cmd:old,name:{name}")
        history = await self.to_peer.request("shared_history", key=f"keys/{name}")
        return sum(change["writer"] == "agent" for change in history["changes"])

    async def settle(self):
        """Waits until every request that is ever going to run has reached the peer."""
        await until(lambda: all(sent.is_settled for sent in self.relay.sent))
        mark = f"mark {time.monotonic()}"
        await self.to_agent.request("shared_set", key="mark", value=mark, wait=True)
        await self.to_agent.request("publish", topic="news", value=mark)
        await until(lambda: mark in self.arrivals)

    async def close(self):
        self.relay.close()
        self._resources.close()
        self._reserved_port.close()
        for process in self._processes:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        for process in self._processes:
            await process.wait()
        self._log.close()

    async def _spawn(self, *command, stdin=DEVNULL, stdout=None):
        process = await asyncio.create_subprocess_exec(
            *command, stdin=stdin, stdout=stdout or self._log, stderr=self._log, process_group=0
        )
        self._processes.append(process)
        return process

    async def _start(self, name, *options):
        control = f"{self.directory}/{name}"
        identity = [f"--name={name}", f"--control={control}"]
        program = os.environ["GRAPEVINE"]
        process = await self._spawn(program, "agent", *identity, *SETTINGS, *options)
        while True:
            assert process.returncode is None, f"the {name} could not start"
            with contextlib.suppress(OSError):
                connection = Connection(*await asyncio.open_unix_connection(control), self._observe)
                self._resources.callback(connection.close)
                return process, connection
            await asyncio.sleep(0.02)

    def _observe(self, event):
        if event["event"] == "message":
            self.arrivals.append(event["value"])
        elif event["event"] == "call":
            self.arrivals.append(event["message"]["name"])
            self._held_calls.append(event["call"])
            self.answer_calls()

    async def _read_driver(self):
        async for line in self.driver.stdout:
            form = json.loads(line)
            if "report" in form:
                self.reports.append(form["report"])
            else:
                self.outcomes[form["name"]] = {**form, "at_ms": now_ms()}


async def pause(process):
    process.send_signal(signal.SIGSTOP)
    # A thread that is running on another core may get a little further.
    await until(lambda: os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG))
