"""Containers whose size does not grow with the length of a run."""

from __future__ import annotations

import itertools
import math
from collections import Counter, OrderedDict
from collections.abc import Iterable

MAX_POINTS = 256
MAX_DURATIONS = 2048
MAX_RECENT = 2048


class Curve:
    """A value per step. Beyond `max_points`, each point is the mean of several steps."""

    def __init__(self, max_points: int = MAX_POINTS) -> None:
        self._points: list[tuple[int, float, int]] = []  # last step, sum, count
        self._max_points, self._stride = max_points, 1

    def add(self, step: int, value: float) -> None:
        """Adding a step again removes it and all later steps."""
        self.discard_after(step - 1)
        points = self._points
        _, total, count = points.pop() if points and points[-1][2] < self._stride else (0, 0.0, 0)
        points.append((step, total + value, count + 1))
        if len(points) > self._max_points:
            self._stride *= 2
            pairs = itertools.batched(points, 2)
            self._points = [(p[-1][0], sum(x[1] for x in p), sum(x[2] for x in p)) for p in pairs]

    def discard_after(self, step: int) -> None:
        while self._points and self._points[-1][0] > step:
            self._points.pop()

    @property
    def points(self) -> list[tuple[int, float]]:
        return [(step, total / count) for step, total, count in self._points]

    @property
    def values(self) -> list[float]:
        return [value for _, value in self.points]


class Durations:
    """An immutable sample. Beyond MAX_DURATIONS distinct values, quantiles are precise to 1 %."""

    def __init__(self, counts: Counter[float] | None = None, total_s: float = 0.0) -> None:
        counts = counts or Counter()
        if len(counts) > MAX_DURATIONS:
            exact, counts = counts, Counter()
            for seconds, count in exact.items():
                counts[round_up(seconds)] += count
        self._counts, self.total_s, self.count = counts, total_s, counts.total()

    def plus(self, durations_s: Iterable[float]) -> Durations:
        more = list(durations_s)
        return Durations(self._counts + Counter(more), self.total_s + math.fsum(more))

    def __add__(self, other: Durations) -> Durations:
        return Durations(self._counts + other._counts, self.total_s + other.total_s)

    def median(self) -> float:
        return (self._ranked((self.count + 1) // 2) + self._ranked(self.count // 2 + 1)) / 2

    def quantile(self, share: float) -> float:
        return self._ranked(math.ceil(share * self.count))

    def _ranked(self, rank: int) -> float:
        for seconds, count in sorted(self._counts.items()):
            rank = rank - count
            if rank <= 0:
                return seconds
        raise ValueError("the sample is empty")


def round_up(seconds: float) -> float:
    """The next power of 1.01, and at least a microsecond."""
    return 1.01 ** math.ceil(math.log(max(seconds, 1e-6), 1.01) - 1e-9)


class StepSet:
    """A set of steps, stored as ranges."""

    def __init__(self) -> None:
        self._ranges: list[range] = []

    def add(self, step: int) -> None:
        if step not in self:
            extends = self._ranges and self._ranges[-1].stop == step
            self._ranges.append(range(self._ranges.pop().start if extends else step, step + 1))

    def discard_after(self, step: int) -> None:
        kept = (r for r in self._ranges if r.start <= step)
        self._ranges = [range(r.start, min(r.stop, step + 1)) for r in kept]

    def __contains__(self, step: int) -> bool:
        return any(step in r for r in self._ranges)

    def __len__(self) -> int:
        return sum(map(len, self._ranges))


class Recent[K, V](OrderedDict[K, V]):
    """A dictionary that keeps its newest MAX_RECENT keys."""

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        if len(self) > MAX_RECENT:
            self.popitem(last=False)
