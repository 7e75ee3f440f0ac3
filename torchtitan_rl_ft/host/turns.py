"""Spreads work on many tokens over the iterations of an event loop.

One prompt group takes milliseconds, but hundreds become ready together at the length limit
and after a fault. A thread would not help, because this work holds the GIL.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncGenerator

FEW_TOKENS = 256


@contextlib.asynccontextmanager
async def turn(tokens: int) -> AsyncGenerator[None]:
    """Run the block after earlier ones, and let the loop do its I/O in between. The block must not
    wait for another process, or for another turn."""
    if tokens <= FEW_TOKENS:
        yield
        return
    async with _line(asyncio.get_running_loop()):
        await asyncio.sleep(0)
        yield


@functools.lru_cache(maxsize=4)
def _line(loop: asyncio.AbstractEventLoop) -> asyncio.Lock:
    return asyncio.Lock()
