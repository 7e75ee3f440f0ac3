"""The rollout loop: turns prompts into sealed batches until the run is over.

    data source
        | prompts
        v
    GroupPool <---- samples ---- serving <---- weights ---- trainers
        | rewarded groups           | served policy            ^
        v                           v                          |
    BatchBuilder <------------ PolicyWatch                     |
        |                                                      |
        +---------- sealed batches, in the journal ------------+

One background task rolls out each prompt group. The loop wakes up on every change (a finished task,
a commit, a new policy) and decides what happens next. All durable state is in the journal, so a
restarted loop continues where the previous one stopped.
"""

from __future__ import annotations

import asyncio
from typing import Any

from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.journal.exits import ExitNote
from torchtitan_rl_ft.rollout.batch_builder import BatchBuilder
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.evaluation.evaluator import Evaluator
from torchtitan_rl_ft.rollout.group_pool import GroupPool
from torchtitan_rl_ft.rollout.starvation import RolloutStalled


class RolloutLoop:
    def __init__(
        self,
        context: RolloutContext,
        groups: GroupPool,
        batches: BatchBuilder,
        evaluator: Evaluator,
        drain_note: ExitNote | None,
    ) -> None:
        """`drain_note` stores a request to drain, so that it survives a restart."""
        self._context, self._ledger = context, context.ledger
        self._groups, self._batches, self._evaluator = groups, batches, evaluator
        self._drain_note = drain_note
        noted = drain_note.read() if drain_note is not None else None
        self._drain_reason = noted[1] if noted is not None else None

    async def run(self) -> None:
        """Run until the ledger has an outcome. Raises RolloutStalled, ConfigError, JournalError,
        DumpWriteError."""
        async with self._context.background as background:
            background.keep_running(self._context.policy.run())
            background.keep_running(self._groups.partials.run())
            if self._batches.dumps is not None:
                background.keep_running(self._batches.dumps.run())
            while self._ledger.outcome is None:
                self._groups.collect_finished()
                self._context.starvation.check(self._groups.in_flight)
                self._ledger.try_exit()
                if self._ledger.exit_asked:
                    self._enter("exiting")  # running groups can still be accepted
                elif self._drain_reason is not None:
                    self._finish_draining(self._drain_reason)
                elif self._batches.all_steps_done:
                    await self._finish_run()
                else:
                    await self._advance()
                if self._ledger.outcome is None:
                    await asyncio.sleep(0)  # `wait` does not yield if this pass changed anything
                    await background.wait()

    async def _advance(self) -> None:
        """Seal the batches that are ready, then start as many groups as the schedule allows."""
        self._evaluator.evaluate_if_due()
        if self._context.policy.current is None:
            return self._enter("waiting_for_policy")
        self._groups.reissue(await self._batches.seal_ready())
        if self._ledger.exit_asked or self._drain_reason is not None:  # asked during a seal
            return self._context.background.wake()
        self._groups.fill(self._batches.groups_wanted())
        if self._groups.exhausted:
            self._batches.shorten_run_to_data()
        self._enter("rollout" if self._groups.in_flight else "waiting_for_trainers")

    async def _finish_run(self) -> None:
        """Evaluate and export the final policy, then end the run."""
        context, tip = self._context, self._context.journal.tip
        if not self._batches.all_dumped:
            return self._enter("waiting_for_dumps")
        if (policy := context.policy.serving(tip)) is None:
            self._enter("waiting_for_final_policy")
            if self._ledger.trainers_busy:  # the limit counts from the end of a slow publish
                context.metrics.enter(context.metrics.phase)
            if context.metrics.phase_s >= (limit_s := context.config.recovery.batch_wait_timeout_s):
                raise RolloutStalled(
                    f"the policy of the last step ({tip.step}) was not served within {limit_s:g} s"
                )
            return
        if context.config.rl.eval_prompts:
            self._enter("evaluation")
            if not self._evaluator.evaluate(policy):
                return
            await self._batches.engine_check.run()
        await self._evaluator.export_final(policy)
        if policy == context.policy.serving(context.journal.tip):  # no rollback in the meantime
            done = "steps are committed" if context.trains else "rollouts are dumped"
            self._ledger.set_outcome("done", f"all {self._batches.rules.total_steps} {done}")

    def _finish_draining(self, reason: str) -> None:
        self._enter("draining")
        timed_out = self._context.metrics.phase_s >= self._context.config.rollout.request_timeout_s
        if timed_out or (not self._groups.in_flight and self._batches.all_dumped):
            self._ledger.set_outcome("drained", reason)

    def _enter(self, phase: str) -> None:
        if phase != self._context.metrics.phase:
            self._context.metrics.enter(phase)
            ev.emit(
                self._context.events, ev.Phase, phase=phase, step=self._context.journal.tip.step
            )

    def drain(self, reason: str) -> None:
        """Start no more groups, and end the run once the running ones are done. Raises OSError."""
        if self._drain_reason is None:
            if self._drain_note is not None:
                self._drain_note.write(self._context.journal.tip.step, reason)
            self._drain_reason = reason
        self._context.background.wake()

    def status(self) -> dict[str, Any]:
        """The body of GET /v1/status."""
        context, journal, policy = self._context, self._context.journal, self._context.policy
        served = policy.current
        return {
            "phase": context.metrics.phase,
            "mode": self._batches.rules.mode,
            "step": journal.tip.step,
            "total_steps": self._batches.rules.total_steps,
            "sealed": len(journal.plan),
            "policy": served and {"version": served.number, "step": served.version.step},
            "in_flight": self._groups.in_flight,
            "queued": len(self._groups.queue),
            "accepted": len(self._batches.accepted),
            "sealed_ahead": journal.sealed_ahead,
            "draining": self._drain_reason,
            "trouble": context.starvation.reason,
            "serving_unavailable": policy.unavailable,
            "counts": journal.counts(),
        }
