"""Tells an outage of the environment from an episode that breaks it, and waits for its end.

    an episode fails --> play control episodes --> they pass: the loss counts against the episode
                              ^          |
                              +- pause <-+-------> they fail for too long: the job ends

A waiting episode holds no worker. Its group keeps its place, so no further prompt is drawn.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import weakref
from collections.abc import Callable, Generator, Sequence

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.environments.controls import Control, Controls
from torchtitan_rl_ft.environments.pool import EnvironmentPool, InstanceLost
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.rollout.serving_client import pause
from torchtitan_rl_ft.rollout.starvation import FIRST_WARNING_S, NothingToLearn

ALONE_AFTER, GUILTY_AFTER = 2, 4
"""Outages that one turn may meet. It may be their cause, so it is tried while no other such turn
runs, and then given up."""


class EnvironmentDown(NothingToLearn):
    """An outage has lasted longer than environment.outage_timeout_s."""


class OutageTimer:
    """Paces the tries during one outage, and warns at growing intervals."""

    def __init__(self, config: EnvironmentSection, warn: Callable[[str], None]) -> None:
        self._key, self._warn = config.key, warn
        self._limit_s = config.outage_timeout_s
        self._since_s = self._tried_s = clock.now()
        self._warn_s, self._pauses = FIRST_WARNING_S, 0

    def expired(self, worked_s: float = -math.inf) -> bool:
        """Whether the last try began after the limit, which starts anew at `worked_s`."""
        return self._tried_s - max(self._since_s, worked_s) > self._limit_s

    async def pause(self, error: Exception) -> None:
        if (waited_s := clock.now() - self._since_s) >= self._warn_s:
            self._warn_s = 2 * waited_s
            self._warn(
                f"{self._key} has been unavailable for {waited_s:.0f} s; episodes wait for up to "
                f"{self._limit_s:g} s. The last error: {error}"
            )
        await pause(self._pauses)
        self._pauses, self._tried_s = self._pauses + 1, clock.now()

    def verdict(self, error: Exception) -> str:
        return (
            f"{self._key} was unavailable for {self._limit_s:g} s (environment.outage_timeout_s). "
            f"The last error: {error}. The waiting prompts are kept: repair the environment, and "
            "resume the job"
        )


class _Inquiry:
    """What the episodes share that have failed in the same operations."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.passed_s = self.failed_s = -math.inf
        self.timer: OutageTimer | None = None
        self.seeds: set[int] = set()  # one for each prompt
        self.verdict = ""


class Outages:
    """A job has one."""

    def __init__(
        self,
        config: EnvironmentSection,
        pool: EnvironmentPool,
        controls: Controls,
        warn: Callable[[str], None],
    ) -> None:
        self._config, self._pool, self.controls, self._warn = config, pool, controls, warn
        self._inquiries = weakref.WeakValueDictionary[tuple[str, ...], _Inquiry]()
        self.alone = asyncio.Lock()
        self.waits = 0
        """The number of pauses and control episodes that are running."""

    def inquiry(self, operations: Sequence[str]) -> _Inquiry:
        """It lasts as long as an episode refers to it."""
        return self._inquiries.setdefault(tuple(operations), _Inquiry())

    async def wait(self, operations: Sequence[str]) -> bool:
        """Wait until the controls pass. Returns whether any has failed. Raises EnvironmentDown."""
        inquiry, asked_s = self.inquiry(operations), clock.now()
        async with inquiry.lock:
            timer, first = OutageTimer(self._config, self._warn), self.controls.of(operations)
            while inquiry.passed_s < asked_s:
                if inquiry.verdict:
                    raise EnvironmentDown(inquiry.verdict)
                began_s, last = clock.now(), timer.expired(self.controls.added_s(operations))
                # Newer controls come from episodes that may not have needed the sandbox.
                controls = first + [c for c in self.controls.of(operations) if c not in first]
                if (error := await self._play(controls, last)) is None:
                    inquiry.passed_s = began_s
                elif last:
                    inquiry.verdict = timer.verdict(error)
                else:
                    inquiry.failed_s = clock.now()
                    with self._waiting():
                        await timer.pause(error)
        return inquiry.failed_s > asked_s

    async def pause(self, inquiry: _Inquiry, seed: int, error: InstanceLost) -> bool:
        """Without a control, episodes try again themselves. At the limit, this returns False if
        only one prompt has failed, and otherwise raises ConfigError: this has never worked."""
        timer = inquiry.timer = inquiry.timer or OutageTimer(self._config, self._warn)
        inquiry.seeds.add(seed)
        if timer.expired():
            if len(inquiry.seeds) > 1:
                raise ConfigError(timer.verdict(error))
            return False
        with self._waiting():
            await timer.pause(error)
        return True

    async def _play(self, controls: Sequence[Control], last: bool) -> InstanceLost | None:
        """An outage needs one control that loses its connection, or all to fail. Only the second
        counts in the `last` try, because a single task may have gone for good."""
        failed, error = [], None
        for control in controls:
            if error := await control.play(self._pool, self._waiting):
                if error.disconnected and not last:
                    return error
                failed.append(control)
        if len(failed) == len(controls):
            return error
        for control in failed:
            self.controls.discard(control)
        return None

    @contextlib.contextmanager
    def _waiting(self) -> Generator[None]:
        self.waits += 1
        try:
            yield
        finally:
            self.waits -= 1


class TurnOutages:
    """The outages that one episode has met since it last got further than before."""

    def __init__(self, outages: Outages, seed: int) -> None:
        self._outages, self._seed = outages, seed
        self._inquiry: _Inquiry | None = None
        self._count, self._alone = 0, False

    async def excuses(self, error: InstanceLost, operations: Sequence[str]) -> bool:
        """Whether an outage explains the loss. Returns when the episode should try again. Raises
        EnvironmentDown, ConfigError."""
        outages = self._outages
        if not outages.controls.of(operations):
            self._inquiry = outages.inquiry(operations)
            return error.disconnected and await outages.pause(self._inquiry, self._seed, error)
        if not await outages.wait(operations):
            return False
        self._count += 1
        if self._count >= ALONE_AFTER and not self._alone:
            self._alone = await outages.alone.acquire()
            await outages.wait(operations)
        return True

    @property
    def guilty(self) -> bool:
        return self._count >= GUILTY_AFTER

    def advanced(self) -> None:
        self._inquiry, self._count = None, 0
        self.admit_others()

    def admit_others(self) -> None:
        if self._alone:
            self._alone = False
            self._outages.alone.release()
