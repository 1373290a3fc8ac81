"""A value comes back as it went in, or is refused."""

import datetime
import decimal
import enum
import http

import pytest
from conftest import LONG, code_of, until

from grapevine import Error, Node, attach

VALUE = [b"\0\xff", {"b": b"", "a": None}, 2**64 - 1, 1.0, -0.0, True, {"$bytes": "?"}]


def test_types_survive_every_path(node, other):
    messages = node.topic("t").subscribe()
    shared = node.shared.watch()
    node["k"] = VALUE
    node.shared.set("k", VALUE)
    node.topic("t").publish(VALUE)
    node.serve("cmd:echo", lambda call: [call.message["v"], call.custom["v"]])
    copies = node.act("cmd:echo", {"v": VALUE}, custom={"v": VALUE})
    copies += [node["k"], shared.next(LONG)[1].value, messages.next(LONG).value]
    assert repr(copies) == repr([VALUE] * 5)
    until(lambda: other.members(with_values={"k": VALUE}))


def test_bytes_survive_an_agent_restart(agent):
    with attach(agent.control, LONG) as node:
        node["k"] = VALUE
        agent.crash()
        agent.start()
        until(lambda: node.find("k"))
        assert repr(node["k"]) == repr(VALUE)


def test_what_would_come_back_changed_is_refused(node):
    cycle = []
    cycle.append(cycle)
    writes = [
        lambda value: node.set("k", value),
        lambda value: node.shared.set("k", [value]),
        lambda value: node.topic("t").publish(value),
        lambda value: node.members(with_values={"k": value}),
        lambda value: Node(set={"k": value}),
    ]
    for value, advice in [
        ((1, 2), "list"),
        ({1}, "sorted"),
        (datetime.date(2030, 1, 2), "isoformat"),
        (decimal.Decimal("1.10"), "str"),
        (http.HTTPStatus.OK, "encoder"),
        ({1: 2}, "convert the keys"),
        (float("nan"), "use None"),
        (2**64, "as a string"),
        ("\ud83d", "use bytes"),
        ({"$bytes": "AP8="}, "rename the key"),
        (cycle, "contains itself"),
    ]:
        for write in writes:
            with pytest.raises((TypeError, ValueError), match=advice):
                write(value)


def test_calls_follow_json_where_that_loses_nothing(node):
    value = {1: (http.HTTPStatus.OK, 2), None: 3}
    node.serve("cmd:echo", lambda call: (call.message["v"], value))
    assert node.act("cmd:echo", {"v": value}) == [{"1": [200, 2], "null": 3}] * 2
    for lossy in {1}, {1: 1, "1": 2}, float("nan"), 2**64, "\ud83d", {"$bytes": "AP8="}:
        with pytest.raises((TypeError, ValueError)):
            node.act("cmd:echo", {"v": lossy})


def test_string_enum_is_its_value_in_settings_codes_and_shards(other):
    words = enum.Enum("Word", {letter.upper(): letter for letter in "abcdefgh"}, type=str)

    def fail(_call):
        raise Error(words.C, "no")

    with Node(seed=other.addr, name=words.A, set={words.B: 1}) as node:
        other.serve("cmd:who", lambda _: ["other"])
        assert node.wait_for("cmd:who", LONG)
        node.serve("cmd:who", lambda _: ["node"])
        node.serve("cmd:fail", fail)
        assert (node.name, node.get("b"), code_of(node.act, "cmd:fail")) == ("a", 1, "c")
        for word in words:
            assert node.act("cmd:who", shard=word) == node.act("cmd:who", shard=word.value)


def test_encoder_converts_other_types(agent):
    for node in Node(encoder=sorted), attach(agent.control, LONG, encoder=sorted):
        with node:
            node["k"] = [{2, 1}, b"a", (3,)]
            assert node["k"] == [[1, 2], b"a", [3]]
