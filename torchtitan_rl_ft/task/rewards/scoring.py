"""Scores a prompt group with the rewards that share their workers, and repeats failed calls.

One *try* calls all of those functions in their listed order, so a function may use what an earlier
one has left, also in a retry. A try covers one response, or the whole group if any of the functions
takes a group. task/plugins/retries.py decides what follows a failed try.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

from torchtitan_rl_ft.base.concurrency.tasks import all_or_none
from torchtitan_rl_ft.task.plugins.controls import Control
from torchtitan_rl_ft.task.plugins.failures import Failure
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.plugins.retries import Retries, Tries, Verdict
from torchtitan_rl_ft.task.rewards.functions import Failed, RewardWorkers
from torchtitan_rl_ft.task.rewards.in_script.pool import ScriptStuck
from torchtitan_rl_ft.task.rewards.scores import Score

Scores = dict[int, dict[str, Score]]
"""By the position of a response in its group, and by spec. A failed response has only the score of
the function that has failed."""


class RewardSet:
    """The rewards of one pool of workers, or those of its `specs` that a set of a mixture uses.

    Each has its own control: that another set's reward works says nothing about an outage of these.
    """

    def __init__(self, workers: RewardWorkers, specs: Sequence[str] = ()) -> None:
        self.workers, self._specs = workers, specs or workers.specs
        self.name = workers.name_of(self._specs)
        self.control = Control(self._repeat)

    async def scores(
        self, prompt: Prompt, responses: dict[int, Response], retries: Retries | None
    ) -> Scores:
        """Score the responses, which are given by their position. Without `retries`, a failure is
        final. Raises CallsKeepFailing."""
        is_batched = any(spec in self.workers.batched for spec in self._specs)
        parts = [responses] if is_batched else [{i: r} for i, r in responses.items()]
        found = await all_or_none(self._settle(prompt, dict(part), retries) for part in parts)
        return {i: scores for part in found for i, scores in part.items()}

    async def _settle(
        self, prompt: Prompt, left: dict[int, Response], retries: Retries | None
    ) -> Scores:
        """Score responses together. Once some are given up, the others are scored together again,
        because the function may compare them."""
        found: Scores = {}
        while left:
            found |= await self._until_verdict(prompt, left, retries)
            left = {i: response for i, response in left.items() if i not in found}
        return found

    async def _until_verdict(
        self, prompt: Prompt, responses: dict[int, Response], retries: Retries | None
    ) -> Scores:
        """Return the scores of all responses, or else the errors of those that are given up."""
        try:
            result = await self._try(prompt, responses)
        except ScriptStuck as e:
            if retries is not None:
                raise
            result = Failed(self._specs[0], Failure(str(e), timed_out=True, blameless=True))
        if isinstance(result, Failed):
            if retries is None:
                return {i: {result.spec: Score(error=result.failure.error)} for i in responses}
            tries = Tries(retries, self.workers.name_of([result.spec]), self.control, [result.spec])
            suspects = list(responses)
            with contextlib.closing(tries):
                while isinstance(result, Failed):
                    failure = result.failure
                    # The first failure is reported at once, because it starts the job's limits.
                    if tries.count and len(responses) > 1:
                        alone = await self._failing_alone(prompt, responses, suspects, failure)
                        suspects = alone or list(responses)
                    if await tries.failed(failure, suspects) is not Verdict.RETRY:
                        score = Score(error=failure.error, penalty=tries.penalty)
                        return {i: {result.spec: score} for i in suspects}
                    if tries.wants_fresh_worker:
                        await self.workers.replace(failure.worker)
                    result = await self._try(prompt, responses)
        if retries is not None:
            retries.waits.advanced()
            best = max(
                sum(s.value or 0.0 for s in each) for each in zip(*result.values(), strict=True)
            )
            self.control.offer(lambda: _to_json(prompt, responses), best)
        return {i: {spec: result[spec][n] for spec in result} for n, i in enumerate(responses)}

    async def _failing_alone(
        self, prompt: Prompt, responses: dict[int, Response], suspects: list[int], failure: Failure
    ) -> list[int]:
        """Return the suspects that fail without the others as their group has, so that the others
        need not be given up with them. The scores of these calls are not used."""
        if failure.blameless and not await self.control.works():
            return []  # more calls would only add to the load of a failing service
        found = []
        for i in suspects:
            # Two copies, because a function that compares responses may refuse a group of one.
            result = await self.workers.call(prompt, [responses[i]] * 2, [i, i], self._specs)
            if isinstance(result, Failed) and _kind(result.failure) == _kind(failure):
                found.append(i)
        return found

    async def _try(
        self, prompt: Prompt, responses: dict[int, Response]
    ) -> dict[str, list[Score]] | Failed:
        return await self.workers.call(
            prompt, list(responses.values()), list(responses), self._specs
        )

    async def _repeat(self, call: dict[str, Any]) -> bool:
        prompt = Prompt.from_json(call["prompt"])
        responses = {i: Response(**fields) for i, fields in call["responses"]}
        result = await self._try(prompt, responses)
        if isinstance(result, Failed) and result.failure.worker and not result.failure.blameless:
            # After a restart, the failing sample may spoil each worker with its first call.
            await self.workers.replace(result.failure.worker)
            result = await self._try(prompt, responses)
        return not isinstance(result, Failed)


def _kind(failure: Failure) -> tuple[bool, bool]:
    """What decides which of the user's rewards a failure gets."""
    return failure.timed_out, failure.blameless


def _to_json(prompt: Prompt, responses: dict[int, Response]) -> dict[str, Any]:
    return {"prompt": prompt.to_json(), "responses": [(i, vars(r)) for i, r in responses.items()]}
