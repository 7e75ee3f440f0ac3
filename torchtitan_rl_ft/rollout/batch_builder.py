"""Collects accepted prompt groups and seals them into batches, as schedule.py decides."""

from __future__ import annotations

import time
from dataclasses import replace

from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.journal.drop_kinds import TOO_OLD
from torchtitan_rl_ft.rollout import schedule
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.dump_writer import DumpWriter
from torchtitan_rl_ft.rollout.engine_check import EngineCheck
from torchtitan_rl_ft.rollout.evaluation.log import EvaluationLog
from torchtitan_rl_ft.rollout.sealing import AcceptedGroup, seal
from torchtitan_rl_ft.rollout.starvation import NothingToLearn


class BatchBuilder:
    """The methods require that a policy has been served; the properties do not."""

    def __init__(
        self,
        context: RolloutContext,
        total_steps: int,
        evaluations: EvaluationLog,
        dumps: DumpWriter | None,
    ) -> None:
        rl, rollout = context.config.rl, context.config.rollout
        self._context, self._journal = context, context.journal
        self._evaluations, self.dumps = evaluations, dumps
        groups = groups_per_batch(rl, context.config.fault_tolerance)
        self.rules = schedule.Rules(
            rl.mode, rl.start_fraction, rl.max_policy_age, groups, total_steps
        )
        colocated = rollout if rollout.placement == "colocated" else None
        self.engine_check = EngineCheck(
            context.serving, context.events, rollout.health_check_timeout, colocated=colocated
        )
        self.accepted = {g.group_id: AcceptedGroup.restore(g) for g in self._journal.accepted()}
        """The groups that wait for a batch."""

    @property
    def all_steps_done(self) -> bool:
        """Whether every step is committed or, without trainers, sealed."""
        done = self._journal.tip.step if self._context.trains else len(self._journal.plan)
        return done >= self.rules.total_steps

    @property
    def all_dumped(self) -> bool:
        return self.dumps is None or self.dumps.idle

    def groups_wanted(self) -> int:
        """How many groups may be in progress without becoming too old to train on."""
        wanted = schedule.wanted(self.rules, self._policy(), len(self._journal.plan))
        return wanted - len(self.accepted)

    def why_too_old(self, version: int) -> str | None:
        """Why tokens sampled by `version` cannot go into the next batch, or None if they can."""
        age, limit = self._training_version() - version, self.rules.max_age
        return f"{TOO_OLD}: policy age {age}, at most {limit}" if age > limit else None

    def seal_ready(self) -> None:
        """Drop the groups that are too old, and seal every batch whose groups are accepted."""
        while len(self._journal.plan) < self.rules.total_steps:
            if self.dumps is not None and self.dumps.full:
                return
            choice = self._choose()
            for group_id in choice.too_old:
                reason = self.why_too_old(self.accepted.pop(group_id).min_version)
                self._context.drop_group(group_id, reason or TOO_OLD)
            if not choice.seal or self._evaluations.awaits(len(self._journal.plan)):
                return
            if not self.engine_check.poll(self._context.background):
                return
            self._seal(choice.seal)

    def shorten_run_to_data(self) -> None:
        """The data, or its signal, has run out: if no further batch can be filled, make the last
        sealed step the run's last. Raises ConfigError or NothingToLearn if there is none."""
        sealed, rules = len(self._journal.plan), self.rules
        if self._policy().step < sealed or sealed >= rules.total_steps or self._choose().seal:
            return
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
        elif self.accepted:
            cause += f"; the last {rest}"
        self._context.events.emit(Kind.WARN, cause=cause)
        self.rules = replace(rules, total_steps=sealed)
        self._context.background.wake()

    def _seal(self, group_ids: tuple[int, ...]) -> None:
        context, rl = self._context, self._context.config.rl
        groups = [self.accepted.pop(group_id) for group_id in group_ids]
        batch = seal(
            groups,
            version=self._training_version(),
            advantage_norm=rl.advantage_norm,
            loss_norm=rl.loss_norm,
            newest_version_only=rl.mask_off_policy_prefix,
        )
        now_s = time.monotonic()
        batch.meta["rollout/span_s"] = now_s - min(g.started_s or now_s for g in groups)
        batch.meta["rollout/engine_check_s"] = self.engine_check.took_s
        batch.meta.update(context.metrics.take(len(self.accepted), self._journal.sealed_ahead + 1))
        sealed = self._journal.seal(batch, group_ids)
        if self.dumps is not None:
            self.dumps.add(sealed.step)
        context.starvation.sealed(bool(batch.arrays["advantages"].any()))

    def _choose(self) -> schedule.Choice:
        version, groups = self._training_version(), self.accepted.values()
        if len(groups) < self.rules.groups_per_step:  # only drops are possible, so skip the rest
            oldest = version - self.rules.max_age
            groups = [group for group in groups if group.min_version < oldest]
        waiting = [schedule.Waiting(group.group_id, group.min_version) for group in groups]
        return schedule.choose(self.rules, waiting, version)

    def _training_version(self) -> int:
        """The policy version that will train the next batch."""
        return schedule.version_at(self._policy(), len(self._journal.plan))

    def _policy(self) -> schedule.Policy:
        watch = self._context.policy
        assert watch.current is not None
        version, state = watch.current.version, watch.current.state
        self._context.metrics.served(version, watch.seen_s)
        if not self._context.trains:  # one policy serves every step
            return schedule.Policy(version, len(self._journal.plan))
        return schedule.known_policy(version, state, self._journal.tokens)
