"""Keeps a failure that repeats from flooding the log or a peer."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterator


class Once:
    """Tells the first occurrence of something from its repeats. Threads may share it."""

    def __init__(self) -> None:
        self._seen: dict[Hashable, object] = {}

    def first(self, key: Hashable = None) -> bool:
        """Whether this is the first call with `key`."""
        mark = object()
        return self._seen.setdefault(key, mark) is mark

    def forget(self, key: Hashable = None) -> None:
        self._seen.pop(key, None)


def doubling(first: float, longest: float = math.inf) -> Iterator[float]:
    """Yield pauses without end. Each is twice the one before, up to `longest`."""
    while True:
        yield min(first, longest)
        first = min(2 * first, longest)
