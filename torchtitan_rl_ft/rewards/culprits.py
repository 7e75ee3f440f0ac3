"""Finds the responses that make a reward function fail."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from torchtitan_rl_ft.rewards.functions import RewardFailed
from torchtitan_rl_ft.rewards.scores import Score

ScoreSome = Callable[[Sequence[int]], Awaitable[list[Score]]]
"""Scores the responses at these positions of a group. Raises RewardFailed."""


async def scores_with_culprits(score: ScoreSome, count: int) -> list[Score]:
    """Score a group. A failure gets the cause "response" if it repeats on that response alone, and
    the function then works on another one. Raises RewardFailed if the group should be retried."""
    try:
        scores = await score(range(count))
    except RewardFailed as e:
        scores = await _investigate(score, [_failure(e)] * count)
        if any(each.error and each.cause != "response" for each in scores):
            raise
        return scores
    return await _investigate(score, scores)


async def _investigate(score: ScoreSome, first: list[Score]) -> list[Score]:
    suspects = [i for i, each in enumerate(first) if each.error and not each.cause]
    if not suspects or len(first) == 1:
        return first
    found = list(first)
    alone = await asyncio.gather(*(_tolerant(score, [i]) for i in suspects))
    for i, (result,) in zip(suspects, alone, strict=True):
        found[i] = result
    working = [i for i, each in enumerate(found) if not each.error]
    # A function that takes a whole group may compare its responses, so it gets them together.
    controls = working if len(suspects) == len(first) else working[:1]
    results = await _tolerant(score, controls) if controls else first
    if any(each.error for each in results):
        return first
    for i, result in zip(controls, results, strict=True):
        found[i] = result if first[i].error else first[i]
    return [replace(each, cause=each.cause or "response") if each.error else each for each in found]


async def _tolerant(score: ScoreSome, positions: Sequence[int]) -> list[Score]:
    try:
        return await score(positions)
    except RewardFailed as e:
        return [_failure(e)] * len(positions)


def _failure(error: RewardFailed) -> Score:
    return error.score or Score(error=str(error), cause="service")
