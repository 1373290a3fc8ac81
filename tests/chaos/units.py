"""The processes. As under systemd, a unit is a process together with its children."""

import contextlib
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from plan import HOSTILE_DATA, WORKERS, patterns, workers_of
from routes import PIN, PINNED_MEMBERS

SOURCES = Path(__file__).resolve().parent / "workers"
SENECA = SOURCES.parents[1] / "seneca/node_modules/seneca-3"
GRAPEVINE = os.environ["GRAPEVINE"]


class Usage(NamedTuple):
    megabytes: int
    threads: int
    descriptors: int


def free_ports():
    """Yields ports below those that the system assigns, so that they stay free during a restart."""
    for port in random.sample(range(20_000, 32_000), 1000):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield port


PORTS = free_ports()


class Unit:
    def __init__(self, name, directory, settings, without=()):
        self.name = name
        self.directory = directory
        self.settings = settings
        self.without = without
        self.log = directory / f"{name}.log"
        self.process = None
        self.listen = f"127.0.0.1:{next(PORTS)}"
        self.starts = 0
        self.baseline = None

    def start(self):
        self.starts += 1
        self.baseline = None
        # Each start is a new member, which takes over its predecessor's port for calls. Its gossip
        # port is new, except for the seed's, so the predecessor stays listed until its failure is
        # detected.
        ports = {"listen": self.listen, "bind": "127.0.0.1:0"}
        settings = {"name": f"{self.name}-{self.starts}", **ports, **self.settings}
        settings["zone"] = WORKERS[workers_of(self.name)[0]].half
        if self.name in PINNED_MEMBERS:
            settings["pin"] = PIN
        worker = WORKERS.get(self.name)
        environment = {
            **{key: value for key, value in os.environ.items() if not key.startswith("GRAPEVINE_")},
            "CHAOS_WORKER": self.name if worker else "shell",
            "CHAOS_DATA": HOSTILE_DATA,
            "CHAOS_LEDGER": str(self.directory / "ledger"),
            "CHAOS_SETTINGS": " ".join(f"{key}={value}" for key, value in settings.items()),
            # Otherwise glibc keeps what was freed, which would look like a leak.
            "MALLOC_ARENA_MAX": "2",
            "MALLOC_MMAP_THRESHOLD_": "131072",
            "RUST_BACKTRACE": "0",
            "TMPDIR": str(self.directory),
        }
        if worker:
            command = worker_command(worker) + patterns(self.name)
            if worker.agent:
                environment["CHAOS_CONTROL"] = str(self.directory / f"{worker.agent}.sock")
            if worker.front_end.startswith("asyncio") and "async" not in self.without:
                environment["CHAOS_ASYNC"] = "1"
            if worker.front_end == "seneca":
                environment["CHAOS_SENECA"] = str(SENECA)
        else:
            command = self.agent_command(settings)
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log if worker else subprocess.DEVNULL,
                stderr=log,
                bufsize=0,
                start_new_session=True,
            )
        os.set_blocking(self.process.stdin.fileno(), False)

    def agent_command(self, settings):
        command = [GRAPEVINE, "agent", f"--control={self.control()}"]
        command += [f"--{re.sub('[._]', '-', key)}={value}" for key, value in settings.items()]
        if self.name == "agent-shell":
            handler = f"exec '{SOURCES}/worker.sh' handle"
            command += [f"--serve={pattern}={handler} '{pattern}'" for pattern in patterns("shell")]
        return command

    def control(self):
        return self.directory / f"{self.name}.sock"

    def ask(self, *arguments):
        """Runs a command of the CLI against this agent. Returns None if that fails."""
        command = [GRAPEVINE, *arguments, "--json", f"--control={self.control()}"]
        done = subprocess.run(command, capture_output=True, timeout=30)
        return json.loads(done.stdout) if done.returncode == 0 else None

    def send(self, command):
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(f"{command}\n".encode())

    def signal(self, number):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def terminate(self):
        """Sends SIGTERM as systemd does: by default to every process, but an agent's unit file
        has KillMode=mixed, which spares the commands that it runs."""
        if self.name in WORKERS:
            self.signal(signal.SIGTERM)
        else:
            self.process.terminate()

    def has_ended(self):
        return self.process.poll() is not None

    def destroy(self):
        if self.process:
            self.signal(signal.SIGKILL)
            self.process.wait()
            self.process.stdin.close()
            self.process = None

    def last_words(self):
        return self.log.read_text(errors="replace").splitlines()[-15:]

    def spreading_time(self, log_offset):
        """For how many seconds a leave was held up by slow round trips, according to the log."""
        waits = re.findall(rb"the leave has waited ([\d.]+)s", self.log.read_bytes()[log_offset:])
        return sum(map(float, waits))

    def usage(self):
        """Adds up the process and its dedicated agent, if it has one."""
        pages = threads = descriptors = 0
        pids = [self.process.pid]
        for pid in pids:
            with contextlib.suppress(OSError):
                process = Path(f"/proc/{pid}")
                pages += int((process / "statm").read_text().split()[1])
                threads += len(os.listdir(process / "task"))
                descriptors += len(os.listdir(process / "fd"))
                pids += (process / f"task/{pid}/children").read_text().split()
        return Usage(pages * os.sysconf("SC_PAGESIZE") >> 20, threads, descriptors)


def worker_command(worker):
    language = worker.front_end.removesuffix("-attached")
    if language in ("python", "asyncio"):
        return [sys.executable, str(SOURCES / "worker.py")]
    if language in ("node", "seneca"):
        # The limit turns a leak on the heap into a crash, and makes V8 collect its garbage.
        return ["node", "--max-old-space-size=128", str(SOURCES / "worker.js")]
    if language == "shell":
        return [str(SOURCES / "worker.sh")]
    return [os.environ[f"CHAOS_{language.upper()}_WORKER"]]
