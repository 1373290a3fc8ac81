"""What a close, a cancellation, a fork or an exit leaves behind for the application."""

import asyncio
import contextlib
import gc
import signal
import socket
import time
import weakref

import pytest
import uvloop
from conftest import LOCAL, LONG, code_of, pause, resources, until

from grapevine import Error, Node, _waiting, attach

each_loop = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
KINDS = ["Node()", "attach(sys.argv[1])"]


async def first(stream):
    async for item in stream:
        return item


async def started(coroutine):
    task = asyncio.create_task(coroutine)
    await asyncio.sleep(0)
    return task


async def cancel(*tasks):
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


@each_loop
def test_closed_stream_spares_the_next_owner_of_its_descriptor(node, run):
    async def main():
        stream = node.topic("news").subscribe()
        number = stream.fileno()
        reader = await started(first(stream))
        stream.close()
        with contextlib.ExitStack() as stack:
            pairs = [[stack.enter_context(it) for it in socket.socketpair()] for _ in range(20)]
            readable = asyncio.Event()
            asyncio.get_running_loop().add_reader(number, readable.set)
            stack.callback(asyncio.get_running_loop().remove_reader, number)
            await cancel(reader)
            for end in sum(pairs, []):
                end.send(b"1")
            await asyncio.wait_for(readable.wait(), LONG)

    run(main())


@pytest.mark.parametrize("kind", KINDS)
def test_greenlet_waits_without_a_duplicate_and_spares_the_next_owner(program, agent, kind):
    source = f"""
    from gevent import monkey, sleep, spawn; monkey.patch_all()
    import grapevine, os, socket, sys
    stream = grapevine.{kind}.topic("news").subscribe()
    before = set(os.listdir("/dev/fd"))
    reader = spawn(stream.next, None)
    sleep(0.1)
    print(set(os.listdir("/dev/fd")) - before)
    stream.close()
    ends = [end for _ in range(20) for end in socket.socketpair()]
    receivers = [spawn(end.recv, 1) for end in ends]
    reader.get()
    [end.send(b"!") for end in ends]
    print(set(it.get() for it in receivers))
    """
    assert program(source, agent.control).communicate(timeout=LONG)[0] == "set()\n{b'!'}\n"


@each_loop
def test_canceled_reader_does_not_hold_up_another(node, run, monkeypatch):
    async def main():
        stream = node.topic("news").subscribe()
        readers = [await started(first(stream)) for _ in range(2)]
        await cancel(readers[1])
        node.topic("news").publish(1)
        assert (await asyncio.wait_for(readers[0], LONG)).value == 1

    monkeypatch.setattr(_waiting, "STEP", 2 * LONG)
    run(main())


@each_loop
def test_canceled_waits_free_their_quota(node, run, monkeypatch):
    async def main():
        for _ in range(21):
            waits = [await started(node.wait_for_async("cmd:none", 600)) for _ in range(50)]
            node.health()  # an agent now has them all
            await cancel(*waits)

    def can_wait():
        with contextlib.suppress(Error):
            return not node.wait_for("cmd:none", 0.01)

    monkeypatch.setattr(_waiting, "WAIT_STEP", 600)
    run(main())
    until(can_wait)


def test_write_that_is_canceled_during_an_outage_is_dropped(agent):
    async def main():
        await cancel(await started(node.shared.set_async("k", 1, timeout=None)))

    with attach(agent.control, 10 * LONG) as node:
        agent.crash()
        until(lambda: not node._member._link().connection)
        asyncio.run(main())
        until(lambda: not any(request.is_work for request in node._member._requests()))


def test_failed_call_does_not_keep_its_callers_variables(node):
    def handle(body):
        with contextlib.suppress(Error):
            pending.result()
        return weakref.ref(body)

    pending = node.act_soon("cmd:missing")
    body = handle(set())
    gc.collect()
    assert body() is None and code_of(pending.result) == "act_not_found"


@pytest.mark.parametrize("is_canceled", [False, True])
def test_node_that_has_left_is_freed(other, is_canceled):
    async def leave(node):
        task = await started(node.leave_async())
        await (cancel(task) if is_canceled else task)

    def is_freed():
        gc.collect()
        return not reference() and all(now <= then for now, then in zip(resources(), before))

    before = resources()
    node = Node(listen=LOCAL, seed=other.addr)
    calls = node.serve("cmd:work", first)
    asyncio.run(leave(node))
    reference = weakref.ref(node)
    del node
    until(is_freed)
    assert calls.next() is None


def test_wait_that_is_sent_again_keeps_its_deadline(agent):
    with attach(agent.control, LONG) as node:
        request = node._member.wait_for("cmd:none", 60_000)
        time.sleep(0.01)
        assert int(request.format().rpartition(":")[2]) < 60_000


def test_key_whose_write_timed_out_returns_after_a_restart(agent):
    with attach(agent.control, LONG) as node:
        node["role"] = "old"
        pause(agent.process)
        node._member.reply_time = 0.1
        assert code_of(node.set, "role", "new") == "no_agent"
        node._member.reply_time = LONG
        agent.process.send_signal(signal.SIGCONT)
        until(lambda: node["role"] == "new")
        agent.crash()
        agent.start()
        until(lambda: node.get("role") == "new")


def test_failed_write_keeps_a_deferred_announcement(agent):
    def is_announced():
        with contextlib.suppress(Error):
            return node.get("role") == "old"

    agent.crash()
    with attach(agent.control, required=False) as node:
        node.announce("role", "old")
        assert code_of(node.set, "role", "new") == "no_agent"
        agent.start()
        until(is_announced)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])
def test_daemon_keeps_the_descriptors_that_replace_ours(program, agent, kind, fork):
    source = f"""
    import atexit, ctypes, gc, grapevine, os, socket, sys, time
    async def handle(call): pass
    node = grapevine.{kind}
    opened = [node.serve("cmd:a", handle), node.offer("cmd:b"), node.watch()]
    opened.append(node.act_soon("cmd:b", timeout=60))
    [it.fileno() for it in opened]
    # A fork from C is only safe while no thread has asked for the GIL.
    sys.setswitchinterval(100)
    time.sleep(0.1)
    if {fork}():
        os._exit(0)
    os.closerange(3, 100)
    own = [end for _ in range(50) for end in socket.socketpair()]
    opened[0].close()
    del opened
    gc.collect()
    atexit._run_exitfuncs()
    [end.send(b"!") for end in own]
    print(set(end.recv(9) for end in own))
    os._exit(0)
    """
    assert program(source, agent.control).communicate(timeout=LONG)[0] == "{b'!'}\n"


SLOW_LOG = """
import grapevine, io, logging, os, sys, threading, time
writing = threading.Event()
class Slow(io.RawIOBase):
    def writable(self): return True
    def write(self, data):
        writing.set()
        time.sleep(0.2)
        return os.write(1, data)
sys.stderr = io.TextIOWrapper(io.BufferedWriter(Slow()))
node = grapevine.Node()
calls = node.offer("cmd:warns")
writing.wait()
"""


@pytest.mark.parametrize("ending", ["leave", "close"])
def test_warning_is_written_before_a_shutdown_returns(program, ending):
    host = program(SLOW_LOG + f"node.{ending}(); os._exit(0)")
    assert "set `listen`" in host.communicate(timeout=LONG)[0]


def test_child_can_use_the_stream_that_we_were_logging_to(program):
    source = f"""
if not os.fork():
    import signal; signal.alarm({LONG})
    print("from the child", file=sys.stderr, flush=True)
os._exit(0)
"""
    assert "from the child" in program(SLOW_LOG + source).communicate(timeout=LONG)[0]


def test_blocked_log_does_not_stop_the_gossip_and_its_stream_is_left_alone(program, other):
    source = """
    import grapevine, logging, sys, threading
    class Blocked(logging.Handler):
        stream = property(lambda _: print("inspected"))
        def emit(self, record):
            print("blocked")
            threading.Event().wait()
    logging.basicConfig(handlers=[Blocked()])
    node = grapevine.Node(seed=sys.argv[1])
    calls = node.offer("cmd:warns")
    node["answer"] = node.watch("question").next(None)[1].value
    input()
    """
    host = program(source, other.addr)
    assert host.stdout.readline() == "blocked\n"
    other["question"] = 1
    until(lambda: other.find("answer"))
