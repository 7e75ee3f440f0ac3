"""Runs evaluations beside the rollout loop and records them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.config.derived.evaluation import EvalRequest
from torchtitan_rl_ft.config.derived.set_rewards import reward_names
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.evaluation.answers import sample_answers
from torchtitan_rl_ft.rollout.evaluation.log import EvaluationLog
from torchtitan_rl_ft.rollout.evaluation.record import record_of
from torchtitan_rl_ft.rollout.evaluation.run_exports import RunExports
from torchtitan_rl_ft.rollout.evaluation.sets import EvaluationSet
from torchtitan_rl_ft.rollout.group_rollout import GroupRollout
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.rollout.wrong_engines.guard import EngineGuard
from torchtitan_rl_ft.rollout.wrong_engines.probes import EvaluationProbes

logger = logging.getLogger(__name__)

PROGRESS_S = 10.0


class Evaluator:
    def __init__(
        self,
        context: RolloutContext,
        sets: Sequence[EvaluationSet],
        rollout: GroupRollout,
        log: EvaluationLog,
        guard: EngineGuard,
        exports: RunExports | None,
        request: EvalRequest | None = None,
    ) -> None:
        self._context, self._sets, self._rollout = context, sets, rollout
        self._log, self._guard, self._exports = log, guard, exports
        self._policy: ServedPolicy | None = None
        self._task: asyncio.Task[None] | None = None
        self._was_due = False
        self._request, self._progress_due = request, Deadline(PROGRESS_S)

    def evaluate_tip(self, allowed: bool) -> None:
        """Evaluate the policy of the last commit for as long as the schedule allows it. No batch
        is sealed meanwhile, so the engines keep that policy."""
        tip = self._context.journal.tip
        due = self._log.awaits(tip.step)
        self.evaluate(self._context.policy.serving(tip) if allowed else None)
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
        config = self._context.config
        if not self._sets:
            logger.info("no evaluation: the data source has no held_out(n)")
            return
        while True:
            probes, max_groups = EvaluationProbes(), self._context.max_groups
            answers = await sample_answers(
                self._rollout, self._sets, policy.number, config, max_groups, probes, self._progress
            )
            if await self._guard.vouches_for(probes.specimens()):
                break
        request = (self._request, config) if self._request else None
        record = await asyncio.to_thread(
            record_of, self._sets, answers, policy, self._log.floor, request, config.rl.judges
        )
        record["series"] = self._log.series
        ranked = record | record.get("sets", {}).get(config.export.best_set, {})
        comparable = ranked["reward/mean"] is not None and not record["incomplete"]
        if comparable and self._exports is not None:
            await self._exports.evaluated(policy, ranked)  # while the trainers still hold it
        # A thread that writes the files cannot be cancelled, and they need their event.
        storing = asyncio.create_task(self._store(record, policy))
        try:
            await asyncio.shield(storing)
        finally:
            await storing

    def _progress(self, answered: int) -> None:
        if self._request and self._progress_due.expired():
            self._progress_due.restart()
            total = sum(len(each.prompts) * each.samples for each in self._sets)
            cause = f"scored {answered} of {total} responses"
            ev.emit(self._context.events, ev.Phase, phase="evaluation", cause=cause)

    async def _store(self, record: dict[str, Any], policy: ServedPolicy) -> None:
        events = self._context.events
        is_scored = bool(reward_names(self._context.config))  # a teacher alone gives no reward
        warnings = await asyncio.to_thread(_warnings, record) if is_scored else []
        await self._log.add(record, policy.version.history_id)
        for cause in warnings:
            ev.emit(events, ev.Warn, cause=cause)
        if (record["reward/mean"] is not None or record["incomplete"]) and not self._request:
            ev.emit(
                events,
                ev.Eval,
                step=policy.version.step,
                version=policy.number,
                series=self._log.series,
                **_headline(record),
            )


def _headline(figures: dict[str, Any]) -> dict[str, Any]:
    keys = "accuracy", "accuracy_prompts", "prompts", "failed", "unjudged", "samples"
    found = {key: figures[key] for key in (*keys, "incomplete", "missing_samples", "error")}
    k = figures.get("samples_per_prompt")
    if k:
        found |= {"k": k, "pass_at_k": figures[f"pass@{k}"]}
    sets = figures.get("sets")
    if sets:
        found["sets"] = {name: _headline(each) for name, each in sets.items()}
    return {"reward": figures["reward/mean"], "reward_stderr": figures["reward_stderr"], **found}


def _warnings(record: dict[str, Any]) -> list[str]:
    causes = []
    for name, figures in record.get("sets", {"": record}).items():
        what = f"evaluation of {name}" if name else "evaluation"
        answers = (a for a in record["answers"] if a.get("set", "") == name)
        scored = (a for a in answers if a.get("reward") is not None)
        errors = [a["failed"] for a in scored if "failed" in a]
        if errors:
            count = f"{len(errors)} of {figures['samples']}"
            causes.append(f"{what}: {count} answers count as wrong: {errors[0]}")
        elif not figures["prompts"]:
            causes.append(f"{what} without a reward: no prompts are held out, or all are too long")
        elif figures["reward/mean"] is None and not figures["incomplete"]:
            causes.append(f"{what} without a reward: no answer could be scored")
    return causes
