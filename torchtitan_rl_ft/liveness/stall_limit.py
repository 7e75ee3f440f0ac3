"""A time limit on the lack of progress."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable

TICKS = 8


@contextlib.asynccontextmanager
async def stall_limit(
    limit_s: float, progress: Callable[[], object], paused: Callable[[], bool] = bool
) -> AsyncGenerator[None]:
    """Raise TimeoutError once `progress()` has kept its value for `limit_s`.

    It polls on the timers of the event loop, which `clock.run` puts on the clock of time limits.
    The time before a poll does not count if `paused()` is true.
    """
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(None) as timeout:

        def tick(before: object, left: int) -> None:
            nonlocal timer
            now = progress()
            if left := left - (not paused()) if now == before else TICKS:
                timer = loop.call_later(limit_s / TICKS, tick, now, left)
            else:
                timeout.reschedule(0)

        timer = loop.call_later(limit_s / TICKS, tick, progress(), TICKS)
        try:
            yield
        finally:
            timer.cancel()
            # `tick` is in a cycle, which must not keep the caller's data alive.
            progress, paused = object, bool
