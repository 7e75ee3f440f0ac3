"""Stops the job when a reward, the filter or the environment fails on every prompt, or keeps
leaving many samples unscored."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.liveness.stall_limit import stall_limit
from torchtitan_rl_ft.plugins.guard import Quarantined
from torchtitan_rl_ft.plugins.history import PluginHistory
from torchtitan_rl_ft.plugins.outages import ServiceDown
from torchtitan_rl_ft.plugins.protocols import Prompt, describe_prompt
from torchtitan_rl_ft.rewards.functions import RewardFailed
from torchtitan_rl_ft.rewards.questions import judge_is_awaited

T = TypeVar("T")

POLL_S = 0.05

HIGH_SHARE, LOW_SHARE = 0.25, 0.1
"""Of unscored samples. A batch with the first counts, and one below the second clears the count."""

MIN_SAMPLES = 16
"""Smaller batches are counted together."""


class RewardBroken(ConfigError):
    """The user's code fails too often; a restart would not help."""


@dataclass(frozen=True)
class FailureLimits:
    initial: int
    """Failed prompts for a function that has never succeeded. 0: `later` applies."""

    later: int
    """Failed prompts in a row for any function."""

    tries: int
    """How often a prompt is tried after RewardFailed."""

    grace_s: float
    """Failures tend to return first, so calls in progress get this long to succeed."""

    batch: int = 1
    """Prompts in a batch."""

    left: Callable[[], float] = lambda: math.inf
    """Prompts until the job's end. Lowers `later`, or the job could complete on error rewards."""


@dataclass
class _Streak:
    running: int = 0
    prompts: int = 0
    tries: Counter[tuple[int, int]] = field(default_factory=Counter)


class FailureLimit:
    def __init__(self, history: PluginHistory, limits: FailureLimits) -> None:
        self._history, self._limits = history, limits
        self._streaks: defaultdict[str, _Streak] = defaultdict(_Streak)
        self._verdict = self._last_error = ""
        self._tally: Counter[str] = Counter()  # of the current batch
        for suspect in history.suspects.values():
            count = history.crash_streaks[suspect.function]
            if suspect.error and count >= self._limit(suspect.function):
                self._verdict = self._message(
                    suspect.function, count, suspect.prompt, suspect.error
                )

    async def watch(
        self,
        function: str,
        prompt: Prompt,
        call: Callable[[], Awaitable[T]],
        *,
        error_of: Callable[[T], str | None] = lambda result: None,
        held_out: bool = False,
        slow: Callable[[], bool] = lambda: False,
    ) -> T:
        """Make the call and count its outcome. Neither an empty error nor a failure on a held-out
        prompt counts. While `slow()`, calls in progress get as long as they need to succeed.
        Raises ConfigError, or what `call` raises."""
        if self._verdict:
            raise RewardBroken(self._verdict)
        try:
            result = await self._run(function, call)
        except ServiceDown as e:
            if function not in self._history.proven:  # its address may be wrong
                raise ConfigError(str(e)) from e
            raise
        except (RewardFailed, Quarantined) as e:
            # The rollout loop limits dropped prompts; only the early stop is decided here.
            if not held_out and self.is_initial(function):
                await self._raised(function, prompt, e)
            raise
        if (error := error_of(result)) is None:
            self._succeeded(function)
        elif error and not held_out:
            await self._failed(function, prompt, error, slow)
        return result

    def count_unjudged(self, errors: Sequence[str], samples: int) -> None:
        """Count a training group. `errors` has one for each sample that a failure has left
        unscored. Raises RewardBroken, OSError."""
        tally, history, limits = self._tally, self._history, self._limits
        tally.update(prompts=1, samples=samples, unjudged=len(errors))
        self._last_error = next(iter(errors), self._last_error)
        if tally["prompts"] < limits.batch or tally["samples"] < MIN_SAMPLES:
            return
        share, self._tally = tally["unjudged"] / tally["samples"], Counter()
        count = 0 if share < LOW_SHARE else history.unjudged_batches + (share >= HIGH_SHARE)
        if count != history.unjudged_batches:
            history.unjudged_batches = count
            history.save()
        # An outage that the limit on failed prompts tolerates can touch one batch more.
        if (count - 1) * limits.batch > limits.later:
            self._verdict = self._verdict or (
                f"failures have left at least {HIGH_SHARE:.0%} of the samples unscored in {count} "
                f"batches ({share:.0%} in the last), and training on the rest is biased. The last "
                f"error: {' '.join(self._last_error.split())}. Fix its cause, or raise "
                "rl.max_dropped_batches if this is expected"
            )
            raise RewardBroken(self._verdict)

    def is_initial(self, function: str) -> bool:
        """Whether the limit for a function that has never succeeded applies."""
        return bool(self._limits.initial) and function not in self._history.proven

    def close(self) -> None:
        """After a stop, the function was at fault and not the prompts: the next job starts anew."""
        if self._verdict:
            self._history.forget()

    async def _run(self, function: str, call: Callable[[], Awaitable[T]]) -> T:
        self._streaks[function].running += 1
        try:
            return await call()
        finally:
            self._streaks[function].running -= 1

    async def _raised(self, function: str, prompt: Prompt, e: RewardFailed | Quarantined) -> None:
        if isinstance(e, Quarantined):
            await self._failed(function, prompt, e.error)
        else:
            tries = self._streaks[function].tries
            tries[prompt.epoch, prompt.index] += 1
            if tries[prompt.epoch, prompt.index] == self._limits.tries:
                await self._failed(function, prompt, str(e))

    def _succeeded(self, function: str) -> None:
        self._streaks[function].prompts = 0
        self._history.add_success(function)

    async def _failed(
        self, function: str, prompt: Prompt, error: str, slow: Callable[[], bool] = lambda: False
    ) -> None:
        streak = self._streaks[function]
        streak.prompts += 1
        most = max(self._limits.initial, self._limits.batch, self._limits.left())
        with contextlib.suppress(TimeoutError):
            async with stall_limit(
                self._limits.grace_s, lambda: None, paused=lambda: slow() or judge_is_awaited()
            ):
                while streak.running and streak.prompts >= min(most, self._limit(function)):
                    await asyncio.sleep(POLL_S)
        if streak.prompts >= min(most, self._limit(function)):
            message = self._message(function, streak.prompts, describe_prompt(prompt), error)
            self._verdict = self._verdict or message
            raise RewardBroken(self._verdict)

    def _limit(self, function: str) -> int:
        return self._limits.initial if self.is_initial(function) else self._limits.later

    def _message(self, function: str, count: int, prompt: str, error: str) -> str:
        key = "rl.max_reward_failures" if self.is_initial(function) else "rl.max_dropped_batches"
        return (
            f"{function} failed on {count} prompts in a row. On {prompt}: "
            f"{' '.join(error.split())}. Fix the function, or raise {key} if this is expected"
        )
