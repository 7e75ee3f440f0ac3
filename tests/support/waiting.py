"""Poll a condition, and fail if it does not hold in time."""

import asyncio
import time


def wait_for(condition, what="the condition", timeout_s=10.0, *, interval_s=0.01, detail=str):
    """Return the first true value of `condition()`. A failure also shows `detail()`."""
    end = time.monotonic() + timeout_s
    while not (value := condition()):
        assert time.monotonic() < end, f"waited {timeout_s} s for {what}\n{detail()}"
        time.sleep(interval_s)
    return value


async def until(condition, timeout_s=10.0):
    """Wait in an event loop. With `timeout_s=None`, only the test's own limit applies."""
    async with asyncio.timeout(timeout_s):
        while not condition():
            await asyncio.sleep(0.005)
