"""Scores a group: waits for the reward's service, and finds the responses that break it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field, replace

from torchtitan_rl_ft.plugins.outages import Call, Outages
from torchtitan_rl_ft.rewards.functions import RewardFailed
from torchtitan_rl_ft.rewards.scores import Score


@dataclass(frozen=True)
class GroupScoring:
    """A failure that stays gets the cause "response", unless it is a failed connection. Methods
    raise ServiceDown."""

    score: Callable[[Sequence[int]], Awaitable[list[Score]]]
    """Scores the responses at these positions of the group. Raises RewardFailed."""

    outages: Outages
    name: str
    prompt: Hashable
    tries: int
    _announced: list[Call] = field(default_factory=list)

    def announce(self, calls: int) -> None:
        """Set the number of first tries that have begun, before their results can be read.
        `Outages` needs calls in the order of their start."""
        while len(self._announced) < calls:
            self._announced.append(Call(self.outages, self.name, self.prompt))
        while len(self._announced) > calls:
            self._announced.pop().withdraw()

    async def each(self, count: int) -> list[Score]:
        """For a function that scores one response at a time."""
        calls = [self._call() for _ in range(count)]
        first = await self._try(range(count))
        for call, score in zip(calls, first, strict=True):
            if not score.error:  # evidence for the failures before it
                call.succeeded()
        return await self._all_alone(calls, first)

    async def together(self, count: int) -> list[Score]:
        """For a function that takes the group. It may compare the responses, so those that work
        alone are scored together again, unless a rate limit lets only single ones through."""
        scores = await self._try_together(range(count))
        if not scores[0].error:
            return scores
        scores = await self._all_alone([self._call() for _ in scores], [None] * count)
        working = [i for i, each in enumerate(scores) if not each.error]
        positions = working or range(count)  # it may refuse a group of one
        if len(positions) > 1:
            for i, result in zip(positions, await self._try_together(positions), strict=True):
                if not result.error or (working and result.cause != "service"):
                    scores[i] = replace(result, cause="")
        return scores

    def _call(self) -> Call:
        self.announce(len(self._announced) or 1)
        return self._announced.pop(0)

    async def _try_together(self, positions: Sequence[int]) -> list[Score]:
        call, scores = self._call(), await self._try(positions)
        for _ in range(self.tries):
            if scores[0].cause == "service":
                await call.pause()
                scores = await self._try(positions)
        if scores[0].error:
            call.failed("a group")  # its single responses say more
        else:
            call.succeeded()
        return scores

    async def _all_alone(self, calls: list[Call], first: Sequence[Score | None]) -> list[Score]:
        tasks = [asyncio.create_task(self._alone(i, calls[i], s)) for i, s in enumerate(first)]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def _alone(self, position: int, call: Call, first: Score | None) -> Score:
        score, failures = first or (await self._try([position]))[0], 0
        while score.error and score.cause != "response":
            away, hung = score.cause == "service", score.cause == "timeout"
            with self.outages.expecting():
                if not await call.excused(score.error, disconnected=away, hung=hung):
                    failures += 1
                    slow = hung and self.outages.is_usual(call.kind)
                    if failures >= self.tries or slow or (hung and call.hopeless):
                        return score if away else replace(score, cause="response")
                    await call.pause()
            call.begin()
            (score,) = await self._try([position])
        if not score.error:
            call.succeeded()
        return score

    async def _try(self, positions: Sequence[int]) -> list[Score]:
        try:
            with self.outages.expecting():
                return await self.score(positions)
        except RewardFailed as e:
            return e.scores or [Score(error=str(e), cause="timeout")] * len(positions)
