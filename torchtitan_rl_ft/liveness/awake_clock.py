"""A clock for timing peers. It stands still while this process is stalled and cannot hear them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable

TICK_S = 0.25
STALL_S = 1.0
"""At most this much of the time between two ticks counts."""


class AwakeClock:
    """Ticks by itself on the event loop that reads it. Other loops call `tick`."""

    def __init__(self, mono_s: Callable[[], float] = time.monotonic) -> None:
        self._mono_s, self._lost_s = mono_s, 0.0
        self._ticked_s: float | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    def __call__(self) -> float:
        if self._loop is None or self._loop.is_closed():
            with contextlib.suppress(RuntimeError):  # no loop is running
                self._keep_ticking(asyncio.get_running_loop())
        return self._mono_s() - self._lost_s - self._stalled_s()

    def tick(self) -> None:
        self._lost_s += self._stalled_s()
        self._ticked_s = time.monotonic()

    def _keep_ticking(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.tick()
        loop.call_later(TICK_S, self._keep_ticking, loop)

    def _stalled_s(self) -> float:
        if self._ticked_s is None:
            return 0.0
        return max(0.0, time.monotonic() - self._ticked_s - STALL_S)
