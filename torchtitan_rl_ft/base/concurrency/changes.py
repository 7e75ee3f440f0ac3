"""Waiting for a condition of shared state inside one event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from torchtitan_rl_ft.base.concurrency.tasks import wait_up_to


class Changes:
    """Wakes waiters on every change. Each waiter checks its own condition.

    State with many parts gives each part a `scope`. Otherwise N parts that change and wait would
    cause N * N wake-ups.
    """

    def __init__(self, outer: tuple[Changes, ...] = ()) -> None:
        self._event = asyncio.Event()
        self._outer = outer
        self._awaited_inner: set[Changes] = set()

    def scope(self) -> Changes:
        """A scope inside this one. A change wakes the waiters of its own scope and of the scopes
        inside and around it, but not those of its siblings."""
        return Changes((*self._outer, self))

    def notify(self) -> None:
        for changes in (*self._outer, self, *self._awaited_inner):
            changes._event.set()
            changes._event.clear()  # those that were waiting still wake
        self._awaited_inner.clear()

    async def next(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the next change."""
        for outer in self._outer:
            outer._awaited_inner.add(self)
        await wait_up_to(self._event.wait(), timeout_s)

    async def wait_until(self, predicate: Callable[[], bool], timeout_s: float) -> bool:
        """Return True as soon as `predicate()` holds, or False after `timeout_s`."""
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout_s
        while not predicate():
            left = end - loop.time()
            if left <= 0:
                return False
            await self.next(left)
        return True
