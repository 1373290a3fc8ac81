"""Runs the table tests/front_ends.json through Python, and through C if the library is found."""

import ctypes
import json
import os

import pytest
from conftest import LONG, ROOT

from grapevine import Error, Node
from grapevine._values import loads

TABLE = json.loads((ROOT / "tests/front_ends.json").read_bytes())


def test_settings():
    for row in TABLE["settings"]:
        try:
            with Node(**{row["name"].replace(".", "_"): row["text"]}) as node:
                assert node["k"] == json.loads(row["value"]), row
        except Error as error:
            assert row["error"] in str(error), row


def test_values_and_calls(node):
    watch = node.watch("k")
    for row in TABLE["values"]:
        if "value" in row:
            node["k"] = loads(row["json"])
            for value in node["k"], watch.next(LONG)[1].value:
                assert repr(value) == repr(loads(row["value"])), row
        elif row.get("only") != "text":
            with pytest.raises(ValueError, match=row["error"]):
                node["k"] = loads(row["json"])
    node.serve("cmd:read", lambda call: ["read"])
    node.serve("cmd:erase", lambda call: ["erase"])
    for row in TABLE["calls"]:
        try:
            [result] = node.act(row["pattern"], json.loads(row["data"]))
        except Error as error:
            result = error.code
        assert result == row["result"], row


@pytest.mark.skipif("LD_LIBRARY_PATH" not in os.environ, reason="needs the C library")
def test_c(other):
    c, texts = ctypes.CDLL("libgrapevine.so.0"), ctypes.c_char_p * 3
    c.gv_error.restype = c.gv_error_code.restype = c.gv_act_with.restype = ctypes.c_char_p
    c.gv_start.restype = ctypes.c_void_p
    c.gv_get_entry.restype = ctypes.POINTER(ctypes.c_char_p)

    def start(name, text):
        return ctypes.c_void_p(c.gv_start(texts(name.encode(), text.encode())))

    def value(node):
        return json.loads(c.gv_get_entry(node, None, b"k")[3])

    for row in TABLE["settings"]:
        if node := start(row["name"], row["text"]):
            assert value(node) == json.loads(row["value"]), row
        else:
            assert row["error"] in c.gv_error().decode(), row
        c.gv_close(node)
    node = start("seed", other.addr)
    for row in TABLE["values"]:
        if c.gv_set_json(node, b"k", row["json"].encode(), ctypes.c_uint64(0)) == 0:
            assert value(node) == json.loads(row["value"]), row
        else:
            assert row["error"] in c.gv_error().decode(), row
    other.serve("cmd:read", lambda call: ["read"])
    other.serve("cmd:erase", lambda call: ["erase"])
    assert c.gv_wait_for(node, b"cmd:erase", -1) == 1
    for row in TABLE["calls"]:
        result = c.gv_act_with(node, row["pattern"].encode(), row["data"].encode(), None, -1)
        assert (json.loads(result)[0] if result else c.gv_error_code().decode()) == row["result"]
    c.gv_close(node)
