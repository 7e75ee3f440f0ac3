"""Tells whether the kernel has just killed a process of this host for lack of memory.

The victim gets a plain SIGKILL. Only a counter shows the difference, so it is read every second.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import time
import weakref
from pathlib import Path

from torchtitan_rl_ft.base.host.memory import cgroup_folders

INTERVAL_S = 1.0

_count: int | None = None
_rose_s = -math.inf
_loops: weakref.WeakSet[asyncio.AbstractEventLoop] = weakref.WeakSet()


def watch() -> None:
    """Keep reading the counter in the running event loop."""

    def read() -> None:
        seconds_since_last()
        loop.call_later(INTERVAL_S, read)

    loop = asyncio.get_running_loop()
    if loop not in _loops:
        _loops.add(loop)
        read()


def seconds_since_last() -> float:
    """Infinite if there was no kill since `watch`."""
    global _count, _rose_s
    before, _count = _count, count()
    if before is not None and _count > before:
        _rose_s = time.monotonic()
    return time.monotonic() - _rose_s


def count(root: Path = Path("/")) -> int:
    """The kills on the host. In a sandbox that hides them, those in this process's cgroups."""
    kills = _kills(root / "proc/vmstat")
    if kills is not None:
        return kills
    names = ("memory.events", "memory.oom_control")  # of versions 2 and 1
    return sum(_kills(folder / name) or 0 for _, folder in cgroup_folders(root) for name in names)


def _kills(path: Path) -> int | None:
    with contextlib.suppress(OSError):
        found = re.search(r"^oom_kill (\d+)$", path.read_text(), re.MULTILINE)
        if found:
            return int(found[1])
    return None
