"""The clock of time limits. It stands still while the job is paused for its storage, and while this
process is stalled and cannot hear its peers.

    deadline = Deadline(limit_s)
    while not deadline.expired():
        await client.ask(timeout_s=deadline.left_s())

All readings come from `source`, so a simulation replaces only that.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from torchtitan_rl_ft.base.storage import pause

TICK_S = 0.25
STALL_S = 0.5
"""At most this much of the time between two ticks counts."""

source: Callable[[], float] = time.monotonic


def real() -> float:
    """The host's monotonic clock, for stopwatches, kills, and times that processes share."""
    return source()


def now() -> float:
    """`real` without pauses and stalls. Readings of different processes cannot be compared."""
    last, unpaused_s = _last, _unpaused_s()
    return unpaused_s - last.stalled_until(unpaused_s)


class Deadline:
    """A time limit that starts now."""

    def __init__(self, limit_s: float) -> None:
        self.limit_s, self._began_s = limit_s, now()

    def restart(self) -> None:
        """Allow the whole limit again."""
        self._began_s = now()

    def expired(self) -> bool:
        return now() - self._began_s >= self.limit_s

    def left_s(self, at_least: float = 0.001) -> float:
        """The timeout for a call. It is positive, because aiohttp takes 0 for no timeout."""
        return max(at_least, self.limit_s - (now() - self._began_s))


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, with all sleeps and timeouts on this clock."""
    with asyncio.Runner(loop_factory=_Loop) as runner:
        runner.get_loop().call_soon(watch)
        return runner.run(main)


def watch() -> None:
    """Leave out this process's stalls from now on: the times in which the running event loop does
    not get its turn, or without a loop, in which no other thread does."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        threading.Thread(target=_tick_in_thread, name="clock", daemon=True).start()
    else:
        _tick_on(loop)


def sleep(seconds: float) -> None:
    """Sleep between the retries of a blocking call. If that call blocks the watched loop, its
    deadline still expires."""
    time.sleep(seconds)
    if _last.thread == threading.get_ident():
        _tick(_last.continues)


class _Loop(asyncio.SelectorEventLoop):
    def time(self) -> float:
        return now()


class _Tick(NamedTuple):
    unpaused_s: float
    stalled_s: float  # all stalls before it
    continues: Callable[[], bool]  # whether another tick is to come
    thread: int | None

    def stalled_until(self, unpaused_s: float) -> float:
        late_s = unpaused_s - self.unpaused_s - STALL_S
        return self.stalled_s + (late_s if late_s > 0 and self.continues() else 0.0)


_last = _Tick(0.0, 0.0, lambda: False, None)


def _unpaused_s() -> float:
    real_s = source()
    return real_s - pause.paused_s(real_s)


def _tick(continues: Callable[[], bool]) -> None:
    global _last
    unpaused_s = _unpaused_s()
    _last = _Tick(unpaused_s, _last.stalled_until(unpaused_s), continues, threading.get_ident())


def _tick_on(loop: asyncio.AbstractEventLoop) -> None:
    _tick(loop.is_running)
    loop.call_later(TICK_S, _tick_on, loop)


def _tick_in_thread() -> None:
    while True:
        _tick(threading.current_thread().is_alive)  # false in a fork
        time.sleep(TICK_S)
