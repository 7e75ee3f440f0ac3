"""One time budget for all clean-up steps at the end of a job."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

logger = logging.getLogger(__name__)

RESERVE_SHARE = 0.25
"""The share of the budget that is reserved for later steps, in equal parts, so that a step that
hangs cannot starve them."""


@dataclass(frozen=True)
class CleanupError:
    """A clean-up step failed or timed out."""

    step: str
    cause: str

    def __str__(self) -> str:
        return f"clean-up: {self.step}: {self.cause}"


class Cleanup:
    """Runs `steps` steps in sequence within `budget_s` seconds. A failed step is logged and
    recorded, and does not stop the later ones."""

    def __init__(
        self, budget_s: float, steps: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._clock, self._left = clock, steps
        self._end = clock() + budget_s
        self._reserve_s = RESERVE_SHARE * budget_s / steps
        self.errors: list[CleanupError] = []

    def limit_s(self) -> float:
        """The time limit of the next step. Always positive."""
        later_s = self._reserve_s * max(0, self._left - 1)
        return max(self._reserve_s, self._end - self._clock() - later_s)

    async def step(self, name: str, work: Callable[[float], Awaitable[None]]) -> None:
        """Run `work`, which receives its time limit in seconds and is cancelled at that limit."""
        limit_s = self.limit_s()
        self._left -= 1
        try:
            async with asyncio.timeout(limit_s):
                await work(limit_s)
        except TimeoutError:
            self._failed(CleanupError(name, f"not done within {limit_s:.1f} s (cleanup_timeout)"))
        except Exception as e:  # the remaining steps must still run
            logger.exception("clean-up: %s", name)
            self._failed(CleanupError(name, f"{type(e).__name__}: {e}"))

    def _failed(self, error: CleanupError) -> None:
        logger.error("%s", error)
        self.errors.append(error)
