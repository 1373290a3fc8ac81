"""Runs the table tests/front_ends.json through the C interface and the Python module."""

import ctypes
import json
import pathlib
import threading

import grapevine
from grapevine import _check, _lib

TABLE = json.loads((pathlib.Path(__file__).parents[2] / "tests/front_ends.json").read_bytes())


def start_in_c(name, text):
    node = grapevine.Node.__new__(grapevine.Node)
    node._node = _check(_lib.gv_start((ctypes.c_char_p * 3)(name.encode(), text.encode())))
    return node


def set_in_c(node, text):
    _check(_lib.gv_set_json(node._node, b"k", text.encode(), 0))


def act_in_c(node, pattern, data):
    result = _check(_lib.gv_act_with(node._node, pattern.encode(), data.encode(), None, 60_000))
    return json.loads(ctypes.string_at(result))


def start_in_python(name, text):
    return grapevine.Node(**{name.replace(".", "_"): text})


def set_in_python(node, text):
    node["k"] = json.loads(text)


def act_in_python(node, pattern, data):
    return node.act(pattern, json.loads(data))


def serve(calls, name):
    for call in calls:
        call.answer([name])


for start, set_k, act in [(start_in_c, set_in_c, act_in_c),
                          (start_in_python, set_in_python, act_in_python)]:
    for row in TABLE["settings"]:
        try:
            with start(row["name"], row["text"]) as node:
                assert node["k"] == json.loads(row["value"]), row
        except grapevine.Error as error:
            assert row["error"] in str(error), (row, error)
    with start("listen", "127.0.0.1:0") as node:
        watch = node.watch("k")
        for row in TABLE["values"]:
            set_k(node, row["json"])
            assert node["k"] == watch.next()[1].value == json.loads(row["value"]), row
        servers = [threading.Thread(target=serve, args=(node.offer("cmd:" + name), name), daemon=True)
                   for name in ["read", "erase"]]
        for server in servers:
            server.start()
        for row in TABLE["calls"]:
            try:
                [result] = act(node, row["pattern"], row["data"])
            except grapevine.Error as error:
                result = error.code
            assert result == row["result"], (row, result)
    for server in servers:
        server.join()
print("C and Python agree with the table")
