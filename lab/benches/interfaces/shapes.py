"""The data. Its sizes are fixed, and everything else follows from the seed."""

from __future__ import annotations

import base64
import json
import random
import string
from dataclasses import dataclass
from typing import Any, Callable

SMALL = 100
LARGE = 50_000
ALPHABETS = ["äöüßéèçñå", "абвгдежзик", "日本語中文字한국어", "😀🚀🌍🎉"]
ESCAPED = '"\\\n\t\x01'


def to_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def size_of(value: Any) -> int:
    return len(to_json(value).encode())


class Generator:
    def __init__(self, seed: str) -> None:
        self.random = random.Random(seed)
        self.alphabet = self.random.choice(ALPHABETS)
        self.foreign_share = self.random.uniform(0.02, 0.2)
        self.escaped_share = self.random.uniform(0.01, 0.1)

    def word(self) -> str:
        is_foreign = self.random.random() < self.foreign_share
        letters = self.alphabet if is_foreign else string.ascii_lowercase
        return "".join(self.random.choices(letters, k=self.random.randint(4, 10)))

    def phrase(self) -> str:
        is_escaped = self.random.random() < self.escaped_share
        return self.word() + (self.random.choice(ESCAPED) if is_escaped else " ") + self.word()

    def field(self) -> str:
        """The suffix keeps it from being a name that means something to Seneca."""
        return f"{self.word()}_{self.random.randrange(10)}"

    def scalar_kind(self) -> Callable[[], Any]:
        return self.random.choice(
            [
                self.word,
                self.phrase,
                lambda: self.random.randint(-1000, 100_000),
                lambda: self.random.randrange(2**53),
                lambda: round(self.random.uniform(0, 1000), 2),
                lambda: self.random.choice([True, False, None]),
            ]
        )

    def record_kind(self, width: int, depth: int) -> Callable[[], Any]:
        """Returns a source of records that have the same fields, like the rows of a table."""
        kinds = {self.field(): self.scalar_kind() for _ in range(width)}
        if depth > 1:
            item = self.scalar_kind()
            kinds[self.field()] = lambda: [item() for _ in range(self.random.randint(1, 3))]
            kinds[self.field()] = self.record_kind(width, depth - 1)
        return lambda: {name: kind() for name, kind in kinds.items()}

    def flat(self, size: int) -> Any:
        return dict(items(size, lambda: (self.field(), self.scalar_kind()())))

    def nested(self, size: int) -> Any:
        if size == SMALL:
            return self.record_kind(width=1, depth=3)()
        record = self.record_kind(self.random.randint(2, 5), self.random.randint(2, 4))
        return {self.field(): items(size, record)}

    def numbers(self, size: int) -> Any:
        kinds = [
            lambda: self.random.uniform(-1, 1) * 10 ** self.random.randint(-9, 9),
            lambda: self.random.randrange(10**17, 2**64),
            lambda: self.random.randrange(1000),
        ]
        return items(size, lambda: self.random.choice(kinds)())

    def text(self, size: int) -> Any:
        return " ".join(items(size, self.phrase))

    def binary(self, size: int) -> Any:
        return {"$bytes": base64.b64encode(self.random.randbytes(size * 3 // 4)).decode()}


def items(size: int, make: Callable[[], Any]) -> list[Any]:
    """Makes items until their JSON is about `size` bytes long."""
    made = []
    while size > 0:
        made.append(make())
        size -= size_of(made[-1])
    return made


@dataclass(frozen=True)
class Shape:
    name: str
    size: int
    make: Callable[[Generator, int], Any]
    # Whether JavaScript's JSON, and so Seneca, can carry it.
    is_plain_json: bool = True

    @property
    def key_count(self) -> int:
        """How many keys `find` and `watch` return."""
        return 1000 if self.size == SMALL else 20

    def values(self, seed: int) -> list[Any]:
        """Returns two values, because writing the value that a key already has does nothing."""
        generator = Generator(f"{seed} {self.name}")
        return [self.make(generator, self.size) for _ in range(2)]


SHAPES = {
    shape.name: shape
    for shape in [
        Shape("small-flat", SMALL, Generator.flat),
        Shape("small-nested", SMALL, Generator.nested),
        Shape("flat", LARGE, Generator.flat),
        Shape("nested", LARGE, Generator.nested),
        Shape("numbers", LARGE, Generator.numbers, is_plain_json=False),
        Shape("text", LARGE, Generator.text),
        Shape("bytes", LARGE, Generator.binary, is_plain_json=False),
    ]
}
# Warming up takes thousands of repetitions, so it uses small data.
WARM_UP_SHAPE = SHAPES["small-flat"]
