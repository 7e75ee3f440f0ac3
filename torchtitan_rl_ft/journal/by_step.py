"""Values by step, of which only the newest are in memory."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Self

from torchtitan_rl_ft.journal.records import GENESIS

RECENT_STEPS = 100
"""The steps that stay in memory, keep their prompts, and are audited while the job runs."""


class ByStep[T](Mapping[int, T]):
    """Has the steps from 1 to its length. `read` gets a step's value from the database."""

    def __init__(self, read: Callable[[int], T], last: int) -> None:
        self._read = read
        self.reload(last)

    def reload(self, last: int) -> None:
        recent = range(1, last + 1)[-RECENT_STEPS:]
        self._recent, self._last = {step: self._read(step) for step in recent}, last

    def append(self, value: T) -> None:
        self._recent[self._last + 1] = value
        self._last += 1
        self._recent.pop(self._last - RECENT_STEPS, None)

    def through(self, step: int) -> Self:
        """A view without the steps after `step`."""
        view = copy.copy(self)
        view._last = min(step, self._last)
        return view

    def __getitem__(self, step: int) -> T:
        if not 1 <= step <= self._last:
            raise KeyError(step)
        return self._recent.get(step) or self._read(step)

    def __iter__(self) -> Iterator[int]:
        return iter(range(1, self._last + 1))

    def __len__(self) -> int:
        return self._last


class HistoryIds(Sequence[str]):
    """GENESIS, and then the history id after each step of `chain`."""

    def __init__(self, chain: Mapping[int, str]) -> None:
        self._chain = chain

    def __getitem__(self, index: Any) -> Any:
        step = range(len(self))[index]
        if isinstance(step, range):
            return [self[each] for each in step]
        return self._chain[step] if step else GENESIS

    def __len__(self) -> int:
        return len(self._chain) + 1
