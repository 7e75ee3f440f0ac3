"""Chooses the rows that a job renders before it starts, so that large data starts quickly."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from itertools import zip_longest
from typing import Any

import numpy as np

from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.task.data.messages import Messages

CHECKED_ROWS = 10_000
"""Data with at most this many rows is rendered whole."""

KEPT = 1000
"""The most rows that `Extremes` keeps for each reason."""


class Extremes:
    """Finds the rows that a limit or a chat template is most likely to refuse: those with the most
    text, those with the most images and pixels, and the first with each sequence of roles."""

    def __init__(self) -> None:
        self._texts: list[tuple[int, int]] = []
        self._images: list[tuple[tuple[int, int], int]] = []
        self._shapes: dict[object, int] = {}

    def add(self, row: int, system: str, prompt: str | Messages, arguments: object) -> None:
        """`arguments` are the row's own for the chat template, such as its tools."""
        if isinstance(prompt, str):
            text, roles = prompt, ()
        else:
            text = str(prompt)
            roles = tuple((m["role"], len(m), not m["content"]) for m in prompt)
        if len(self._shapes) < KEPT:
            self._shapes.setdefault((bool(system), bool(arguments), roles), row)
        whole = system + text + str(arguments or "")
        _keep(self._texts, (len(whole.encode(errors="replace")), row))
        marks = marks_in(text)
        if marks:
            _keep(self._images, ((len(marks), sum(m.width * m.height for m in marks)), row))

    @staticmethod
    def rows_of(parts: Iterable[tuple[Extremes, int]]) -> list[int]:
        """The extremes of consecutive parts of the data, each with its number of rows. The most
        extreme ones of each kind come first."""
        whole, start = Extremes(), 0
        for part, count in parts:
            for size, row in part._texts:
                _keep(whole._texts, (size, start + row))
            for images, row in part._images:
                _keep(whole._images, (images, start + row))
            for shape, row in part._shapes.items():
                whole._shapes.setdefault(shape, start + row)
            start += count
        ranked = (sorted(whole._texts, reverse=True), sorted(whole._images, reverse=True))
        in_turn = zip_longest(whole._shapes.values(), *([row for _, row in r] for r in ranked))
        return list(dict.fromkeys(row for rows in in_turn for row in rows if row is not None))


def _keep(largest: list[Any], item: tuple[Any, int]) -> None:
    if len(largest) < KEPT:
        heapq.heappush(largest, item)
    elif item > largest[0]:
        heapq.heapreplace(largest, item)


def rows_to_check(count: int, extremes: Iterable[int]) -> np.ndarray:
    """All of `count` rows, or the `extremes` and others from all over the data."""
    if count <= CHECKED_ROWS:
        return np.arange(count)
    drawn = np.random.default_rng(0).choice(count, CHECKED_ROWS // 2, replace=False)
    return np.union1d(drawn, np.fromiter(extremes, int))
