"""Scores a group: waits for the reward's service, and finds the responses that break it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, replace

from torchtitan_rl_ft.plugins.connections import SAYS_RATE_LIMIT
from torchtitan_rl_ft.plugins.outages import NETWORK_TRIES, Call, Outages, Result, Verdict
from torchtitan_rl_ft.rewards.functions import RewardFailed
from torchtitan_rl_ft.rewards.scores import Score

SCORED_ALONE = (
    "its service refuses a whole group, so each response keeps the score that it got alone. That "
    "is wrong if the function compares responses. Have it wait and retry after a rate limit"
)


@dataclass(frozen=True)
class GroupScoring:
    """A failure that stays gets the cause "response" if the model has caused it, and otherwise
    "service". Methods raise ServiceDown."""

    score: Callable[[Sequence[int]], Awaitable[list[Score]]]
    """Scores the responses at these positions of the group. Raises RewardFailed."""

    outages: Outages
    name: str
    prompt: Hashable
    tries: int
    began_s: float
    """Of the first try. It may have run with those of other functions, long before it is read."""

    async def each(self, count: int) -> list[Score]:
        """For a function that scores one response at a time."""
        calls = [self._call(self.began_s) for _ in range(count)]
        first = await self._try(range(count))
        return await _gather([self._settle([i], calls[i], [first[i]]) for i in range(count)])

    async def together(self, count: int) -> list[Score]:
        """For a function that takes the group. If that fails, it gets each response alone."""
        group = range(count)
        whole = await self._try_together(group, self._call(self.began_s))
        if not whole[0].error:
            return whole
        failure = result_of(whole[0])
        scores = await _gather([self._settle([i], self._call(part_of=failure)) for i in group])
        working = [i for i in group if not scores[i].error]
        if len(working) > 1:
            for i, score in zip(working, await self._regroup(working), strict=False):
                scores[i] = score
        elif not working and not any(_is_like(each, failure) for each in scores):
            again = await self._settle(group, self._call())  # it may refuse a group of one
            if again[0].cause != "response":
                return again
        return scores

    async def _regroup(self, working: Sequence[int]) -> list[Score]:
        """Score the responses that work alone together again, because the function may compare
        them. Returns nothing if a rate limit lets only single ones through."""
        scores = await self._try_together(working, call := self._call())
        if scores[0].cause == "service" and _is_rate_limit(scores[0]):
            self.outages.warn_once(f"{self.name}: {SCORED_ALONE}")
            return []
        if scores[0].cause == "service":
            scores = await self._settle(working, call, scores)
        return [each if each.cause == "service" else replace(each, cause="") for each in scores]

    def _call(self, began_s: float | None = None, part_of: Result | None = None) -> Call:
        return Call(self.outages, self.name, self.prompt, began_s=began_s, part_of=part_of)

    async def _try_together(self, positions: Sequence[int], call: Call) -> list[Score]:
        """Try a few times, without waiting out an outage."""
        scores = await self._try(positions)
        retries = self.tries if scores[0].contact.status else 1  # one without may be a long timeout
        for _ in range(retries):
            if scores[0].cause == "service":
                await call.pause()
                call.begin()
                again = await self._try(positions)
                if not again[0].error or again[0].contact.used:  # or the error came from a cache
                    scores = again
        if not scores[0].error:
            self._succeeded(call, positions, scores[0])
        return scores

    async def _settle(
        self, positions: Sequence[int], call: Call, first: list[Score] | None = None
    ) -> list[Score]:
        """Repeat one call until it succeeds, or until its failure has a verdict."""
        with self.outages.expecting(), contextlib.closing(call):
            scores = first or await self._score(positions)
            while scores[0].error and scores[0].cause != "response":
                failure = result_of(scores[0])
                verdict = await call.failed(failure, self._tries_for(call, failure))
                if verdict is not Verdict.RETRY:
                    cause = "response" if verdict is Verdict.MODEL else "service"
                    return [replace(each, cause=cause) for each in scores]
                call.begin()
                scores = await self._score(positions)
            if not scores[0].error:
                self._succeeded(call, positions, scores[0])
        return scores

    def _tries_for(self, call: Call, failure: Result) -> int:
        if failure.by_service or (failure.hung and failure.contact.used):
            return NETWORK_TRIES
        if failure.contact.used:
            return max(NETWORK_TRIES, self.tries)
        return 1 if failure.hung and call.is_usual(failure) else self.tries

    def _succeeded(self, call: Call, positions: Sequence[int], score: Score) -> None:
        async def control() -> Result:
            return result_of((await self._try(positions))[0])

        call.succeeded(score.contact, control)

    async def _try(self, positions: Sequence[int]) -> list[Score]:
        with self.outages.expecting():
            return await self._score(positions)

    async def _score(self, positions: Sequence[int]) -> list[Score]:
        try:
            return await self.score(positions)
        except RewardFailed as e:
            return e.scores or [Score(error=str(e), cause="timeout")] * len(positions)


def result_of(score: Score) -> Result:
    by_service, hung = score.cause == "service", score.cause == "timeout"
    return Result(score.contact, score.error or "", by_service, hung)


def _is_rate_limit(score: Score) -> bool:
    return score.contact.status == 429 or bool(SAYS_RATE_LIMIT.search(score.error or ""))


def _is_like(score: Score, failure: Result) -> bool:
    """Whether a call with a service has failed in the same way."""
    return score.contact.used and result_of(score).kind == failure.kind


async def _gather(calls: Sequence[Awaitable[list[Score]]]) -> list[Score]:
    """The first error cancels the other calls."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    try:
        return [score for scores in await asyncio.gather(*tasks) for score in scores]
    finally:
        for task in tasks:
            task.cancel()
