"""Runs a user's `async` code in a worker process."""

from __future__ import annotations

import asyncio
import functools
import inspect
from typing import Any


@functools.cache
def event_loop() -> asyncio.AbstractEventLoop:
    """One for all calls, because clients may be bound to it."""
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    return loop


def awaited(result: Any) -> Any:
    return event_loop().run_until_complete(result) if inspect.isawaitable(result) else result
