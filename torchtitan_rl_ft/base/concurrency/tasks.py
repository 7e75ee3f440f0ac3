"""Helpers for asyncio tasks."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any, TypeVar

T = TypeVar("T")

_background: set[asyncio.Task[Any]] = set()


def in_background(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task that nobody awaits. The event loop alone would not keep it alive."""
    task = asyncio.create_task(work)
    _background.add(task)
    task.add_done_callback(_background.discard)
    return task


async def race(*contenders: Coroutine[Any, Any, T]) -> T:
    """Return the result of the first coroutine to finish, or raise its error, and cancel the
    others. If several finish together, the earliest argument wins."""
    tasks = [asyncio.create_task(contender) for contender in contenders]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            task.cancel()


async def until_first(*work: Coroutine[Any, Any, None]) -> None:
    """Like `race`, but wait until the others have cleaned up."""
    tasks = [asyncio.create_task(w) for w in work]
    try:
        await next(asyncio.as_completed(tasks))
    finally:
        await cancel_all(tasks)


async def cancel_all(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Return when all have cleaned up, whatever their errors."""
    for task in (tasks := list(tasks)):
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def all_or_none(parts: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run the coroutines together, and return their results. The first error cancels the others."""
    tasks = [asyncio.create_task(part) for part in parts]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


async def wait_up_to(work: Awaitable[object], timeout_s: float | None) -> None:
    """Return when `work` ends, or cancel it after `timeout_s`, which may be None or infinite."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
            await work


async def cancel_and_wait(task: asyncio.Task[Any] | None) -> None:
    """Return when `task` has cleaned up. Raises its error if it has failed."""
    if task is not None:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
