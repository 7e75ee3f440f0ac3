"""Collects accepted prompt groups and seals them into batches, as schedule.py decides."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from functools import cache

from torchtitan_rl_ft.config.derived.windows import groups_per_batch
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.journal.drop_kinds import TOO_OLD
from torchtitan_rl_ft.rollout import schedule
from torchtitan_rl_ft.rollout.advantages import own_advantages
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
        self._warned_masked = False
        self._advantages = own_advantages(rl) or rl.advantage_norm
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
        self.reserved: dict[int, int] = {}
        """Running groups that a batch waits for, with the policy step at which each started."""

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
        planned = len(self._journal.plan)
        if self.rules.mode == "sync" and self._evaluations.awaits(planned):
            return 0  # a greedy request changes what SGLang draws for the seeds in its batch
        return schedule.wanted(self.rules, self._policy().step, planned) - len(self.accepted)

    def reserve(self, group_id: int) -> None:
        """Keep a place in a batch for a group that starts now, however long it takes."""
        self.reserved.setdefault(group_id, self._policy().step)

    def started_later(self, group_id: int) -> bool:
        """Whether the served policy is too old for the group's reserved place, after a rewind."""
        step = self.reserved.get(group_id)
        return step is not None and self._policy().step < min(step, len(self._journal.plan))

    def why_too_old(self, version_number: int) -> str | None:
        """Why this version's tokens cannot go into the next batch, or None if they can."""
        age = self._age(version_number)
        return self._age_reason(age) if age > self.rules.max_age else None

    def too_late(self, finished: Collection[AcceptedGroup]) -> dict[int, str]:
        """The finished groups for which no batch has room in time, with the reason by id. The
        others can be accepted, and will never be too old."""
        planned, late = len(self._journal.plan), {}
        waiting = Counter(group.policy_step for group in self._waiting(self.accepted.values()))
        waiting.update(self.reserved.values())
        for group in self._waiting(finished):
            if group.group_id in self.reserved:
                waiting[self.reserved[group.group_id]] -= 1
            if schedule.has_room(self.rules, waiting, group.policy_step, planned):
                waiting[group.policy_step] += 1
            else:
                age = max(planned - group.policy_step, self.rules.max_age + 1)
                late[group.group_id] = self._age_reason(age)
        return late

    async def seal_ready(self) -> dict[int, str]:
        """Seal every batch whose groups are accepted. Returns accepted groups that are too old,
        like `too_late`. A job has such groups only if it resumes with a tighter schedule."""
        too_old = {}
        while len(self._journal.plan) < self.rules.total_steps:
            if self.dumps is not None and self.dumps.full:
                break
            choice = self._choose()
            for group_id in sorted(self.accepted.keys() & choice.too_old):
                age = max(map(self._age, self.accepted.pop(group_id).versions))
                too_old[group_id] = self._age_reason(age)
            complete = choice.seal and self.reserved.keys().isdisjoint(choice.seal)
            if not complete or self._evaluations.awaits(len(self._journal.plan)):
                break
            if not self.engine_check.poll(self._context.background):
                break
            await self._seal(choice.seal)
        return too_old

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
        elif epochs := self._context.config.rl.epochs:
            cause += f": dropped prompts count toward rl.epochs = {epochs:g}"
        elif self.accepted:
            cause += f"; the last {rest}"
        ev.emit(self._context.events, ev.Warn, cause=cause)
        self.rules = replace(rules, total_steps=sealed)
        self._context.background.wake()

    async def _seal(self, group_ids: tuple[int, ...]) -> None:
        """The work on the tokens runs in a thread, so that the ledger keeps answering."""
        context, rl = self._context, self._context.config.rl
        groups = [self.accepted.pop(group_id) for group_id in group_ids]
        ages = {v: self._age(v) for v in {v for group in groups for v in group.versions}}
        batch = await asyncio.to_thread(
            seal,
            groups,
            version=schedule.version_at(self._policy(), len(self._journal.plan)),
            age_of=ages.__getitem__,
            advantage_norm=self._advantages,
            loss_norm=rl.loss_norm,
            newest_version_only=rl.mask_off_policy_prefix,
            mask_truncated=rl.mask_truncated,
        )
        if rl.mask_truncated and batch.meta["truncated/fraction"] == 1 and not self._warned_masked:
            self._warned_masked = True
            cause = (
                "every response of a batch was cut at the length limit and rl.mask_truncated is "
                "on, so the step learns nothing; raise rollout.max_response_tokens"
            )
            ev.emit(context.events, ev.Warn, cause=cause)
        now_s = time.monotonic()
        batch.meta["rollout/span_s"] = now_s - min(g.started_s or now_s for g in groups)
        batch.meta["rollout/engine_check_s"] = self.engine_check.took_s
        batch.meta.update(context.metrics.take(len(self.accepted), self._journal.sealed_ahead + 1))
        batch.meta.update(context.metrics.take_episodes(g.episodes for g in groups))
        written = await asyncio.to_thread(self._journal.write_batch, batch)
        sealed = self._journal.seal(written, group_ids)
        if self.dumps is not None:
            self.dumps.add(sealed.step)
        context.starvation.sealed(any(part.any() for part in batch.parts("advantages")))

    def _choose(self) -> schedule.Choice:
        waiting = self._waiting(self.accepted.values())
        waiting += [schedule.Waiting(*reserved) for reserved in self.reserved.items()]
        return schedule.choose(self.rules, waiting, len(self._journal.plan))

    def _waiting(self, groups: Collection[AcceptedGroup]) -> list[schedule.Waiting]:
        planned, age = len(self._journal.plan), cache(self._age)
        return [schedule.Waiting(g.group_id, planned - max(map(age, g.versions))) for g in groups]

    def _age(self, version_number: int) -> int:
        """The age in the next batch of the tokens that `version_number` sampled."""
        if not self._context.trains:
            return 0
        return max(0, len(self._journal.plan) - self._journal.published_step(version_number))

    def _age_reason(self, age: int) -> str:
        return f"{TOO_OLD}: policy age {age}, at most {self.rules.max_age}"

    def _policy(self) -> schedule.Policy:
        watch = self._context.policy
        assert watch.current is not None
        number, version = watch.current.number, watch.current.version
        self._context.metrics.served(number, watch.seen_s)
        if not self._context.trains:  # one policy serves every step
            return schedule.Policy(number, len(self._journal.plan))
        return schedule.known_policy(number, version, self._journal.history_ids)
