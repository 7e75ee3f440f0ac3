"""Tells whether a thread or a task is cleaning up, which an interruption would cut.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import asyncio
import linecache
import re
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType
from typing import Any

_WITH_METHODS = ("__enter__", "__exit__", "__aenter__", "__aexit__")
"""A `with` whose entry is interrupted never calls its exit, so the entry counts too."""

_SCHEDULERS = ("asyncio", "anyio", "concurrent")
"""Their `with` blocks end by waiting for the work itself."""

_HANDLER = re.compile(r"(finally|except)\b")


def cleans_up(frames: Iterable[FrameType]) -> bool:
    """Whether any frame is in a `finally` or `except` block, or enters or leaves a `with`."""
    return any(
        frame.f_code.co_name in _WITH_METHODS or _is_in_handler(frame)
        for frame in frames
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _SCHEDULERS
    )


def thread_frames(frame: FrameType | None, outermost: CodeType | None = None) -> list[FrameType]:
    """`frame` and its callers, without the one that runs `outermost` and those beyond it."""
    frames = []
    while frame is not None and frame.f_code is not outermost:
        frames.append(frame)
        frame = frame.f_back
    return frames


def task_frames(task: asyncio.Future[Any]) -> Iterator[FrameType]:
    """The frames of a waiting task, and of the tasks that it awaits or gathers."""
    waiting: Any = task.get_coro() if isinstance(task, asyncio.Task) else None
    while frame := getattr(waiting, "cr_frame", None):
        yield frame
        waiting = waiting.cr_await
    for other in (getattr(task, "_fut_waiter", None), *getattr(task, "_children", ())):
        if other is not None:
            yield from task_frames(other)


def _is_in_handler(frame: FrameType) -> bool:
    """Follows the indentation outwards. Parsing each file would take too long in many workers."""
    code, depth = frame.f_code, None
    for number in range(frame.f_lineno or 0, code.co_firstlineno, -1):
        line = linecache.getline(code.co_filename, number, frame.f_globals)
        text = line.lstrip()
        indent = len(line) - len(text)
        if not text or text[0] in "#)" or (depth is not None and indent >= depth):
            continue
        if _HANDLER.match(text):
            return True
        depth = indent
    return False
