import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
import threading
import time

import pytest

import grapevine

LONG = 30
LOCAL = "127.0.0.1:0"
ROOT = pathlib.Path(__file__).parents[3]
# The CLI that the wheel installed.
PROGRAM = pathlib.Path(sys.executable).with_name("grapevine")

for name in list(os.environ):
    if name.startswith("GRAPEVINE_") or name == "RUST_LOG":
        del os.environ[name]


def until(condition):
    end = time.monotonic() + LONG
    while not (result := condition()):
        assert time.monotonic() < end, "the condition does not become true"
        time.sleep(0.01)
    return result


def pause(process):
    """Waits until every thread has stopped. The signal alone lets them get a little further."""
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


def states(node):
    return {member.peer: member.state for member in node.members()}


def resources():
    """The number of Python threads and open descriptors."""
    return threading.active_count(), len(os.listdir("/dev/fd"))


def code_of(work, *arguments, **options):
    with pytest.raises(grapevine.Error) as raised:
        work(*arguments, **options)
    return raised.value.code


def free_port(host, kind=socket.SOCK_DGRAM):
    with socket.socket(type=kind) as probe:
        probe.bind((host, 0))
        return probe.getsockname()[1]


def free_address():
    """Avoids 127.0.0.1 where it can, because a node in another suite may get the port there."""
    try:
        return f"127.0.0.2:{free_port('127.0.0.2')}"
    except OSError:  # macOS has no other loopback address.
        return f"127.0.0.1:{free_port('127.0.0.1')}"


class Agent:
    def __init__(self, folder, seed):
        self.control, self.bind, self.seed = f"{folder}/control", free_address(), seed
        self.start()

    def start(self, *more):
        options = ["--bind", self.bind, "--listen", LOCAL, "--seed", self.seed, "--name", "subject"]
        command = [PROGRAM, "agent", "--control", self.control, *options, *more]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL)

    def crash(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def other():
    """Another member of the cluster."""
    node = grapevine.Node(listen=LOCAL, name="other")
    yield node
    node.stop()


@pytest.fixture
def agent(other):
    with tempfile.TemporaryDirectory() as folder:
        agent = Agent(folder, other.addr)
        yield agent
        agent.crash()


@pytest.fixture(params=["embedded", "attached"])
def node(request, other):
    """Both kinds of node pass the same tests."""
    if request.param == "embedded":
        node = grapevine.Node(listen=LOCAL, seed=other.addr, name="subject")
    else:
        node = grapevine.attach(request.getfixturevalue("agent").control, LONG)
    assert node.wait_joined(LONG)
    yield node
    node.stop()


@pytest.fixture
def program():
    """Starts a Python program, with its output in text mode."""
    started = []

    def start(source, *arguments):
        command = [sys.executable, "-u", "-c", textwrap.dedent(source), *map(str, arguments)]
        pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        started.append(subprocess.Popen(command, text=True, **pipes))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()
