"""Runs the table tests/front_ends.json through Python, and through C if the library is found."""

import base64
import ctypes
import json
import os
import pathlib
import re
from typing import Any

import pytest
from conftest import LONG, ROOT, code_of

from grapevine import Error, Node, attach
from grapevine._values import loads

TABLE = json.loads((ROOT / "tests/front_ends.json").read_bytes())


def test_settings():
    for row in TABLE["settings"]:
        try:
            with Node(**{row["name"].replace(".", "_"): row["text"]}) as node:
                assert node["k"] == json.loads(row["value"]), row
        except Error as error:
            assert row["error"] in str(error), row


@pytest.mark.parametrize("row", TABLE["empty_lists"], ids=json.dumps)
def test_empty_lists(row):
    for value in row["value"], tuple(row["value"]):
        with pytest.raises(Error, match=f"{row['name']}.*is empty"):
            Node(listen="127.0.0.1:0", **{row["name"]: value})


def test_list_of_unset_variables_is_no_data_dir():
    with pytest.raises(Error, match="data_dir.*is empty"):
        Node(data_dir=[None])


def test_blank_control_is_not_the_default_agent():
    for control in "", " ":
        with pytest.raises(Error, match="control: it is empty"):
            attach(control, required=False)


def test_catch_all_is_written_with_braces(node):
    for method in node.offer, node.retire, node.wait_for, node.act, node.act_all, node.tell_all:
        with pytest.raises(Error, match="blank"):
            method("")
    node.serve("{}", lambda call: ["any"])
    assert node.act("cmd:unknown", timeout=LONG) == ["any"]


def prepare_variable(
    row: dict[str, Any], monkeypatch: pytest.MonkeyPatch, folder: pathlib.Path
) -> dict[str, Any]:
    """Sets the row's variable, and returns its settings."""
    monkeypatch.setenv(row["variable"], row.get("text", "x"))
    keys = folder / "keys"
    keys.touch(0o600)
    keys.write_text(base64.b64encode(os.urandom(32)).decode())
    paths = {"KEYS": str(keys), "DIRECTORY": str(folder / "data")}
    return {name: paths.get(str(it), it) for name, it in row.get("settings", {}).items()}


def refusal_of(row: dict[str, Any]) -> str:
    return f"{row['variable']} is set.*pass `{row['needs']}`.*unset the variable"


@pytest.mark.parametrize("row", TABLE["variables"], ids=json.dumps)
def test_variables(
    row: dict[str, Any], monkeypatch: pytest.MonkeyPatch, tmp_path: pathlib.Path
) -> None:
    settings = prepare_variable(row, monkeypatch, tmp_path)
    if "needs" in row:
        with pytest.raises(Error, match=refusal_of(row)):
            Node(**settings)
    else:
        Node(**settings).close()


@pytest.mark.skipif("LD_LIBRARY_PATH" not in os.environ, reason="needs the C library")
@pytest.mark.parametrize("row", TABLE["variables"], ids=json.dumps)
def test_variables_in_c(
    row: dict[str, Any], monkeypatch: pytest.MonkeyPatch, tmp_path: pathlib.Path
) -> None:
    c = ctypes.CDLL("libgrapevine.so.0")
    c.gv_error.restype = ctypes.c_char_p
    c.gv_start.restype = ctypes.c_void_p
    settings = prepare_variable(row, monkeypatch, tmp_path)
    texts = [str(text).encode() for pair in settings.items() for text in pair]
    node = ctypes.c_void_p(c.gv_start((ctypes.c_char_p * (len(texts) + 1))(*texts)))
    if "needs" in row:
        assert not node
        assert re.search(refusal_of(row), c.gv_error().decode())
    else:
        assert node, c.gv_error()
        c.gv_close(node)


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
    serve_actions(node)
    for row in TABLE["calls"]:
        if row.get("only") == "text":
            continue
        try:
            [result] = node.act(row["pattern"], json.loads(row["data"]))
        except Error as error:
            result = error.code
            assert row.get("says", "") in str(error), row
        assert result == row["result"], row


def serve_actions(node):
    node.serve("cmd:forward", lambda call: node.act("cmd:read,by:forward", call.message))
    node.serve("cmd:read", lambda call: ["read"])
    node.serve("cmd:erase", lambda call: ["erase"])


def test_patterns(node):
    for row in TABLE["patterns"]:
        pattern = row["pattern"]
        if "error" in row:
            with pytest.raises(Error, match=row["error"]):
                node.offer(pattern)
            continue
        node.serve(pattern, lambda call, pattern=pattern: [pattern])
        assert node.act(pattern) == node.act(json.loads(row["data"])) == [pattern]
        assert code_of(node.act, json.loads(row["other"])) == "act_not_found", row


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
    serve_actions(other)
    assert c.gv_wait_for(node, b"cmd:erase", -1) == 1
    for row in TABLE["calls"]:
        result = c.gv_act_with(node, row["pattern"].encode(), row["data"].encode(), None, -1)
        assert (json.loads(result)[0] if result else c.gv_error_code().decode()) == row["result"]
        assert result or row.get("says", "") in c.gv_error().decode(), row
    for row in TABLE["patterns"]:
        pattern = row["pattern"].encode()
        if "error" not in row:
            other.serve(row["pattern"], lambda call: [])
            assert c.gv_wait_for(node, pattern, -1) == 1
            assert c.gv_wait_for(node, row["data"].encode(), 0) == 1, row
            assert c.gv_wait_for(node, row["other"].encode(), 0) == 0, row
        else:
            assert not c.gv_act_with(node, pattern, None, None, -1), row
    c.gv_close(node)
