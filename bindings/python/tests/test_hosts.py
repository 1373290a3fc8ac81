"""The package inside other people's programs."""

import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import LONG, code_of, states, until

START = "import grapevine, os, sys, threading, time\nnode = grapevine.Node(seed=sys.argv[1])\n"


@pytest.mark.parametrize(
    "waiting",
    [
        "node.act('cmd:slow')",
        "node.wait_for('cmd:none')",
        "node.join(['127.0.0.1:1'])",
        "node.watch('none').next(None)",
        "peer = grapevine.Node(); writer = grapevine.Node(seed=peer.addr); writer.wait_joined(); "
        "peer.stop(); writer.shared.set('k', 1, wait=True, timeout=60)",
        "grapevine.Node(seed='127.0.0.1:1').topic('t').publish(1, timeout=60)",
    ],
)
def test_ctrl_c_ends_a_wait(program, other, waiting):
    with other.offer("cmd:slow"):
        host = program(
            START + "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"
            f"node.wait_for('cmd:slow')\ntry: print(); {waiting}\n"
            "except KeyboardInterrupt: print('interrupted'); os._exit(0)",
            other.addr,
        )
        host.stdout.readline()
        time.sleep(0.2)
        host.send_signal(signal.SIGINT)
        assert host.communicate(timeout=10)[0] == "interrupted\n"


@pytest.mark.parametrize("kind", ["Node(seed=sys.argv[1])", "attach(sys.argv[2])"])
def test_greenlets_wait_side_by_side_with_many_open_files(program, other, agent, kind):
    source = f"""
    from gevent import monkey, spawn; monkey.patch_all()
    import grapevine, os, resource, sys
    resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
    files = [open(os.devnull) for _ in range(1100)]
    node = grapevine.{kind}
    node.wait_for("cmd:slow")
    print([it.get() for it in [spawn(node.act, "cmd:slow") for _ in range(8)]])
    """
    with other.offer("cmd:slow") as calls:
        host = program(source, other.addr, agent.control)
        # No call is answered before all have arrived.
        for call in [calls.next(LONG) or pytest.fail("a call is missing") for _ in range(8)]:
            call.answer([])
        assert host.communicate(timeout=LONG)[0] == f"{[[]] * 8}\n" and host.returncode == 0


CROWDS = {
    "soon": "results = [it.result() for it in [node.act_soon(*call) for call in calls]]",
    "threads": "results = ThreadPoolExecutor(200).map(lambda call: node.act(*call), calls)",
    "asyncio": "results = asyncio.run(gather())",
}


@pytest.mark.parametrize("crowd, count", [("soon", 1000), ("asyncio", 1000), ("threads", 200)])
def test_many_pending_calls_fit_in_256_descriptors(program, other, crowd, count):
    source = f"""
import asyncio, resource
from concurrent.futures import ThreadPoolExecutor
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
files = [open(os.devnull) for _ in range(180)]
node.wait_for("cmd:slow")
calls = [("cmd:slow", dict(n=n), 60) for n in range({count})]
async def gather():
    return await asyncio.gather(*(node.act_async(*call) for call in calls))
{CROWDS[crowd]}
print(list(results) == [[n] for n in range({count})])
"""
    with other.offer("cmd:slow") as offer:
        host = program(START + source, other.addr)
        # No call is answered before all have arrived.
        calls = [offer.next(LONG) or pytest.fail("a call is missing") for _ in range(count)]
        random.shuffle(calls)
        for call in calls:
            call.answer([call.message["n"]])
        assert host.communicate(timeout=LONG)[0] == "True\n"


def test_node_at_its_limit_of_calls_tells_the_truth_and_still_leaves(program, other):
    source = """
node.wait_for("cmd:slow")
pending = [node.act_soon("cmd:slow", timeout=60) for _ in range(1024)]
try: node.shared.set("k", 1, wait=True)
except grapevine.Error as error: print(node.addr, error.code, error.not_run, node.shared["k"])
node.leave(2)
"""
    with other.offer("cmd:slow"):
        peer, *outcome = program(START + source, other.addr).communicate(timeout=LONG)[0].split()
        assert outcome == ["not_replicated", "False", "1"]
        until(lambda: states(other).get(peer) == "left")


def test_every_waiter_of_a_call_gets_its_result(node):
    with node.offer("cmd:slow") as calls, ThreadPoolExecutor(40) as threads:
        pending = node.act_soon("cmd:slow")
        results = [threads.submit(pending.result, LONG) for _ in range(40)]
        calls.next(LONG).answer([1])
        assert [it.result() for it in results] == [[1]] * 40


def test_wait_for_an_action_ends_with_the_node(other):
    other.leave()
    assert code_of(other.wait_for, "cmd:none", LONG) == "stopped"


@pytest.mark.parametrize(
    "run",
    [
        "work()",
        "worker.start()",
        "ThreadPoolExecutor().submit(worker.start).result()",
        "get_context('fork').Process(target=lambda: Thread(target=work_late).start()).start()",
    ],
)
def test_normal_exit_leaves(program, other, run):
    source = f"""
    import grapevine, sys
    from concurrent.futures import ThreadPoolExecutor
    from multiprocessing import get_context
    from threading import Thread, main_thread
    def work():
        node = grapevine.Node(seed=sys.argv[1])
        node.wait_joined()
        print(node.addr)
    def work_late():
        main_thread().join()
        work()
    worker = get_context("fork").Process(target=work)
    {run}
    """
    peer = program(source, other.addr).communicate(timeout=LONG)[0].strip()
    until(lambda: states(other).get(peer) in ("left", "failed"))
    assert states(other)[peer] == "left"


@pytest.mark.parametrize("chosen", ["inherited", "grapevine.attach(sys.argv[1])"])
def test_exiting_worker_finishes_its_threads_and_calls(program, agent, other, chosen):
    source = f"""
    import grapevine, multiprocessing, sys, threading, time
    inherited = grapevine.attach(sys.argv[1])
    called = threading.Event()
    def work():
        node = {chosen}
        def handle(call):
            called.set()
            while node.is_ready():
                time.sleep(0.01)
            return ["done"]
        def serve():
            threading.main_thread().join()
            node.serve("cmd:last", handle)
            called.wait({LONG})
        node.serve("cmd:first", handle)
        threading.Thread(target=serve).start()
    multiprocessing.get_context("fork").Process(target=work).start()
    """
    program(source, agent.control)
    assert other.wait_for("cmd:last", LONG)
    assert other.act("cmd:last", timeout=LONG) == ["done"]


def test_worker_reports_its_exception_before_it_waits_for_threads(program):
    source = """
    import grapevine, io, multiprocessing, sys, threading
    def linger():
        threading.main_thread().join()
        print("ZeroDivisionError" in sys.stderr.getvalue())
    def work():
        grapevine.Node()
        sys.stderr = io.StringIO()
        threading.Thread(target=linger).start()
        1 / 0
    multiprocessing.get_context("fork").Process(target=work).start()
    """
    assert program(source).communicate(timeout=LONG)[0] == "True\n"


def test_writing_to_a_dead_agent_raises_no_sigpipe(program, agent):
    source = """
    import grapevine, signal, socket, sys
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    node = grapevine.attach(sys.argv[1])
    # As if the agent had died right before the write.
    link = node._member._link()
    format_request = grapevine._link.Request.format
    def break_once(request):
        grapevine._link.Request.format = format_request
        link.connection.socket.shutdown(socket.SHUT_RDWR)
        return format_request(request)
    grapevine._link.Request.format = break_once
    node.health()
    """
    assert program(source, agent.control).wait(LONG) == 0


def test_forked_child_is_refused_and_leaves_its_parent_alone(program, other):
    source = """
import socket
events = node.subscribe()
node.wait_joined()
if os.fork() == 0:
    for use in (node.find, events.next, grapevine.Node):
        try: use()
        except grapevine.Error as error: print(error.code)
    del events, node
    sys.exit(0)
print(os.wait()[1], node.health())
address, (wait, _) = ("127.0.0.1", int(node.addr.split(":")[1])), os.pipe()
started, starts = os.pipe()
if os.fork() == 0:
    os.close(_), os.write(starts, b"1"), os.read(wait, 1), os._exit(0)
os.read(started, 1)
node.stop()
socket.socket(type=socket.SOCK_DGRAM).bind(address)
"""
    host = program(START + source, other.addr)
    assert host.communicate(timeout=LONG)[0] == "forked\n" * 3 + "0 joined\n"
    assert host.returncode == 0


def test_debug_lines_reach_the_logger_of_their_subject(program, other):
    host = program(
        "import logging, sys\n"
        "logging.basicConfig(stream=sys.stdout, format='%(levelname)s %(name)s')\n"
        "logging.getLogger('grapevine.join').setLevel(logging.DEBUG)\n"
        + START
        + "node.wait_joined()",
        other.addr,
    )
    lines = host.communicate(timeout=LONG)[0].splitlines()
    assert {line for line in lines if "DEBUG" in line} == {"DEBUG grapevine.join"}


def test_log_handler_can_use_the_node_that_warns(program, agent):
    source = """
    import grapevine, logging, signal, sys
    class Handler(logging.Handler):
        def emit(self, record):
            node["warning"] = record.getMessage()
            print(node["warning"])
    logging.basicConfig(handlers=[Handler()])
    node = grapevine.attach(sys.argv[1], 30)
    node["notes"] = "x" * 2000
    signal.alarm(30)
    input("ready\\n")
    """
    host = program(source, agent.control)
    host.stdout.readline()
    agent.crash()
    agent.start("--limits-value-bytes", "1000")
    assert host.stdout.readline().startswith("cannot restore `notes`")


@pytest.mark.parametrize("waiting", ["node.members()", "node.act('a:1')"])
def test_finalizer_cannot_hang_a_connection(program, agent, waiting):
    source = f"""
    import gc, grapevine, sys, threading
    node = grapevine.attach(sys.argv[1], 30)
    has_raised = threading.Event()
    def finalize(*_):
        if threading.current_thread().name == "grapevine" and not has_raised.is_set():
            try: {waiting}
            except RuntimeError: has_raised.set()
    gc.callbacks.append(finalize)
    gc.set_threshold(1)
    while not has_raised.is_set():
        node.members()
    print(node.members() != [])
    """
    assert program(source, agent.control).communicate(timeout=LONG)[0] == "True\n"


def test_request_ends_although_a_finalizer_waits_for_its_lock(program, agent):
    source = """
    import gc, grapevine, sys, threading
    grapevine.attach(sys.argv[1], 30).close()
    node = grapevine.attach(sys.argv[1], 2)
    lock = threading.RLock()
    def finalize(*_):
        with lock: pass
    gc.callbacks.append(finalize)
    gc.set_threshold(1)
    try:
        with lock:
            while True: node.members()
    except grapevine.Error as error: print(error.code)
    """
    assert program(source, agent.control).communicate(timeout=LONG)[0] == "no_agent\n"


def test_finalizer_cannot_wait_for_a_call_on_the_thread_of_an_offer(program, agent):
    source = """
    import gc, grapevine, sys, threading
    node = grapevine.attach(sys.argv[1], 30)
    calls = node.offer("a:1")
    has_raised = threading.Event()
    def finalize(*_):
        if calls._source._link.is_own_thread() and not has_raised.is_set():
            try: node.act("a:1", timeout=60)
            except RuntimeError: has_raised.set()
    gc.callbacks.append(finalize)
    gc.set_threshold(1)
    node.tell_all("a:1", {"rows": [[]] * 1000})
    print(has_raised.wait(30))
    node.stop()
    """
    assert program(source, agent.control).communicate(timeout=LONG)[0] == "True\n"


def test_exit_while_a_daemon_thread_opens_and_closes_nodes(program):
    """Before 3.14, Python ends such a thread with `pthread_exit`, if it is in the library then."""
    source = """
        import contextlib, grapevine, threading, time
        def work():
            while True:
                with contextlib.suppress(Exception):
                    grapevine.Node().close()
        threading.Thread(target=work, daemon=True).start()
        time.sleep(0.2)
    """
    assert {program(source).wait(LONG) for _ in range(25)} == {0}
