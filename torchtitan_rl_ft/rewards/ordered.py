"""Scores a group with the functions that share their workers, in TRL's order.

A function may use what a plain one before it has left in a global. So each try is a *round* in one
worker: all plain functions as listed, and then the `async` ones together. The first round normally
serves every function. A later one has the function that needs it, and the plain ones that are
linked to that (`shared_state.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

from torchtitan_rl_ft.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.rewards.functions import Round, WorkerReward, call_in_order
from torchtitan_rl_ft.rewards.scores import Score

Part = tuple[int, ...]
"""The positions of a round's responses: only one, unless a function takes a group."""


class OrderedCalls:
    def __init__(
        self, functions: Sequence[WorkerReward], prompt: Prompt, responses: Sequence[Response]
    ) -> None:
        self._functions = sorted(functions, key=lambda function: function.is_async)
        self._prompt, self._responses = prompt, responses
        self._unstarted = set(self._parts(range(len(responses))))
        self._unread: dict[tuple[WorkerReward, Part], asyncio.Task[Round]] = {}

    def before(self, function: WorkerReward) -> list[WorkerReward]:
        """The functions that end before it starts."""
        return list(takewhile(lambda f: f is not function and not f.is_async, self._functions))

    async def scores(self, function: WorkerReward, positions: Sequence[int]) -> list[Score]:
        """One try, on responses that the functions before it have scored."""
        found = await asyncio.gather(*(self._try(function, p) for p in self._parts(positions)))
        return [score for scores in found for score in scores]

    def _parts(self, positions: Sequence[int]) -> list[Part]:
        batched = any(function.batched for function in self._functions)
        return [tuple(positions)] if batched and positions else [(i,) for i in positions]

    async def _try(self, function: WorkerReward, part: Part) -> list[Score]:
        if scores := await self._from_whole_group(function, part):
            return scores
        unread = self._unread.pop((function, part), None)
        found = await unread if unread else {}
        if function not in found or self._failure_before(function, found):
            found = await self._start(function, part)
        failure = self._failure_before(function, found)
        if failure and not failure.cause and function.batched and len(part) == 1:
            return (await self._try(function, part * 2))[:1]  # it may refuse a group of one
        if failure:
            return [failure] * len(part)
        scores = found.get(function, [])
        rest = part[len(scores) :]  # the worker has ended before their turn
        return scores + (await self._try(function, rest) if rest else [])

    async def _from_whole_group(self, function: WorkerReward, part: Part) -> list[Score]:
        """Its scores from the first round, if only functions that it does not need have failed."""
        whole = tuple(range(len(self._responses)))
        if part == whole or any(map(function.is_linked, self.before(function))):
            return []
        unread = self._unread.pop((function, whole), None)
        scores = (await unread).get(function, []) if unread else []
        is_usable = len(scores) == len(whole) and not any(score.error for score in scores)
        return [scores[i] for i in part] if is_usable else []

    def _start(self, function: WorkerReward, part: Part) -> asyncio.Task[Round]:
        is_first = part in self._unstarted
        self._unstarted.discard(part)
        called = [
            f
            for f in self._functions
            if is_first or f is function or (not f.is_async and f.is_linked(function))
        ]
        task = asyncio.create_task(
            call_in_order(called, self._prompt, self._responses, part, is_retry=not is_first)
        )
        self._unread.update({(other, part): task for other in called if other is not function})
        return task

    def _failure_before(self, function: WorkerReward, found: Round) -> Score | None:
        for earlier in filter(function.is_linked, self.before(function)):
            for score in found.get(earlier, ()):
                if score.error:
                    return replace(score, error=f"repeating {earlier.spec} first: {score.error}")
        return None
