"""Converts values to and from JSON. A value either comes back equal, or is refused."""

from __future__ import annotations

import base64
import enum
import json
import math
import re
from collections.abc import Mapping
from typing import Any, Callable

from ._native import untagged

Encoder = Callable[[Any], Any]

BYTES_KEY = "$bytes"
SURROGATE = re.compile("[\ud800-\udfff]")
# No call or value can be nested this deeply, so this only catches cycles.
MAX_DEPTH = 128
CONVERSIONS = {
    "tuple": "list(value)",
    "set": "sorted(value)",
    "frozenset": "sorted(value)",
    "datetime": "value.isoformat()",
    "date": "value.isoformat()",
    "time": "value.isoformat()",
    "Decimal": "str(value)",
    "UUID": "str(value)",
}


def dumps_with(encoder: Encoder | None, is_call: bool = False) -> Callable[[Any], str]:
    """Returns a function that writes the application's data, using `encoder` for other types.

    For a call, it follows `json.dumps` wherever that loses no content.
    """
    return lambda value: dumps(_checked(value, encoder, is_call, 0))


def dumps(value: Any) -> str:
    """Writes data that needs no checks, because it comes from this package or from the agent."""
    return _writer.encode(value)


def loads(text: str) -> Any:
    # The hook makes parsing several times slower.
    return json.loads(text, object_hook=untagged if BYTES_KEY in text else None)


def text_of(value: object) -> str:
    """Like `str`, except that an enum that is also a string or a number gives that value."""
    if isinstance(value, enum.Enum) and isinstance(value, (str, int, float)):
        return str(value.value)
    return str(value)


def _checked(value: Any, encoder: Encoder | None, is_call: bool, depth: int) -> Any:
    """Returns a copy that consists of supported types only."""
    if depth > MAX_DEPTH:
        raise ValueError("the value is nested too deeply, or contains itself; flatten it")
    # Some enums are also strings or integers.
    if isinstance(value, enum.Enum) and not is_call:
        return _checked(_converted(value, encoder), encoder, is_call, depth + 1)
    if isinstance(value, str):
        return _checked_text(value)
    if isinstance(value, int):
        if not -(2**63) <= value < 2**64:
            raise ValueError("an integer doesn't fit in 64 bits; write it as a string")
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise ValueError("NaN and infinity are not supported; use None or a string instead")
        return value
    if value is None or isinstance(value, (bytes, bytearray, memoryview)):
        return value
    if isinstance(value, list) or (is_call and isinstance(value, tuple)):
        return [_checked(item, encoder, is_call, depth + 1) for item in value]
    if isinstance(value, Mapping):
        copy = {
            _checked_key(key, is_call): _checked(item, encoder, is_call, depth + 1)
            for key, item in value.items()
        }
        if len(copy) < len(value):
            raise ValueError("two keys of a dict are the same string in JSON; remove one of them")
        if untagged(copy) is not copy:
            problem = f"a dict with only the key `{BYTES_KEY}` would be read as bytes"
            raise ValueError(f"{problem}; pass bytes, or rename the key")
        return copy
    return _checked(_converted(value, encoder), encoder, is_call, depth + 1)


def _checked_key(key: Any, is_call: bool) -> str:
    if is_call and (key is None or isinstance(key, (int, float))):
        return dumps(key)
    if not isinstance(key, str) or (isinstance(key, enum.Enum) and not is_call):
        problem = f"a dict key of type {type(key).__name__} would come back as a string"
        raise TypeError(f"{problem}; convert the keys to strings, or use a list of pairs")
    return _checked_text(key)


def _checked_text(text: str) -> str:
    if not text.isascii() and SURROGATE.search(text):
        raise ValueError("a string contains a lone surrogate, which isn't valid Unicode; use bytes")
    return text


def _converted(value: Any, encoder: Encoder | None) -> Any:
    if encoder:
        return encoder(value)
    name = type(value).__name__
    how = f"with `{CONVERSIONS[name]}`" if name in CONVERSIONS else "to a dict, list, str or number"
    advice = f"convert it {how}, or pass an `encoder` to `Node` or `attach`"
    raise TypeError(f"a value of type {name} would come back as something else; {advice}")


def _tagged(value: Any) -> dict[str, str]:
    if not isinstance(value, (bytes, bytearray, memoryview)):
        raise TypeError(f"an argument has the unexpected type {type(value).__name__}")
    return {BYTES_KEY: base64.b64encode(bytes(value)).decode()}


_writer = json.JSONEncoder(allow_nan=False, separators=(",", ":"), default=_tagged)
