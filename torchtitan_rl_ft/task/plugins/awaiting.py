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
from collections.abc import Generator
from typing import Any

_thread = threading.local()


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


def awaited(result: Any) -> Any:
    return event_loop().run_until_complete(result) if inspect.isawaitable(result) else result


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
