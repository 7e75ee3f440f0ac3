"""Makes episodes wait for a place on a full sandbox server.

A client's error does not say that its server is full. So an episode that cannot start while others
hold instances waits for one of them to end. Its error counts once no other episode holds one.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from torchtitan_rl_ft.concurrency.repeats import Once, doubling
from torchtitan_rl_ft.concurrency.tasks import wait_up_to

T = TypeVar("T")

LINGER_S = 1.0
"""A server may need this long to free the place of a closed episode."""

RETRY_S, MAX_RETRY_S = 0.25, 5.0
"""The first episode in the queue also tries when none has ended, since other clients may leave."""

WARN_AFTER_S = 30.0
"""A shorter wait is reported only if it has helped."""


class Capacity:
    def __init__(
        self, may_be_full: Callable[[Exception], bool], warn: Callable[[str], None]
    ) -> None:
        self._may_be_full, self._warn, self._once = may_be_full, warn, Once()
        self._holders: set[object] = set()
        self._tries: set[asyncio.Future[None]] = set()
        self._queue: list[asyncio.Event] = []
        self._freed_s = -math.inf

    def hold(self, instance: object) -> None:
        self._holders.add(instance)

    def free(self, instance: object) -> None:
        if instance in self._holders:
            self._holders.remove(instance)
            self._freed_s = time.monotonic()
            self._wake_next()

    async def enter(self, start: Callable[[bool], Awaitable[T]], *, fresh: bool) -> T:
        """Call `start(fresh)`, which acquires and resets an instance, and releases it if that
        fails. Later tries accept an idle worker, because its instance may have kept its place."""
        waited, refusal, first_s = False, "", time.monotonic()
        pauses = doubling(RETRY_S, MAX_RETRY_S)
        try:
            while True:
                began_s = time.monotonic()
                try:
                    result = await self._try(start(fresh and not waited))
                    break
                except Exception as e:
                    if not self._may_be_full(e):
                        raise
                    if held := len(self._holders):
                        refusal = f"an episode could not start beside {held} others: {e}"
                    if not await self._contended(began_s):
                        raise
                if began_s - first_s > WARN_AFTER_S:
                    self._explain_wait(refusal)
                waited = True
                await self._wait(next(pauses))
        finally:
            if waited:  # there may be more room, or nobody left to wait for
                self._wake_next()
        self._explain_wait(refusal)
        return result

    def _explain_wait(self, refusal: str) -> None:
        if refusal and self._once.first():
            self._warn(
                f"{refusal}. Such episodes wait for others to end. If the environment's server is "
                "full, set environment.workers to its capacity"
            )

    async def _try(self, start: Awaitable[T]) -> T:
        self._tries.add(over := asyncio.get_running_loop().create_future())
        try:
            return await start
        finally:
            self._tries.remove(over)
            over.set_result(None)

    async def _contended(self, since_s: float) -> bool:
        """Whether another episode has had a place since then. A refusal is faster than a start, so
        the other tries may have to end first."""
        others = set(self._tries)
        while not (self._holders or self._freed_s + LINGER_S > since_s):
            if not others:
                return False
            await asyncio.shield(others.pop())
        return True

    async def _wait(self, pause_s: float) -> None:
        self._queue.append(woken := asyncio.Event())
        try:
            while True:
                await wait_up_to(woken.wait(), pause_s if self._holders else RETRY_S)
                if woken.is_set() or woken is self._queue[0]:
                    return
        finally:
            self._queue.remove(woken)

    def _wake_next(self) -> None:
        if woken := next((each for each in self._queue if not each.is_set()), None):
            woken.set()
