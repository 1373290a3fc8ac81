"""Runs the operations and handlers in tests/front_ends.json through Python and C."""

import concurrent.futures
import copy
import ctypes
import itertools
import json
import os
import subprocess
import sys
import time
from functools import partial

import pytest
from conftest import LONG, ROOT, Agent, until

from grapevine import Error, Node, attach

TABLE = json.loads((ROOT / "tests/front_ends.json").read_bytes())
NOBODY = "127.0.0.1:1"
needs_c = pytest.mark.skipif("LD_LIBRARY_PATH" not in os.environ, reason="needs the C library")


def check_operations(other, perform, join):
    def check(row):
        arguments = map(row.get, ["do", "key", "member", "value"])
        try:
            outcome = {"result": perform(*arguments)}
        except Error as error:
            outcome = {"error": error.code}
        assert {**row, **outcome} == row

    other["role"] = "db"
    other.shared["mode"] = "fast"
    other.serve("cmd:ok", lambda call: [1])
    with concurrent.futures.ThreadPoolExecutor(len(TABLE["early_operations"])) as threads:
        early = threads.map(check, TABLE["early_operations"])
        time.sleep(0.2)
        join()
        list(early)
    for row in TABLE["operations"]:
        check(row)


def in_python(node, do, key, member, value):
    def pair(entry):
        return entry and [entry.key, entry.value]

    def shared_set():
        assert node.shared.set(key, value).version

    return {
        "set": lambda: node.set(key, value),
        "delete": lambda: node.delete(key),
        "get": lambda: node.get(key, member=member),
        "entry": lambda: pair(node.entry(key, member=member)),
        "find": lambda: [it.value for it in node.find(key)],
        "find_key": lambda: [it.value for it in node.find_key(key)],
        "members": lambda: [it.name for it in node.members(with_keys=[key])],
        "owners": lambda: [it.name for it in node.owners("job", with_keys=[key])],
        "shared_set": shared_set,
        "shared_delete": lambda: node.shared.delete(key),
        "shared_get": lambda: node.shared.get(key),
        "shared_entry": lambda: pair(node.shared.entry(key)),
        "shared_list": lambda: [it.value for it in node.shared.list(key)],
        "publish": lambda: node.topic(key).publish(value),
        "ping": lambda: node.ping(key),
        "forget": lambda: node.forget(key),
        "join": lambda: node.join([key], 0.02),
        "act": lambda: node.act(key),
        "tell_all": lambda: node.tell_all(key),
        "retire": lambda: node.retire(key),
    }[do]()


def test_embedded_operations(other):
    with Node(seed=NOBODY) as node:
        check_operations(other, partial(in_python, node), partial(node.join, other.addr, LONG))


def test_attached_operations(other, tmp_path, request):
    agent = Agent(tmp_path, NOBODY)
    request.addfinalizer(agent.crash)
    with attach(agent.control, LONG) as node:
        check_operations(other, partial(in_python, node), partial(node.join, other.addr, LONG))


def test_handlers(node):
    def refuse(call):
        raise Error("busy", "try another", not_run=True)

    node.serve("does:return_a_number", lambda call: 5)
    node.serve("does:refuse", refuse)
    node.serve("does:call_a_missing_action", lambda call: node.act("cmd:none"))
    for row in TABLE["handlers"]:
        with pytest.raises(Error, match=row["says"]) as raised:
            node.act({"does": row["does"]})
        assert (raised.value.code, raised.value.not_run) == (row["error"], row["not_run"])


@pytest.mark.parametrize("duplicate", [copy.copy, lambda error: Error(*error.args)])
def test_handler_that_raises_a_copy_of_a_nested_refusal_has_run(node, duplicate):
    def call_one(call):
        try:
            node.act("cmd:print")
        except Error as error:
            raise duplicate(error) from error

    def call_all(call):
        raise duplicate(node.act_all("cmd:print")[0].error)

    node.serve("cmd:print", lambda call: call.refuse("busy", "try another", not_run=True))
    for pattern, handler in [("cmd:one", call_one), ("cmd:all", call_all)]:
        node.serve(pattern, handler)
        with pytest.raises(Error) as raised:
            node.act(pattern)
        assert (raised.value.code, raised.value.not_run) == ("busy", False)


def fields(kind, names):
    return [(name, kind) for name in names.split()]


class CEntry(ctypes.Structure):
    _fields_ = [
        *fields(ctypes.c_char_p, "peer key value json"),
        *fields(ctypes.c_uint64, "version ttl"),
        *fields(ctypes.c_char_p, "name writer"),
        *fields(ctypes.c_uint64, "written"),
    ]


class CMember(ctypes.Structure):
    _fields_ = [
        *fields(ctypes.c_char_p, "peer"),
        *fields(ctypes.c_int, "state is_self"),
        *fields(ctypes.c_uint64, "generation since"),
        *fields(ctypes.c_int, "suspected duplicate"),
        *fields(ctypes.c_char_p, "name zone"),
        *fields(ctypes.c_double, "rtt min_rtt"),
        *fields(ctypes.c_int64, "path_age"),
        *fields(ctypes.c_int, "congested indirect"),
    ]


def texts(*items):
    return (ctypes.c_char_p * (len(items) + 1))(*(item.encode() for item in items))


def c(name, returns, *arguments):
    function = ctypes.CDLL("libgrapevine.so.0")[f"gv_{name}"]
    function.restype = returns
    return function(*(it.encode() if isinstance(it, str) else it for it in arguments))


def in_c(node, do, key, member, value):
    def fail():
        code = c("error_code", ctypes.c_char_p).decode()
        if code != "not_found":
            raise Error(code, "")

    def number(*arguments, name=do, returns=ctypes.c_int):
        result = c(name, returns, node, *arguments)
        return fail() if result < 0 else result

    def write(name, *arguments):
        number(key, *arguments, name=name)

    def text(*arguments):
        found = c(do, ctypes.c_char_p, node, *arguments)
        try:
            return json.loads(found) if found else fail()
        except ValueError:
            return found.decode()

    def pair(name, *arguments):
        found = c(name, ctypes.POINTER(CEntry), node, *arguments)
        return [found[0].key.decode(), json.loads(found[0].json)] if found else fail()

    def listed(kind, *arguments):
        for pointer in c(do, ctypes.POINTER(ctypes.POINTER(kind)), node, *arguments) or fail():
            if not pointer:
                return
            item = pointer.contents
            yield json.loads(item.json) if kind is CEntry else item.name.decode()

    keys = texts(key)
    with_keys = (ctypes.c_void_p * 14)(None, None, ctypes.addressof(keys))
    no_ttl = ctypes.c_uint64(0)
    return {
        "set": lambda: write("set_json", json.dumps(value), no_ttl),
        "delete": lambda: write("delete"),
        "get": lambda: text(member, key),
        "entry": lambda: pair("get_entry", member, key),
        "find": lambda: list(listed(CEntry, key)),
        "find_key": lambda: list(listed(CEntry, key)),
        "members": lambda: list(listed(CMember, with_keys)),
        "owners": lambda: list(listed(CMember, "job", 1, with_keys)),
        "shared_set": lambda: write("shared_set_json", json.dumps(value), no_ttl, 0),
        "shared_delete": lambda: write("shared_delete", 0),
        "shared_get": lambda: text(key),
        "shared_entry": lambda: pair("shared_get_entry", key),
        "shared_list": lambda: list(listed(CEntry, key)),
        "publish": lambda: write("publish_json", json.dumps(value), 0),
        "ping": lambda: number(key, -1, returns=ctypes.c_double),
        "forget": lambda: write("forget"),
        "join": lambda: number(keys, 20),
        "act": lambda: text(key, -1),
        "tell_all": lambda: number(key, None, None, -1),
        "retire": lambda: write("retire"),
    }[do]()


@needs_c
def test_c_operations(other, request):
    node = ctypes.c_void_p(c("start", ctypes.c_void_p, texts("seed", NOBODY)))
    request.addfinalizer(partial(c, "close", None, node))
    join = partial(c, "join", ctypes.c_int, node, texts(other.addr), LONG * 1000)
    check_operations(other, partial(in_c, node), join)


@needs_c
def test_blocked_path_is_marked_in_python_and_c():
    if subprocess.run("unshare -rn nft list ruleset", shell=True).returncode != 0:
        pytest.skip("needs a network namespace and nft")
    script = "import test_operations; test_operations.block_a_path()"
    command = ["unshare", "-rn", sys.executable, "-c", script]
    subprocess.run(command, cwd=os.path.dirname(__file__), check=True)


def block_a_path():
    rules = """table ip test { chain in { type filter hook input priority 0;
        ip saddr { 127.0.0.2, 127.0.0.3 } ip daddr { 127.0.0.2, 127.0.0.3 } drop; }; }"""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with Node() as bridge, Node(bind="127.0.0.2:0", seed=bridge.addr, name="python") as node:
        settings = texts("bind", "127.0.0.3:0", "seed", bridge.addr, "name", "c")
        c_node = ctypes.c_void_p(c("start", ctypes.c_void_p, settings))
        until(lambda: len(node.members(states=["alive"])) == 3)
        subprocess.run(["nft", rules], check=True)

        def indirect_in_c():
            members = c("members", ctypes.POINTER(ctypes.POINTER(CMember)), c_node, None)
            return [it[0].name for it in itertools.takewhile(bool, members) if it[0].indirect]

        until(lambda: [it.name for it in node.members() if it.indirect] == ["c"])
        until(lambda: indirect_in_c() == [b"python"])
        c("close", None, c_node)
