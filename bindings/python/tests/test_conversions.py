"""The native conversions agree with a plain model: check and copy, and then `json.dumps`."""

from __future__ import annotations

import base64
import collections
import enum
import gc
import json
import math
import random
import struct
import subprocess
import sys
import threading
import time
import tracemalloc
import types
import weakref
from collections.abc import Mapping
from functools import partial
from typing import Any, Callable

import pytest
from conftest import LONG, code_of
from grapevine import Error, Node, _native, attach
from grapevine._values import dumps, loads, writer

ROUNDS = 3000
BITS = (0, 5, 7, 8, 15, 16, 31, 32, 53, 63, 64)
INTEGERS = [sign * 2**bits + step for sign in (1, -1) for bits in BITS for step in (-1, 0, 1)]
FLOATS = [0.0, -0.0, 1.0, 0.1, 1e16, 1e22, 1e-7, 5e-324, 1.7976931348623157e308, math.inf, math.nan]
TEXTS = ["", "a", "1", "null", "$bytes", "AP8=", "AP9=", "AP8", '"\\\n\0\x7f']
TEXTS += ["é€😀\u2028", "[{:", "x" * 300]
SURROGATES = ["\ud83d", "a\udc00", "\ud83d\ude00"]


class Text(str):
    def __str__(self) -> str:
        return "something else"


class Whole(int):
    pass


class Fraction(float):
    pass


class Backward(list):
    def __iter__(self) -> Any:
        return reversed(self)


Number = enum.IntEnum("Number", "ONE")
Word = enum.Enum("Word", {"A": "a"}, type=str)
Pair = collections.namedtuple("Pair", "left right")
OTHERS = [Text("a"), Whole(7), Fraction(0.5), Number.ONE, Word.A, {1}]
OTHERS += [bytearray(b"a"), memoryview(b"abc")[::2]]


def encoder(value: Any) -> Any:
    if isinstance(value, enum.Enum):
        return value.value
    return list(value)


def model(value: Any, encode: Any, is_call: bool, depth: int = 0) -> Any:
    """Returns a copy that `json` can write."""

    def inner(item: Any) -> Any:
        return model(item, encode, is_call, depth + 1)

    def key_of(key: Any) -> Any:
        if is_call and (key is None or isinstance(key, (int, float))):
            return dumps(key)
        if not isinstance(key, str) or (isinstance(key, enum.Enum) and not is_call):
            raise TypeError
        key.encode()
        return key

    if depth > 128:
        raise ValueError
    if isinstance(value, enum.Enum) and not is_call:
        pass
    elif isinstance(value, str):
        value.encode()
        return value
    elif isinstance(value, (int, float)):
        if not (math.isfinite(value) if isinstance(value, float) else -(2**63) <= value < 2**64):
            raise ValueError
        return value
    elif value is None or isinstance(value, (bytes, bytearray, memoryview)):
        return value
    elif isinstance(value, list) or (is_call and isinstance(value, tuple)):
        return [inner(item) for item in value]
    elif isinstance(value, Mapping):
        copy = {key_of(key): inner(item) for key, item in value.items()}
        if len(copy) < len(value) or (list(copy) == ["$bytes"] and is_base64(copy["$bytes"])):
            raise ValueError
        return copy
    if not encode:
        raise TypeError
    return inner(encode(value))


def is_base64(text: Any) -> bool:
    try:
        return isinstance(text, str) and base64.b64encode(base64.b64decode(text)).decode() == text
    except ValueError:
        return False


def generate(dice: random.Random, depth: int = 0) -> Any:
    kind = dice.randrange(12 if depth < 3 else 7)
    if kind == 0:
        return dice.choice([None, True, False, *OTHERS])
    if kind in (1, 2):
        return dice.choice(INTEGERS)
    if kind == 3:
        return dice.choice([*FLOATS, *struct.unpack("20d", dice.randbytes(160))])
    if kind in (4, 5):
        return dice.choice(TEXTS * 4 + SURROGATES)
    if kind == 6:
        return dice.randbytes(dice.choice([0, 1, 2, 3, 255, 256]))
    items = [generate(dice, depth + 1) for _ in range(dice.choice([0, 1, 1, 2, 3]))]
    if kind == 7:
        return dice.choice([list, list, tuple, Backward, lambda it: Pair(it, 1)])(items)
    if kind == 8:
        for _ in range(dice.choice([0, 31, 61, 62, 63, 126, 127, 128]) if depth == 0 else 0):
            items = [items]
        return items
    keys = TEXTS * 4 + ["$bytes"] * 20 + [1, None, True, 1.5, Text("b"), Word.A, (), "\ud83d"]
    pairs = {dice.choice(keys): item for item in items}
    return dice.choice([dict, dict, collections.OrderedDict, types.MappingProxyType])(pairs)


def outcome(work: Callable[[Any], Any], value: Any) -> Any:
    """Compares as text, which tells 1 from 1.0 and True, and keeps the order of keys."""
    try:
        return repr(work(value))
    except Error as error:
        return error.code
    except TypeError:
        return TypeError
    except ValueError:
        return ValueError


@pytest.mark.parametrize("encode", [None, encoder])
@pytest.mark.parametrize("is_call", [False, True])
def test_json_is_what_the_model_writes(encode: Any, is_call: bool) -> None:
    write = writer(_native.Walk.call if is_call else _native.Walk.value, encode, is_call)
    dice = random.Random(1)
    seen = set()
    for _ in range(ROUNDS):
        value = generate(dice)
        expected = outcome(lambda it: json.loads(dumps(model(it, encode, is_call))), value)
        assert outcome(lambda it: json.loads(write(it)), value) == expected, ascii(value)
        seen.add(expected)
    assert {TypeError, ValueError} < seen and len(seen) > ROUNDS / 10


def test_embedded_value_has_the_same_bytes_as_its_json(agent: Any, other: Node) -> None:
    def exported(key: str) -> Any:
        entries = attached._member._ask(f'"do":"shared_export","prefix":"{key}"')
        return entries["entries"][0]["msgpack"]

    def set_and_get(value: Any) -> Any:
        other["k"] = value
        return other["k"]

    def through_json(value: Any) -> Any:
        text = dumps(model(value, None, False))
        attached._member.set("k", text, None)
        return loads(text)

    dice = random.Random(2)
    stored = []
    with attach(agent.control, LONG) as attached:
        for _ in range(ROUNDS // 2):
            value = generate(dice)
            expected = outcome(through_json, value)
            assert outcome(set_and_get, value) == expected, ascii(value)
            if expected not in (TypeError, ValueError, "encode") and len(repr(value)) < 100:
                stored.append(value)
        values = [stored[:800], [0] * 20, dict.fromkeys(map(str, range(20)))]
        other.shared.set("embedded", values, wait=True)
        attached.shared.set("attached", values)
        assert exported("embedded") == exported("attached")


def test_encoder_may_change_the_list_that_is_being_written() -> None:
    items: list[Any] = [object(), 1, 2]
    with Node(encoder=lambda _: items.clear()) as node:
        node["k"] = items
        assert node["k"] == [None, 1, 2]


@pytest.mark.parametrize("kind", [list, dict])
def test_other_threads_may_change_the_data_that_is_being_written(kind: type) -> None:
    data = kind()
    has_ended = threading.Event()
    full = {str(number): 1 for number in range(50)}

    def change() -> None:
        while not has_ended.is_set():
            for key in full:
                data.append(key) if kind is list else data.setdefault(key, 1)
            data.clear()

    write_json = writer(_native.Walk.call, None, True)
    threads = [threading.Thread(target=change) for _ in range(2)]
    with Node() as node:
        for thread in threads:
            thread.start()
        try:
            end = time.monotonic() + 2
            while time.monotonic() < end:
                node["k"] = [data, "end"]
                for copy, last in node["k"], json.loads(write_json([data, "end"])):
                    assert type(copy) is kind and set(copy) <= set(full) and last == "end"
        finally:
            has_ended.set()
            for thread in threads:
                thread.join()


@pytest.mark.parametrize(
    "cycle",
    [
        "data = [0] * 300_000; data.insert(0, data)",
        "data = {'rows': ['text'] * 300_000}; data['self'] = data",
        "data = collections.UserList([0] * 300_000); data.insert(0, data)",
    ],
)
def test_cycle_is_refused_in_little_memory(cycle: str) -> None:
    script = f"""
import collections, grapevine, resource, sys
def peak():
    return resource.getrusage(0).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
{cycle}
with grapevine.Node(encoder=list) as node:
    before = peak()
    try:
        node.act("cmd:a", {{"data": data}})
    except ValueError as error:
        sys.exit("contains itself" not in str(error) or peak() - before > 60 << 20)
sys.exit("it was accepted")
"""
    subprocess.run([sys.executable, "-c", script], check=True)


def test_encoder_may_end_a_cycle_and_data_may_repeat() -> None:
    item = object()
    row = [1]
    results = iter([{"self": item}, {"reference": 0}])
    with Node(encoder=lambda _: next(results)) as node:
        node["k"] = [item, row, row, row]
        assert node["k"] == [{"self": {"reference": 0}}, [1], [1], [1]]


def test_collector_never_runs_inside_the_native_module(other: Node) -> None:
    """A finalizer could release the GIL there, and at exit, that would abort the process."""
    value = [{"a": [number]} for number in range(200)]
    member = other._member
    streams = [other.watch("k"), other.shared.watch(), other.topic("t").subscribe()]
    other["k"] = other.shared["k"] = value
    other.topic("t").publish(value)
    uses = [
        partial(member.get, "k", None),
        partial(member.find, ""),
        partial(member.find_key, "k"),
        partial(member.shared_get, "k"),
        partial(member.shared_list, ""),
        partial(member.members, "{}"),
        partial(_native.directives, "cmd:a"),
        member.identity,
        member.health,
        member.stats,
        *(stream._source.take for stream in streams),
    ]
    interrupted = []

    def call(use: Callable[[], Any]) -> Any:
        return use()

    def notice(_phase: str, _info: Any) -> None:
        if sys._getframe(1).f_code is call.__code__ and sys.version_info < (3, 12):
            interrupted.append(sys._getframe(1).f_locals["use"])

    threshold = gc.get_threshold()
    gc.callbacks.append(notice)
    gc.set_threshold(1)
    try:
        for use in uses:
            call(use)
    finally:
        gc.set_threshold(*threshold)
        gc.callbacks.remove(notice)
    assert not interrupted and gc.isenabled()


def test_reading_a_large_value_still_collects_garbage(other: Node) -> None:
    other["k"] = [[number] for number in range(5000)]
    gc.collect()
    garbage = Backward()
    garbage.append(garbage)
    reference = weakref.ref(garbage)
    del garbage
    assert len(other["k"]) == 5000
    assert reference() is None or sys.version_info >= (3, 12)


def test_endless_encoder_is_an_error() -> None:
    with Node(encoder=lambda value: value) as node, pytest.raises(ValueError, match="too deeply"):
        node["k"] = object()


@pytest.mark.parametrize("kind", ["text", "bytes", "items", "rows"])
def test_huge_value_is_refused_without_a_copy(node: Node, kind: str) -> None:
    size = 20_000_000
    huge = {
        "text": lambda: "é" * size,
        "bytes": lambda: bytes(size),
        "items": lambda: [0] * size,
        "rows": lambda: [{"a": "x" * 1000}] * (size // 1000),
    }[kind]()
    tracemalloc.start()
    try:
        for write in node.set, node.shared.set, lambda _, value: node.topic("t").publish(value):
            assert code_of(write, "k", huge) == "value_too_large"
        assert tracemalloc.get_traced_memory()[1] < size / 20
    finally:
        tracemalloc.stop()


def test_call_data_is_not_copied_in_python() -> None:
    rows = [{"id": number, "tags": []} for number in range(10_000)]
    tracemalloc.start()
    try:
        text = writer(_native.Walk.call, None, True)(rows)
        assert tracemalloc.get_traced_memory()[1] < 2 * len(text)
    finally:
        tracemalloc.stop()
