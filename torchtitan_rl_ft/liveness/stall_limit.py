"""A time limit on the lack of progress."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable

TICKS = 8


@contextlib.asynccontextmanager
async def stall_limit(
    limit_s: float, progress: Callable[[], object], paused: Callable[[], bool] = lambda: False
) -> AsyncGenerator[None]:
    """Raise TimeoutError once `progress()` has kept its value for `limit_s`.

    It polls on the timers of the event loop, which `clock.run` puts on the clock of time limits.
    The time before a poll does not count if `paused()` is true.
    """
    async with asyncio.timeout(None) as timeout:
        countdown = _Countdown(timeout, limit_s / TICKS, progress, paused)
        try:
            yield
        finally:
            countdown.cancel()


class _Countdown:
    def __init__(
        self,
        timeout: asyncio.Timeout,
        tick_s: float,
        progress: Callable[[], object],
        paused: Callable[[], bool],
    ) -> None:
        self._timeout, self._tick_s = timeout, tick_s
        self._progress, self._paused = progress, paused
        self._loop = asyncio.get_running_loop()
        self._last_value = progress()
        self._ticks_left = TICKS
        self._timer = self._loop.call_later(tick_s, self._tick)

    def cancel(self) -> None:
        self._timer.cancel()

    def _tick(self) -> None:
        value = self._progress()
        if value != self._last_value:
            self._ticks_left = TICKS
        elif not self._paused():
            self._ticks_left -= 1
        self._last_value = value
        if self._ticks_left:
            self._timer = self._loop.call_later(self._tick_s, self._tick)
        else:
            self._timeout.reschedule(0)
