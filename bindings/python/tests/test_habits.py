"""What applications do to their process, and timeouts that never end."""

import ctypes
import math
import platform
import subprocess
import sys
import time

import pytest
from conftest import LONG, Agent
from grapevine import Node, attach

ENDLESS = [math.inf, sys.maxsize, sys.float_info.max]


@pytest.mark.parametrize("timeout", ENDLESS)
def test_attach_can_wait_forever(agent: Agent, timeout: float) -> None:
    for _ in range(10):
        with attach(agent.control, timeout) as node:
            assert node.members()
            node.watch("none").close()
            node.shared.watch("none").close()


@pytest.mark.parametrize("timeout", ENDLESS)
def test_every_wait_can_be_endless(node: Node, other: Node, timeout: float) -> None:
    other.serve("cmd:work", lambda call: {})
    assert node.wait_joined(timeout) and node.join([other.addr], timeout)
    node.wait_for("cmd:work", timeout=timeout)
    assert node.act("cmd:work", timeout=timeout) == {}
    assert len(node.act_all("cmd:work", timeout=timeout)) == 1
    node.ping("other", timeout=timeout)
    node.shared.set("k", 1, wait=True, timeout=timeout)
    assert len(node.shared.watch("k").initial(timeout)) == 1
    node.shared.delete("k", wait=True, timeout=timeout)
    node.topic("news").publish(1, timeout=timeout)
    assert node.subscribe().next(timeout)
    node.leave(timeout)


@pytest.mark.parametrize("offset", [-86_400, 86_400])
def test_calls_ignore_a_fake_clock(
    node: Node, monkeypatch: pytest.MonkeyPatch, offset: int
) -> None:
    node.serve("cmd:work", lambda call: {})
    now = time.time() + offset
    monkeypatch.setattr(time, "time", lambda: now)
    assert node.act("cmd:work", timeout=LONG) == {}


@pytest.mark.skipif(platform.machine() != "x86_64", reason="the constant depends on the CPU")
def test_rounding_mode_does_not_change_values() -> None:
    downward = 0x400
    fesetround = ctypes.CDLL(None).fesetround
    fesetround(downward)
    try:
        node = Node(set="initial=0.1")
        node["later"] = 0.1
    finally:
        fesetround(0)
    with node:
        assert (node["initial"], node["later"]) == (0.1, 0.1)


@pytest.mark.parametrize("start", ["Node()", "attach(sys.argv[1], 30)"])
def test_closed_standard_streams_are_not_reused(agent: Agent, start: str) -> None:
    source = f"""if True:
        import os, sys
        from grapevine import Node, attach
        os.closerange(0, 3)
        with {start}:
            null = os.stat(os.devnull)
            assert all(os.path.samestat(os.fstat(it), null) for it in range(3))
    """
    subprocess.run([sys.executable, "-c", source, agent.control], check=True, timeout=2 * LONG)
