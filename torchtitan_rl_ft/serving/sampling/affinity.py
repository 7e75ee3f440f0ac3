"""Remembers which engine has the prefix of each episode."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Callable, Sequence

from torchtitan_rl_ft.journal.samples import GenerateRequest
from torchtitan_rl_ft.serving.engines.pair import Server

MAX_PREFIXES = 2**15

OVERLOAD_FACTOR, OVERLOAD_SAMPLES = 2, 16
"""A prefix is given up if its engine has this many times the load of another, and that of this
many more samples."""


def prefixes_of(request: GenerateRequest) -> list[int]:
    """A key for each of its episodes, and last one for the prompt that their group shares."""
    if not request.affinity:
        return []
    return [hash((request.group, request.affinity, s)) for s in (*(request.seeds or ()), None)]


class Affinity:
    def __init__(self) -> None:
        # An install empties an engine's cache, so a home is a slot and a version.
        self._homes: OrderedDict[int, tuple[int, int | None]] = OrderedDict()
        self._chosen_at: dict[int, int] = {}  # by slot
        self._choices = itertools.count(1)

    def choose(
        self,
        prefixes: Sequence[int],
        servers: Sequence[Server],
        has_room: Callable[[Server], bool],
        load: Callable[[Server], float],
        sample_load: float,
    ) -> Server | None:
        """The engine with the longest of the prefixes, or else the least busy one. Equally busy
        ones take turns, because episodes that are in their tools will come back."""
        free = {(s.slot, s.version): s for s in servers if has_room(s)}
        if not free:
            return None
        least = min(free.values(), key=lambda s: (load(s), self._chosen_at.get(s.slot, 0)))
        limit = OVERLOAD_FACTOR * load(least) + OVERLOAD_SAMPLES * sample_load
        for home in map(self._homes.get, prefixes):
            if home in free and load(free[home]) <= limit:
                return free[home]
        self._chosen_at[least.slot] = next(self._choices)
        return least

    def remember(self, prefixes: Sequence[int], server: Server) -> None:
        home = server.slot, server.version
        for prefix in prefixes:
            self._homes[prefix] = home
            self._homes.move_to_end(prefix)
        while len(self._homes) > MAX_PREFIXES:
            self._homes.popitem(last=False)
