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
a commit, a new policy) and does what `schedule.decide` says. All durable state is in the journal,
so a restarted loop continues where the previous one stopped.
"""

from __future__ import annotations

import asyncio
from typing import Any

from torchtitan_rl_ft.base.concurrency.tasks import race, wait_up_to
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.journal.exits import ExitNote
from torchtitan_rl_ft.rollout import schedule
from torchtitan_rl_ft.rollout.background import TICK_S
from torchtitan_rl_ft.rollout.batch_builder import BatchBuilder, group_name
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.deadlock import DeadlockGuard
from torchtitan_rl_ft.rollout.evaluation.evaluator import Evaluator
from torchtitan_rl_ft.rollout.group_pool import GroupPool
from torchtitan_rl_ft.rollout.learning_signal import (
    require_gradient,
    require_parts,
    require_rewards,
)
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy
from torchtitan_rl_ft.rollout.starvation import RolloutStalled
from torchtitan_rl_ft.rollout.wrong_engines.guard import EngineGuard

FLUSH_S = 1.0
"""How long an exiting job waits for the tokens of unfinished samples to reach the journal."""


class RolloutLoop:
    """The main loop of the rollout role, which carries out the schedule's decisions.

    Args:
        context: The configuration, journal and clients that all parts of the role share.
        groups: Runs the prompt groups.
        batches: Seals accepted groups into batches.
        evaluator: Evaluates and exports policies.
        engine_guard: Discards the samples of an engine that has given wrong results.
        deadlock_guard: Ends the role if rollout, serving and the trainers all wait for each other.
        drain_note: The file that stores a request to drain (finish the running groups, then end the
            job), so that the request survives a restart.
    """

    def __init__(
        self,
        context: RolloutContext,
        groups: GroupPool,
        batches: BatchBuilder,
        evaluator: Evaluator,
        engine_guard: EngineGuard,
        deadlock_guard: DeadlockGuard,
        drain_note: ExitNote | None,
    ) -> None:
        self._context = context
        self._ledger = context.ledger
        self._groups = groups
        self._batches = batches
        self._evaluator = evaluator
        self._engine_guard = engine_guard
        self._deadlock_guard = deadlock_guard
        self._drain_note = drain_note
        noted = drain_note.read() if drain_note is not None else None
        self._drain_reason = noted[1] if noted is not None else None

    async def run(self) -> None:
        """Generate and seal batches until the ledger records how the job ends.

        Raises:
            RolloutStalled: The role cannot get samples to train on, or no step had a gradient.
            ConfigError: The user's settings, data or code cannot work.
            JournalError: The journal cannot be read or written.
            DumpWriteError: A batch cannot be written to its dump file.
        """
        async with self._groups.responses.running(), self._context.background as background:
            background.keep_running(self._context.policy.run())
            background.keep_running(self._groups.partials.run())
            if self._batches.dumps is not None:
                background.keep_running(self._batches.dumps.run())
            while self._ledger.outcome is None:
                await pause.wait_async()
                self._groups.collect_finished()
                self._check_waits()
                self._ledger.try_exit()
                dumps = self._batches.dumps
                dumps_idle = dumps is None or dumps.idle
                handles_verdict = await self._engine_guard.advance(dumps_idle)
                if not handles_verdict:
                    await self._advance()
                if self._ledger.outcome is None:
                    # Let other tasks run: `background.wait` returns without yielding if this
                    # iteration has changed anything.
                    await asyncio.sleep(0)
                    await background.wait()
            if self._ledger.exit_asked:
                await wait_up_to(self._groups.partials.flush(), FLUSH_S)

    def _check_waits(self) -> None:
        """Raise RolloutStalled if the role has waited too long for samples or for frozen engines
        (those of a judge or a teacher)."""
        context = self._context
        context.frozen.check()
        # A wait for frozen engines has its own time limit. Count it as progress, so that neither
        # the trainers' wait for a batch nor this role's wait for samples times out meanwhile.
        if context.frozen.waiting:
            self._ledger.note_progress()
            context.starvation.working()
        context.starvation.check(self._groups.in_flight)

    async def _advance(self) -> None:
        """Ask the schedule what to do now, and do it.

        Only the last action may await, because other tasks could change the state during an await,
        and the rest of the plan would then be out of date.
        """
        batches = self._batches
        state = self._state()
        self._deadlock_guard.check(state, self._groups.holds_idle_workers)
        plan = schedule.decide(state)
        self._context.waits.set_next_batch(map(group_name, plan.next_batch))
        if state.policy_step is not None:
            self._groups.apply(plan, state.policy_step)
        if self._ledger.exit_asked:
            return self._enter("exiting")
        if self._drain_reason is not None:
            return self._finish_draining(self._drain_reason, state.dumps_idle)
        if plan.finish:
            return await self._finish_run()
        self._enter(plan.phase)
        self._evaluator.evaluate_tip(plan.evaluate)
        if plan.seal and batches.engine_check.poll(self._context.background):
            await batches.seal(plan.seal)
            require_rewards(self._context.config, self._context.journal)
        elif plan.shorten:
            batches.shorten_run_to_data()
        elif plan.phase == "waiting_for_final_policy":
            self._limit_wait_for_final_policy()

    def _state(self) -> schedule.State:
        """Collect the current values of everything that `schedule.decide` depends on."""
        context = self._context
        groups = self._groups
        batches = self._batches
        planned = len(context.journal.plan)
        policy = batches.policy()
        dumps = batches.dumps
        return schedule.State(
            rules=batches.rules,
            max_running=context.max_groups,
            committed=context.journal.tip.step if context.trains else planned,
            planned=planned,
            policy_step=None if policy is None else policy.step,
            unstarted=groups.unstarted,
            suspended=groups.suspended,
            running=groups.running,
            finished=groups.finished,
            accepted=batches.policy_steps(batches.accepted.values()),
            out_of_prompts=groups.out_of_prompts,
            evaluation_due=batches.evaluations.awaits(planned),
            dumps_full=dumps is not None and dumps.full,
            dumps_idle=dumps is None or dumps.idle,
            stopping=self._ledger.exit_asked or self._drain_reason is not None,
        )

    def _limit_wait_for_final_policy(self) -> None:
        """Raise RolloutStalled if the engines take too long to serve the last step's weights."""
        context = self._context
        step = self._context.journal.tip.step
        # Restart the timer while a trainer is busy, so that a slow publish does not count.
        if self._ledger.trainers_busy:
            context.metrics.enter(context.metrics.phase)
        limit_s = context.config.recovery.batch_wait_timeout_s
        if context.metrics.phase_s >= limit_s:
            raise RolloutStalled(
                f"the policy of the last step ({step}) was not served within {limit_s:g} s"
            )

    async def _finish_run(self) -> None:
        """Evaluate and export the final policy, and then end the run.

        The loop calls this in every iteration after the last step. It returns early while the
        evaluation is still running in the background.
        """
        context = self._context
        policy = self._context.policy.current
        assert policy is not None
        if context.config.rl.eval_prompts or not self._batches.rules.total_steps:
            self._enter("evaluation")
            if not self._evaluator.evaluate(policy):
                return
            await self._batches.engine_check.run()
        if context.trains:
            self._ledger.flush_metrics()
            rl, step = context.config.rl, policy.version.step
            await asyncio.to_thread(require_gradient, rl, context.run.metrics, step)
            await require_parts(
                context.config, context.run.metrics, step, self._groups.rejects_nonsense
            )
        exported = await race(self._export_final(policy), self._until_overtaken(policy))
        if exported and policy == context.policy.serving(context.journal.tip):
            done = "steps are committed" if context.trains else "rollouts are dumped"
            self._ledger.set_outcome("done", f"all {self._batches.rules.total_steps} {done}")

    async def _export_final(self, policy: ServedPolicy) -> bool:
        await self._evaluator.export_final(policy)
        return True

    async def _until_overtaken(self, policy: ServedPolicy) -> bool:
        """Wait until no trainer can export `policy` any more, and then return False.

        That happens when the job exits, or when the trainers lose the policy's weights and rewind
        to a checkpoint.
        """
        while self._ledger.outcome is None and self._context.journal.tip == policy.version:
            await self._ledger.changed(TICK_S)
        return False

    def _finish_draining(self, reason: str, all_dumped: bool) -> None:
        """End a draining job once its groups are finished and its dumps are written, or after
        `rollout.request_timeout_s` at the latest."""
        self._enter("draining")
        timed_out = self._context.metrics.phase_s >= self._context.config.rollout.request_timeout_s
        if timed_out or (not self._groups.in_flight and all_dumped):
            self._ledger.set_outcome("drained", reason)

    def _enter(self, phase: str) -> None:
        """Record the loop's current phase in the metrics and the events, if it has changed."""
        if phase != self._context.metrics.phase:
            self._context.metrics.enter(phase)
            ev.emit(
                self._context.events, ev.Phase, phase=phase, step=self._context.journal.tip.step
            )

    def drain(self, reason: str) -> None:
        """Stop starting prompt groups, and end the job once the running ones are finished.

        The request is stored on disk, so a restarted role keeps draining. Raises OSError if it
        cannot be stored.
        """
        if self._drain_reason is None:
            if self._drain_note is not None:
                self._drain_note.write(self._context.journal.tip.step, reason)
            self._drain_reason = reason
        self._context.background.wake()

    def status(self) -> dict[str, Any]:
        """Return the role's progress and problems, as the body of GET /v1/status."""
        context = self._context
        journal = self._context.journal
        policy = self._context.policy
        served = None
        if policy.current is not None:
            served = {"version": policy.current.number, "step": policy.current.version.step}
        return {
            "phase": context.metrics.phase,
            "mode": self._batches.rules.mode,
            "step": journal.tip.step,
            "total_steps": self._batches.rules.total_steps,
            "sealed": len(journal.plan),
            "policy": served,
            "in_flight": self._groups.in_flight,
            "queued": self._groups.unstarted + len(self._groups.suspended),
            "accepted": len(self._batches.accepted),
            "sealed_ahead": journal.sealed_ahead,
            "draining": self._drain_reason,
            "trouble": context.starvation.reason or context.frozen.trouble,
            "serving_unavailable": policy.unavailable,
            "responses_cpu_s": round(self._groups.responses.cpu_s, 4),
            "counts": journal.counts(),
        }
