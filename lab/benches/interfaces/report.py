"""Prints the measurements as Markdown."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from members import Interface

WORST_GAPS = 12
T = TypeVar("T")


@dataclass(frozen=True)
class Cell:
    feature: str
    data: str
    interface: Interface
    cost: float
    floor: float

    @property
    def ratio(self) -> float:
        return self.cost / self.floor


@dataclass(frozen=True)
class Join:
    interface: Interface
    plain: float
    encrypted: float


def print_cells(cells: Sequence[Cell]) -> None:
    """Calls have a table of their own, because they have more columns."""
    print_table([cell for cell in cells if cell.feature != "call"])
    print_table([cell for cell in cells if cell.feature == "call"])


def print_joins(joins: Sequence[Join]) -> None:
    rows = [
        [
            join.interface.title,
            duration(join.plain),
            duration(join.encrypted),
            f"{join.encrypted / join.plain:.2f}",
        ]
        for join in joins
    ]
    print_markdown(["A join of 10 MB"], ["Plain", "Encrypted", "Ratio"], rows)


def print_worst_gaps(cells: Sequence[Cell]) -> None:
    """Lists each feature of an interface once, with its worst data."""
    worst: dict[tuple[str, Interface], Cell] = {}
    for cell in sorted(cells, key=lambda cell: -cell.ratio):
        if not cell.interface.is_rival:
            worst.setdefault((cell.feature, cell.interface), cell)
    rows = [
        [
            f"{cell.interface.title}: {cell.feature}",
            cell.data,
            duration(cell.cost),
            duration(cell.floor),
            ratio(cell),
        ]
        for cell in worst.values()
    ]
    print_markdown(["Worst gaps", "Data"], ["CPU", "Floor", "Ratio"], rows[:WORST_GAPS])


def print_table(cells: Sequence[Cell]) -> None:
    interfaces = distinct(cell.interface for cell in cells)
    texts = {
        (cell.feature, cell.data, cell.interface): f"{duration(cell.cost)} ({ratio(cell)})"
        for cell in cells
    }
    rows = [
        [feature, data, *(texts.get((feature, data, interface), "") for interface in interfaces)]
        for feature in distinct(cell.feature for cell in cells)
        for data in distinct(cell.data for cell in cells if cell.feature == feature)
    ]
    print_markdown(["", "Data"], [interface.title for interface in interfaces], rows)


def print_markdown(labels: list[str], figures: list[str], rows: list[list[str]]) -> None:
    if not rows:
        return
    print(f"| {' | '.join(labels + figures)} |")
    print(f"|{'---|' * len(labels)}{'--:|' * len(figures)}")
    for row in rows:
        print(f"| {' | '.join(row)} |")
    print()


def duration(seconds: float) -> str:
    amount, unit = (seconds * 1e6, "µs") if seconds < 1e-3 else (seconds * 1e3, "ms")
    return f"{amount:.1f} {unit}" if amount < 10 else f"{amount:.0f} {unit}"


def ratio(cell: Cell) -> str:
    return f"{cell.ratio:.2f}" if cell.ratio < 1 else f"{cell.ratio:.1f}"


def distinct(items: Iterable[T]) -> list[T]:
    return list(dict.fromkeys(items))
