"""Holds the accepted prompt groups, and seals them into batches when schedule.py says so.

sealing.py computes a batch's arrays. This module adds its metrics and writes it to the journal,
from which the trainers fetch it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.history import FunctionRewards
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.journal.drop_kinds import TOO_OLD
from torchtitan_rl_ft.journal.errors import JournalStateError
from torchtitan_rl_ft.rollout import schedule
from torchtitan_rl_ft.rollout.advantages import own_advantages
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.dump_writer import DumpWriter
from torchtitan_rl_ft.rollout.engine_check import EngineCheck
from torchtitan_rl_ft.rollout.evaluation.log import EvaluationLog
from torchtitan_rl_ft.rollout.sealing import AcceptedGroup, loss_norm_of, seal
from torchtitan_rl_ft.rollout.set_metrics import set_metrics
from torchtitan_rl_ft.rollout.starvation import NothingToLearn

FUNCTION_CHECK_STEP = 20
"""The step after which the job warns about reward functions whose scores have never varied within a
group. The user then need not wait for the final summary to learn that they teach nothing."""


def group_name(group_id: int) -> str:
    """Name a training group in requests, events and the count of lost samples."""
    return f"group-{group_id}"


class BatchBuilder:
    """Seals accepted prompt groups into batches, and computes how old their samples are.

    The constructor restores the groups that the journal has accepted but not yet sealed.
    """

    def __init__(
        self,
        context: RolloutContext,
        total_steps: int,
        evaluations: EvaluationLog,
        dumps: DumpWriter | None,
    ) -> None:
        rl = context.config.rl
        rollout = context.config.rollout
        self._context = context
        self._journal = context.journal
        self.evaluations = evaluations
        self.dumps = dumps
        self._once = Once()
        self._advantages = own_advantages(context.config) or rl.advantage_norm
        groups = groups_per_batch(rl, context.config.fault_tolerance)
        self.rules = schedule.Rules(
            rl.mode, rl.start_fraction, rl.max_policy_age, groups, total_steps
        )
        colocated = rollout if rollout.takes_turns else None
        self.engine_check = EngineCheck(
            context.serving,
            context.events,
            rollout.health_check_timeout,
            colocated=colocated,
            on_usage=context.note_usage,
        )
        self.accepted = {g.group_id: AcceptedGroup.restore(g) for g in self._journal.accepted()}
        """The scored groups that are in the journal and wait for a batch, by group id."""

    def policy(self) -> schedule.Policy | None:
        """Return the served policy with the training step from which the schedule computes its age,
        or None if the engines serve none yet.

        This also records in the metrics when that policy was first served.
        """
        watch = self._context.policy
        if watch.current is None:
            return None
        number = watch.current.number
        version = watch.current.version
        self._context.metrics.served(number, watch.seen_s)
        # A job that does not train has one fixed policy, which counts as up to date for every
        # batch.
        if not self._context.trains:
            return schedule.Policy(number, len(self._journal.plan))
        return schedule.known_policy(number, version, self._journal.history_ids)

    def policy_steps(self, groups: Iterable[AcceptedGroup]) -> schedule.Groups:
        """Map each group's id to the training step of the policy that sampled its oldest token."""
        planned = len(self._journal.plan)
        age = cache(self._age)
        return {group.group_id: planned - max(map(age, group.versions)) for group in groups}

    def why_too_old(self, version_number: int) -> str | None:
        """Return why tokens from this policy version are too old for the next batch, or None if
        they are recent enough."""
        age = self._age(version_number)
        return self._age_reason(age) if age > self.rules.max_age else None

    def why_no_place(self, policy_step: int) -> str:
        """Return the reason to record for discarding a group from the policy of `policy_step`, when
        the group would be too old for every batch that has room for it."""
        return self._age_reason(max(len(self._journal.plan) - policy_step, self.rules.max_age + 1))

    def shorten_run_to_data(self) -> None:
        """Make the last sealed step the run's last, and warn that the job ends early.

        The loop calls this when no further batch can be filled: the data has ended, or dynamic
        sampling drops every group. If not even one batch is sealed, this raises ConfigError in the
        first case, and NothingToLearn in the second.
        """
        sealed = len(self._journal.plan)
        rules = self.rules
        rest = f"{len(self.accepted)} prompts do not fill a batch of {rules.groups_per_step}"
        no_signal = self._context.starvation.no_signal
        if sealed == 0 and no_signal:
            raise NothingToLearn(f"no batch was filled: {no_signal}; check the data and the reward")
        if sealed == 0:
            raise ConfigError(f"the data ran out: {rest}; add data or lower rl.groups_per_step")
        what = "the signal" if no_signal else "the data"
        cause = f"{what} ran out after step {sealed} of {rules.total_steps}, so the job ends"
        if no_signal:
            cause += f": {no_signal}"
        elif epochs := self._context.config.rl.epochs:
            cause += f": dropped prompts count toward rl.epochs = {epochs:g}"
        elif self.accepted:
            cause += f"; the last {rest}"
        ev.emit(self._context.events, ev.Warn, cause=cause)
        self.rules = replace(rules, total_steps=sealed)
        self._context.background.wake()

    async def seal(self, group_ids: Sequence[int]) -> None:
        """Build the next batch from these accepted groups, and store it in the journal for the
        trainers.

        The work on the tokens runs in a thread, so that the ledger can keep answering the trainers
        on the event loop.
        """
        context = self._context
        rl = self._context.config.rl
        policy = self.policy()
        assert policy is not None
        groups = [self.accepted.pop(group_id) for group_id in group_ids]
        versions = {version for group in groups for version in group.versions}
        ages = {version: self._age(version) for version in versions}
        batch = await asyncio.to_thread(
            seal,
            groups,
            version=schedule.version_at(policy, len(self._journal.plan)),
            age_of=ages.__getitem__,
            advantage_norm=self._advantages,
            loss_norm=loss_norm_of(rl, context.config.rollout),
            newest_version_only=rl.mask_off_policy_prefix,
            mask_truncated=rl.mask_truncated,
            record_keys=[kind.key for kind in context.record_kinds],
        )
        if rl.mask_truncated and batch.meta["truncated/fraction"] == 1 and self._once.first():
            cause = (
                "every response of a batch was cut at the length limit and rl.mask_truncated is "
                "on, so the step learns nothing; raise rollout.max_response_tokens"
            )
            ev.emit(context.events, ev.Warn, cause=cause)
        if context.config.data.sets:
            batch.meta.update(await asyncio.to_thread(set_metrics, groups, rl.judges))
        now_s = clock.real()
        batch.meta["rollout/span_s"] = now_s - min(g.started_s or now_s for g in groups)
        batch.meta["rollout/engine_check_s"] = self.engine_check.took_s
        batch.meta.update(context.metrics.take(len(self.accepted), self._journal.sealed_ahead + 1))
        batch.meta.update(context.metrics.take_episodes(g.episodes for g in groups))
        written = await asyncio.to_thread(self._journal.write_batch, batch)
        sealed = self._journal.seal(written, group_ids)
        context.losses.sealed(list(map(group_name, group_ids)), self._unsealed_groups)
        if self.dumps is not None:
            self.dumps.add(sealed.step)
        # Count the batches whose advantages are all zero, to warn if the model learns nothing. With
        # a teacher, the model learns from every batch, so none is counted.
        if not rl.teacher:
            context.starvation.sealed(any(part.any() for part in batch.parts("advantages")))
        if sealed.step == FUNCTION_CHECK_STEP and sealed.step < self.rules.total_steps:
            self._warn_of_flat_functions()

    def _unsealed_groups(self) -> list[str]:
        pending = (group.group_id for group in self._journal.pending())
        return [group_name(group_id) for group_id in (*self.accepted, *pending)]

    def _warn_of_flat_functions(self) -> None:
        """Warn about the reward functions whose scores have not varied within any group so far.

        This stays silent if no function has varied, because `Starvation` has then warned already.
        """
        functions = FunctionRewards()
        for step, batch in self._journal.plan.items():
            # A journal that is kept in memory lacks the batches from before it began.
            with contextlib.suppress(JournalStateError):
                functions.add(self._journal.batch_info(batch.batch_id)[0] | {"step": step})
        shares = {name: varied.values for name, (_, varied) in functions.by_name.items()}
        flat = [
            name
            for name, by_step in shares.items()
            if len(by_step) == FUNCTION_CHECK_STEP and not any(by_step)
        ]
        some_function_varies = any(any(by_step) for by_step in shares.values())
        if flat and some_function_varies:
            cause = (
                f"the score of {', '.join(flat)} has not varied within any prompt group in "
                f"{FUNCTION_CHECK_STEP} steps, so it teaches nothing; see `torchtitan samples`"
            )
            ev.emit(self._context.events, ev.Warn, cause=cause)

    def _age(self, version_number: int) -> int:
        """Return by how many steps tokens from this policy version would lag behind the policy that
        trains on the next batch."""
        if not self._context.trains:
            return 0
        return max(0, len(self._journal.plan) - self._journal.published_step(version_number))

    def _age_reason(self, age: int) -> str:
        return f"{TOO_OLD}: policy age {age}, at most {self.rules.max_age}"
