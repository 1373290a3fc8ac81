"""Conditions, notes and deadlines of shared writes."""

import asyncio
import contextlib
import ctypes
import json
import os
import pickle
import queue
import re
import signal
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import grapevine
import pytest
from conftest import LONG, ROOT, code_of, free_address, pause, until
from grapevine import Error, Node, Removal, attach

ROWS = json.loads((ROOT / "tests/front_ends.json").read_bytes())["conditions"]


def error_of(work, *arguments, **options):
    with pytest.raises(Error) as raised:
        work(*arguments, **options)
    return raised.value


def example(binding, language):
    guide = (ROOT / f"bindings/{binding}/README.md").read_text()
    return re.search(f"### Editing a key safely.*?```{language}\n(.*?)```", guide, re.S)[1]


def check_conditions(write, read):
    """`write` returns an error's code and `not_run`, and `read` the key's value and version."""
    previous = None
    for row in ROWS:
        _, current = read()
        version = row.get("if_version")
        version = {"current": current, "previous": previous}.get(version, version)
        failure = write(row, version)
        assert failure == ((row["error"], True) if "error" in row else None), row
        value, new = read()
        assert value == row["after"] and (new == current) == ("error" in row), row
        if not failure:
            previous = current


def test_conditions(node):
    def write(row, version):
        condition = {"if_absent": True} if row.get("if_absent") else {}
        if version is not None:
            condition["if_version"] = version
        try:
            if row["do"] == "shared_delete":
                return node.shared.delete("k", **condition)
            written = node.shared.set("k", row["value"], **condition)
            assert written.version == read()[1]
        except Error as error:
            assert error.text.count("nothing was written") == 1
            return error.code, error.not_run

    def read():
        entry = node.shared.entry("k")
        return (entry.value, entry.version) if entry else (None, None)

    check_conditions(write, read)


class Edit(ctypes.Structure):
    _fields_ = [
        ("if_version", ctypes.c_char_p),
        ("if_absent", ctypes.c_int),
        ("is_json", ctypes.c_int),
        ("others", ctypes.c_uint64 * 11),
    ]


@pytest.mark.skipif("LD_LIBRARY_PATH" not in os.environ, reason="needs the C library")
def test_conditions_in_c():
    c = ctypes.CDLL("libgrapevine.so.0")
    c.gv_start.restype = ctypes.c_void_p
    c.gv_error_code.restype = ctypes.c_char_p
    c.gv_shared_get_entry.restype = ctypes.POINTER(ctypes.c_char_p)
    node = ctypes.c_void_p(c.gv_start(None))

    def write(row, version):
        encoded = None if version is None else version.encode()
        edit = ctypes.byref(Edit(encoded, row.get("if_absent", False), is_json=True))
        if row["do"] == "shared_delete":
            result = c.gv_shared_delete_with(node, b"k", edit, -1)
        else:
            result = c.gv_shared_set_with(node, b"k", json.dumps(row["value"]).encode(), edit, -1)
        return (c.gv_error_code().decode(), c.gv_error_not_run()) if result else None

    def read():
        entry = c.gv_shared_get_entry(node, b"k")
        return (json.loads(entry[3]), entry[9].decode()) if entry else (None, None)

    check_conditions(write, read)
    c.gv_close(node)


def lose(write, has_key, join):
    """Lets a rival beat a write that is waiting for a copy, and returns the write's error.

    The rival may confirm the write before its own arrives, so this can take several keys.
    """
    for key in map(str, range(20)):
        with ThreadPoolExecutor() as pool:
            writing = pool.submit(write, key)
            until(partial(has_key, key))
            rival = Node()
            rival.shared[key] = "theirs"
            join(rival.addr)
            error = writing.result(LONG)
            rival.stop()
        if error:
            return error
    pytest.fail("every write was confirmed")


def test_write_that_loses_while_it_waits_is_overwritten(node, other):
    def write(key):
        try:
            node.shared.set(key, 1, if_absent=True, wait=True, timeout=LONG)
        except Error as error:
            return error

    other.stop()
    error = lose(write, lambda key: key in node.shared, node.join)
    assert error.code == "overwritten" and not error.not_run
    assert error.text.endswith("only if it is missing")


@pytest.mark.skipif("LD_LIBRARY_PATH" not in os.environ, reason="needs the C library")
def test_write_that_loses_while_it_waits_is_overwritten_in_c(other):
    c = ctypes.CDLL("libgrapevine.so.0")
    c.gv_start.restype = c.gv_shared_get.restype = ctypes.c_void_p
    c.gv_error_code.restype = c.gv_error.restype = ctypes.c_char_p
    node = ctypes.c_void_p(c.gv_start(None))

    def join(address):
        seeds = (ctypes.c_char_p * 2)(address.encode(), None)
        assert c.gv_join(node, seeds, LONG * 1000) >= 0

    def write(key):
        edit = ctypes.byref(Edit(if_absent=True))
        if c.gv_shared_set_with(node, key.encode(), b"mine", edit, LONG * 1000):
            return c.gv_error_code(), c.gv_error_not_run(), c.gv_error()

    join(other.addr)
    other.stop()
    code, not_run, text = lose(write, lambda key: c.gv_shared_get(node, key.encode()), join)
    assert (code, not_run) == (b"overwritten", 0) and text.endswith(b"only if it is missing")
    c.gv_close(node)


def test_seed_that_has_started_alone_refuses_if_absent_without_waiting(agent):
    agent.crash()
    agent.seed = free_address()
    agent.start("--seed", agent.bind)
    bind = free_address()
    with Node(bind=bind, seed=[bind, agent.seed]) as own, attach(agent.control, LONG) as attached:
        for node in own, attached:
            error = error_of(node.shared.set, "k", 1, if_absent=True, timeout=None)
            assert error.code == "not_joined" and error.not_run and "started alone" in error.text
            node.shared["k"] = 1


def test_guide_loses_no_edit(node):
    names = {"grapevine": grapevine}
    exec(example("python", "python"), names)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(partial(names["block"], node), range(100)))
    assert sorted(node.shared["blocked"]) == list(range(100))


def test_guide_keeps_the_rest_and_is_safe_to_repeat(node, other):
    names = {"grapevine": grapevine}
    exec(example("python", "python"), names)
    node.shared.set("blocked", [2**63 + 1], ttl=3600)
    for _ in range(2):
        names["block"](node, "mallory")
        entry = other.shared.entry("blocked")
        assert entry.value == [2**63 + 1, "mallory"] and 3000 < entry.ttl < 3700


@pytest.mark.skipif("PKG_CONFIG_PATH" not in os.environ, reason="needs the C library")
def test_guide_in_c(tmp_path):
    headers = "".join(f"#include <{it}.h>\n" for it in ["grapevine", "stdio", "stdlib", "string"])
    main = """
    int main(void) {
        gv_node *node = gv_start(NULL);
        gv_shared_set_json(node, "limit", "5", 0, -1);
        if (raise_limit(node) || gv_shared_get_entry(node, "limit")->ttl != -1) return 1;
        gv_shared_set_json(node, "limit", "5", 3600000, -1);
        if (raise_limit(node) || gv_shared_get_entry(node, "limit")->ttl < 3000000) return 2;
        return strcmp(gv_shared_get(node, "limit"), "15");
    }
    """
    (tmp_path / "edit.c").write_text(headers + example("c", "c") + main)
    script = "cc -Wall -Werror edit.c $(pkg-config --cflags --libs grapevine) && ./a.out"
    subprocess.run(script, shell=True, cwd=tmp_path, check=True, timeout=2 * LONG)


def test_entries_have_versions_notes_and_removals(node, other):
    with node.shared.watch() as watch:
        written = asyncio.run(node.shared.set_async("k", 1, note="why", wait=True, timeout=LONG))
        for entry in watch.next(LONG)[1], other.shared.entry("k"):
            entry = pickle.loads(pickle.dumps(entry))
            assert (entry.version, entry.note, entry.removal) == (written.version, "why", None)
            assert entry == ("k", 1, None, "subject", entry.written)
        asyncio.run(other.shared.delete_async("k", if_version=written.version, note="unused"))
        removal = Removal("deleted", "other", pytest.approx(time.time(), abs=600), "unused")
        assert watch.next(LONG)[1].removal == removal
        node.shared.set("k", 2, ttl=2)
        assert [watch.next(LONG)[1].removal for _ in range(2)] == [None, Removal("expired")]


def test_invalid_options_write_nothing(node):
    with pytest.raises(ValueError, match="not both"):
        node.shared.set("k", 1, if_version="", if_absent=True)
    with pytest.raises(TypeError, match="if_version"):
        node.shared.set("k", 1, if_version=0)
    error = error_of(node.shared.set, "k", 1, note="x" * 129)
    assert error.code == "note_too_long" and error.not_run
    assert "k" not in node.shared


def test_version_of_none_is_refused_rather_than_ignored(node):
    shared = node.shared
    written = shared.set("k", 1, if_version=None, if_absent=True)
    for write in [
        lambda: shared.set("k", 2, if_version=None),
        lambda: shared.delete("k", if_version=None),
        lambda: asyncio.run(shared.set_async("k", 2, if_version=None)),
        lambda: asyncio.run(shared.delete_async("k", if_version=None)),
    ]:
        with pytest.raises(TypeError, match="if_absent"):
            write()
    assert shared.entry("k").version == written.version


def test_timeout_of_zero_still_writes(node):
    node.shared.set("k", 1, timeout=0)
    assert node.shared["k"] == 1


def test_embedded_write_before_the_join_is_not_made():
    node = Node(seed="127.0.0.1:1")
    error = error_of(node.shared.set, "k", 1, timeout=0.05)
    node.stop()
    assert error.code == "not_joined" and error.not_run and "nothing was written" in error.text


def test_copy_has_the_version_of_a_write_that_kept_the_value(agent):
    with attach(agent.control, LONG) as node:
        node.shared["k"] = 1
        assert node.shared["k"] == 1
        written = node.shared.set("k", 1, note="again")
        assert node.shared["k"] == 1
        agent.crash()
        entry = node.shared.entry("k")
        assert (entry.version, entry.note) == (written.version, "again")


@pytest.mark.parametrize(("patience", "timeout"), [(100 * LONG, 0.1), (2, 3)])
def test_abandoned_write_does_not_start_when_the_agent_thaws(agent, patience, timeout):
    with attach(agent.control, LONG) as first:
        first.shared.set("k", "off", timeout=LONG)
    with attach(agent.control, patience) as node:
        pause(agent.process)
        error = error_of(node.shared.set, "k", "on", timeout=timeout)
        assert error.code == "no_agent"
        assert ("nothing was written" if error.not_run else "may have been made") in error.text
        agent.process.send_signal(signal.SIGCONT)
        until(lambda: not node._member.is_down())
        assert node.shared["k"] == "off"


def test_writes_wait_in_order_for_a_join_that_outlasts_the_patience(agent):
    async def main():
        writes = [node.shared.set_async("k", number, timeout=LONG) for number in range(5)]
        writing = asyncio.gather(*writes)
        await asyncio.sleep(2)
        with Node(bind=agent.seed):
            written = await writing
            assert node.shared.entry("k").version == written[-1].version

    agent.crash()
    agent.seed = free_address()
    agent.start()
    attach(agent.control, LONG).close()
    with attach(agent.control, 2) as node:
        asyncio.run(main())


class FakeAgent:
    """Answers health checks by itself, and leaves the writes to the test."""

    def __init__(self, path):
        self.path = path
        self.health = {"health": "ready", "call_timeout_ms": 1, "peer": "a", "name": "a"}
        self.health.update(ready=True, features=["routes"])
        self.is_silent = False
        self.writes = queue.Queue()
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(path)
        self.listener.listen()
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        with contextlib.suppress(OSError):
            while True:
                self.connection, _ = self.listener.accept()
                self.serve_connection()

    def serve_connection(self):
        with contextlib.suppress(OSError), self.connection, self.connection.makefile() as lines:
            for line in lines:
                self.receive(json.loads(line))

    def receive(self, request):
        if request["do"] == "health" and not self.is_silent:
            self.reply(request, self.health)
        elif request["do"] in ("shared_set", "shared_delete", "retire"):
            self.writes.put(request)

    def reply(self, request, form):
        self.connection.sendall(f"{json.dumps({'id': request.get('id'), **form})}\n".encode())

    def next_write(self):
        return self.writes.get(timeout=LONG)


@pytest.fixture
def fake(agent):
    fake = FakeAgent(f"{agent.control}-fake")
    yield fake
    with contextlib.suppress(OSError):
        fake.listener.shutdown(socket.SHUT_RDWR)
    fake.listener.close()


def test_deadline_of_a_write_follows_its_timeout_rather_than_the_patience(fake, caplog):
    with attach(fake.path, 3) as node, ThreadPoolExecutor() as pool:
        begun = time.time()
        writing = pool.submit(node.shared.set, "k", 1, timeout=10 * LONG)
        request = fake.next_write()
        left = request["timeout_ms"] / 1000
        assert 9 * LONG < left <= 10 * LONG
        assert begun - 0.01 < request["deadline_ms"] / 1000 - left - 0.5 < time.time() + 0.01
        fake.is_silent = True
        until(lambda: "fail at once" in caplog.text)
        assert error_of(node.shared.set, "k", 2, timeout=10 * LONG).not_run
        fake.reply(request, {"version": "v1"})
        assert writing.result(LONG).version == "v1"


def test_unanswered_write_fails_half_a_second_after_its_deadline(fake):
    with attach(fake.path, LONG) as node:
        error = error_of(node.shared.set, "k", 1, timeout=2)
        assert time.time() > fake.next_write()["deadline_ms"] / 1000 + 0.49
        assert (error.code, error.not_run) == ("no_agent", False)


def test_late_write_is_not_sent_again(fake):
    with attach(fake.path, LONG) as node, ThreadPoolExecutor() as pool:
        writing = pool.submit(code_of, node.shared.set, "k", 1, timeout=LONG)
        late = {"code": "timed_out", "message": "too late", "not_run": True}
        fake.reply(fake.next_write(), {"error": late})
        assert writing.result(LONG) == "timed_out" and fake.writes.empty()
