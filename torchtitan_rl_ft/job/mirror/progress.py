"""Tells an upload that advances from one that hangs, or that repeats itself without end."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Hashable

REPEATS = 3
"""How often one piece of work counts. A retry may have to send a large file again."""


class Progress:
    """An upload has a finite number of pieces, so it cannot advance for ever."""

    def __init__(self) -> None:
        self.restart()

    def restart(self) -> None:
        self._counts = Counter[Hashable]()
        self.advanced_s = time.monotonic()

    def note(self, *piece: Hashable) -> None:
        """Name a `piece` by its position. Its content may differ from one attempt to the next."""
        self._counts[piece] += 1
        if self._counts[piece] <= REPEATS:
            self.advanced_s = time.monotonic()
