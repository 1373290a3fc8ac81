"""Turns a piece of work into its CPU time per repetition."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from functools import partial
from typing import Callable, Protocol

# Does the work this many times.
Work = Callable[[int], None]
# The cost of a call from Node.js levels off after about 10,000 calls, however long they take.
WARM_UP_COUNT = 12_000


class Processes(Protocol):
    def cpu(self) -> float: ...


def cpu_during(work: Callable[[], None], processes: Sequence[Processes]) -> float:
    before = sum(process.cpu() for process in processes)
    work()
    return sum(process.cpu() for process in processes) - before


class Timer:
    def __init__(self, rounds: int, round_seconds: float) -> None:
        self.rounds = rounds
        self.round_seconds = round_seconds

    def cost(self, work: Work, processes: Sequence[Processes]) -> float:
        """The CPU seconds per repetition, as the median of the rounds."""
        count = self.count_for_a_round(work, processes)
        rounds = [cpu_during(partial(work, count), processes) for _ in range(self.rounds)]
        return statistics.median(rounds) / count

    def count_for_a_round(self, work: Work, processes: Sequence[Processes]) -> int:
        """The count is even, so that the two values also alternate from round to round."""
        count = 2
        work(count)  # The first repetitions open connections and fill caches.
        while True:
            share = cpu_during(partial(work, count), processes) / self.round_seconds
            if share > 0.2:
                return 2 * math.ceil(count / share / 2)
            count *= 4
