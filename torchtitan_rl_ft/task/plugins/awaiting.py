"""Runs a user's `async` code in a worker process, or in a thread of the script."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import sys
import threading
import traceback
import warnings
import weakref
from collections.abc import Awaitable, Generator
from typing import Any

from torchtitan_rl_ft.task.plugins.cleanup_code import cleans_up, task_frames

_thread = threading.local()
_calls: weakref.WeakSet[asyncio.Future[Any]] = weakref.WeakSet()


def event_loop() -> asyncio.AbstractEventLoop:
    """One for all calls, because clients may be bound to it."""
    return _scripts_loop() if getattr(_thread, "is_borrowed", False) else _workers_loop()


@functools.cache
def _workers_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    return loop


def _scripts_loop() -> asyncio.AbstractEventLoop:
    """The thread's own if that is idle, and otherwise one that the thread keeps for this."""
    with contextlib.suppress(RuntimeError), warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        loop = asyncio.get_event_loop()
        if not (loop.is_running() or loop.is_closed()):
            return loop
    if not hasattr(_thread, "loop"):
        _thread.loop = asyncio.new_event_loop()
    return _thread.loop


@contextlib.contextmanager
def borrowing_thread() -> Generator[None]:
    """Lets a script's thread run event loops in this block, even inside that of a notebook."""
    running = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    _thread.is_borrowed = True
    try:
        yield
    finally:
        _thread.is_borrowed = False
        asyncio._set_running_loop(running)


def is_async(function: Any) -> bool:
    """Whether a function, a partial or a callable instance is declared `async`."""
    while isinstance(function, functools.partial):
        function = function.func
    return any(map(inspect.iscoroutinefunction, (function, function.__call__)))


def as_call(result: Awaitable[Any], loop: asyncio.AbstractEventLoop) -> asyncio.Task[Any]:
    """Start a call of the user's code as a task, which an ending worker cancels."""

    async def call() -> Any:
        return await result

    task = loop.create_task(result if inspect.iscoroutine(result) else call())
    _calls.add(task)
    return task


def calls_in(loop: asyncio.AbstractEventLoop) -> list[asyncio.Task[Any]]:
    """The unfinished tasks of `as_call`."""
    return [task for task in asyncio.all_tasks(loop) if task in _calls]


def awaited(result: Any) -> Any:
    if not inspect.isawaitable(result):
        return result
    loop = event_loop()
    task = as_call(result, loop)
    try:
        return loop.run_until_complete(task)
    except BaseException:
        if task.cancel() and not loop.is_running():  # a signal's handler has raised
            loop.run_until_complete(asyncio.wait([task]))
        raise


def settle() -> None:
    """Wait for the calls, and for the tasks that were cancelled with them."""
    loop = event_loop()
    while not loop.is_running():
        cancelled = [t for t in asyncio.all_tasks(loop) if getattr(t, "cancelling", int)()]
        left = [*calls_in(loop), *cancelled]
        if not left:
            return
        loop.run_until_complete(asyncio.wait(left))


def end_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel the tasks that are left, as `asyncio.run` does, but let each finish its clean-up."""
    while not loop.is_running() and (left := asyncio.all_tasks(loop)):
        for task in left:
            if not cleans_up(task_frames(task)):
                task.cancel()
        loop.run_until_complete(asyncio.wait(left, timeout=1.0))


def wait_readable(fd: int) -> None:
    """Waits on the event loop, so that the user's tasks go on between requests."""
    ready = asyncio.Event()
    event_loop().add_reader(fd, ready.set)
    awaited(ready.wait())
    event_loop().remove_reader(fd)


def log_waiting(task: asyncio.Task[Any]) -> None:
    """A thread's stack does not show where its coroutines wait."""
    lines = [f"{task.get_name()} is waiting at:\n"]
    waiting: Any = task.get_coro()
    while frame := getattr(waiting, "cr_frame", None):
        lines += traceback.format_stack(frame, limit=1)
        waiting = waiting.cr_await
    sys.stderr.write("".join(lines))  # at once: all workers share the log
