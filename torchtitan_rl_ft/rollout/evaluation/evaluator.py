"""Runs evaluations beside the rollout loop and records them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.rollout.evaluation.greedy import evaluate
from torchtitan_rl_ft.rollout.evaluation.log import EvaluationLog
from torchtitan_rl_ft.rollout.generation import ServedPolicy
from torchtitan_rl_ft.rollout.group_rollout import GroupRollout
from torchtitan_rl_ft.rollout.protocols import DataSource, HeldOutSource


class Evaluator:
    def __init__(
        self,
        source: DataSource,
        rollout: GroupRollout,
        log: EvaluationLog,
        events: EventSink,
        *,
        prompts: int,
        concurrency: int,
        on_reward: Callable[[ServedPolicy, float], Awaitable[None]] | None = None,
    ) -> None:
        """`on_reward` gets each evaluated policy while it is still being served."""
        self.log = log
        self._source, self._rollout, self._events = source, rollout, events
        self._prompts, self._concurrency, self._on_reward = prompts, concurrency, on_reward
        self._policy: ServedPolicy | None = None
        self._task: asyncio.Task[None] | None = None

    def follow(self, policy: ServedPolicy | None, on_done: Callable[[], None]) -> bool:
        """Evaluate `policy` in the background, and abandon the evaluation of any other one.
        Returns True once it is recorded. Raises what the evaluation raised."""
        if policy != self._policy:
            if self._task is not None:
                self._task.cancel()
            self._policy, self._task = policy, None
            if policy is not None:
                self._task = asyncio.create_task(self._evaluate(policy))
                self._task.add_done_callback(lambda _: on_done())
        if self._task is None or not self._task.done():
            return False
        self._task.result()
        return True

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _evaluate(self, policy: ServedPolicy) -> None:
        if not isinstance(self._source, HeldOutSource):
            self._events.emit(Kind.WARN, cause="no evaluation: the data source has no held_out(n)")
            return
        prompts = self._source.held_out(self._prompts)
        found = await evaluate(self._rollout, prompts, policy, self._concurrency)
        if found.reward is not None and self._on_reward is not None:
            await self._on_reward(policy, found.reward)
        self.log.add(found.to_json(), policy.token)
        if found.reward is None:
            why = "no answer could be judged" if prompts else "no prompts are held out"
            why = next((a["failed"] for a in found.answers if "failed" in a), why)
            self._events.emit(Kind.WARN, cause=f"evaluation without a reward: {why}")
            return
        self._events.emit(
            Kind.EVAL,
            step=policy.step,
            version=policy.version,
            reward=found.reward,
            prompts=found.prompts,
            failed=found.failed,
            unjudged=found.unjudged,
        )
