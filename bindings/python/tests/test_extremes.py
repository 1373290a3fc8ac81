"""One odd value doesn't keep a node from reading the others."""

import json
import socket

import pytest
from conftest import LONG, ROOT, code_of, until

import grapevine

ENTRIES = json.loads((ROOT / "tests/extreme_values.json").read_text())
KEYS = {entry["key"] for entry in ENTRIES}


@pytest.mark.parametrize("kind", ["embedded", "attached"])
def test_any_bytes_can_be_read(kind, agent, other):
    with grapevine.attach(agent.control, LONG) as attached, socket.socket(socket.AF_UNIX) as raw:
        assert attached.wait_joined(LONG)
        node = attached if kind == "attached" else other
        watch = node.shared.watch()
        raw.connect(agent.control)
        raw.sendall(json.dumps({"do": "shared_import", "entries": ENTRIES}).encode() + b"\n")
        assert {watch.next(LONG)[1].key for _ in KEYS} == KEYS
        assert {entry.key for entry in node.shared.list()} == KEYS
        assert {node.shared.entry(key).key for key in KEYS} == KEYS


def test_extreme_entries_and_messages_arrive_unchanged(node, other):
    watch = node.watch()
    messages = node.topic("a\0b").subscribe()
    for value in [2**64 - 1, -(2**63), "\0" * 65_000, dict.fromkeys(KEYS)]:
        other.set("a\0b", value, ttl=1e15)
        assert watch.next(LONG)[1].value == value
        other.topic("a\0b").publish(value)
        assert messages.next(LONG).value == value


def test_unreadable_result_does_not_hide_other_answers(agent, other):
    agent.crash()
    agent.start("--serve", f"cmd:odd=echo [{'9' * 5000}]")
    other.serve("cmd:odd", lambda message: [1])
    until(lambda: sum("cmd:odd" in service.patterns for service in other.services()) == 2)
    with grapevine.attach(agent.control, LONG) as attached:
        for node in other, attached:
            until(lambda node=node: len(node.act_all("cmd:odd")) == 2)
            results = {answer.name: answer.result for answer in node.act_all("cmd:odd")}
            assert results == {"other": [1], "subject": None}
            assert code_of(node.act, "cmd:odd", to="subject") == "result_not_objarr"


def test_result_with_the_reserved_key_fails_its_call(node, other):
    node.serve("cmd:odd", lambda call: {"$serde_json::private::RawValue": "1"})
    assert other.wait_for("cmd:odd", LONG)
    assert code_of(other.act, "cmd:odd") == code_of(node.act, "cmd:odd") == "result_not_objarr"
