"""Runs evaluations beside the rollout loop and records them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sized

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.evaluation.greedy import evaluate_greedily
from torchtitan_rl_ft.rollout.evaluation.log import EvaluationLog
from torchtitan_rl_ft.rollout.evaluation.run_exports import RunExports
from torchtitan_rl_ft.rollout.group_rollout import GroupRollout
from torchtitan_rl_ft.rollout.protocols import DataSource, HeldOutSource, Prompt
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy


def evaluation_prompts(
    source: HeldOutSource, config: Sections, encode: Callable[[Prompt], Sized]
) -> list[Prompt]:
    """The held-out prompts, without those that training would drop as too long."""
    limit = config.rollout.max_prompt_tokens
    return [p for p in source.held_out(config.rl.eval_prompts) if len(encode(p)) <= limit]


class Evaluator:
    def __init__(
        self,
        context: RolloutContext,
        source: DataSource,
        rollout: GroupRollout,
        log: EvaluationLog,
        exports: RunExports | None,
    ) -> None:
        self._context, self._source, self._rollout = context, source, rollout
        self._log, self._exports = log, exports
        self._policy: ServedPolicy | None = None
        self._task: asyncio.Task[None] | None = None
        self._was_due = False

    def evaluate_if_due(self) -> None:
        """No batch is sealed past a step that awaits its evaluation, so the engines keep that
        step's policy until it is done. Rollouts wait too in sync mode, and continue otherwise."""
        tip = self._context.journal.tip
        due = self._log.awaits(tip.step)
        self.evaluate(self._context.policy.serving(tip) if due else None)
        if self._was_due and not due:
            self._context.ledger.flush_metrics()
        self._was_due = due

    def evaluate(self, policy: ServedPolicy | None) -> bool:
        """Evaluate `policy` in the background, and abandon the evaluation of any other one.
        Returns True once it is recorded. Raises what the evaluation raised."""
        if policy != self._policy:
            if self._task is not None:
                self._task.cancel()
            self._policy, self._task = policy, None
            if policy is not None:
                self._task = self._context.background.start(self._run(policy))
        if self._task is None or not self._task.done():
            return False
        self._task.result()
        return True

    async def export_final(self, policy: ServedPolicy) -> None:
        if self._exports is not None:
            await self._exports.final(policy)

    async def _run(self, policy: ServedPolicy) -> None:
        config, events = self._context.config, self._context.events
        if not isinstance(self._source, HeldOutSource):
            events.emit(Kind.WARN, cause="no evaluation: the data source has no held_out(n)")
            return
        prompts = evaluation_prompts(self._source, config, self._rollout.encode)
        concurrency = config.rollout.max_concurrent_groups
        record = await evaluate_greedily(
            self._rollout, prompts, policy, concurrency, self._log.floor
        )
        record["series"] = self._log.series
        reward = record["reward/mean"]
        if reward is not None and self._exports is not None:
            await self._exports.evaluated(policy, record)  # while the engines still serve it
        self._log.add(record, policy.state.history_id)
        if reward is None:
            why = (
                "no answer could be judged"
                if record["prompts"]
                else "no prompts are held out, or all are too long"
            )
            why = next((a["failed"] for a in record["answers"] if "failed" in a), why)
            events.emit(Kind.WARN, cause=f"evaluation without a reward: {why}")
            return
        events.emit(
            Kind.EVAL,
            step=policy.state.step,
            version=policy.version,
            reward=reward,
            accuracy=record["accuracy"],
            prompts=record["prompts"],
            failed=record["failed"],
            unjudged=record["unjudged"],
            series=self._log.series,
        )
