"""Decides what rollout starts, holds back and seals. `decide` is pure, and loop.py applies it.

The batch of step s is trained by the policy after s - 1 commits. The *age* of a sample is the
number of steps between the policy that sampled its oldest token and the one that trains on it.
Steps that are replayed after a rewind do not count again, although they get new version numbers.

    unstarted --start--> running --> finished --accept--> accepted --seal--> batch
        ^                 |   ^
        |         suspend v   | resume
        +--start over-- suspended           (also after a crash or a restart)

Three rules keep the waits free of cycles:

1. A group starts only if a batch within the maximum age has a *place* for it. A batch takes the
   oldest groups and waits for them, so a slow group is never generated twice.
2. A group that has a place waits only for the replay of sealed batches, which needs nothing from
   rollout. It may hold environment workers, so it never waits for an evaluation.
3. Nothing waits for a group without a place. A resume with other keys leaves such groups, and
   their prompts are generated again.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from torchtitan_rl_ft.version import Version

Mode = Literal["sync", "semi_async", "async"]

Groups = Mapping[int, int]
"""By group id, the step of the policy that sampled its oldest token, or at which it started."""


@dataclass(frozen=True)
class Rules:
    """The keys of [rl] and [training] that the schedule depends on."""

    mode: Mode
    start_fraction: float
    max_policy_age: int
    groups_per_step: int
    total_steps: int

    @property
    def max_age(self) -> int:
        """Sync mode trains on the newest policy's samples alone."""
        return 0 if self.mode == "sync" else self.max_policy_age

    @property
    def fresh_needed(self) -> int:
        """Groups of a batch that must be rolled out by the newest policy."""
        fraction = {"sync": 1.0, "semi_async": self.start_fraction, "async": 0.0}[self.mode]
        return math.ceil(fraction * self.groups_per_step)


@dataclass(frozen=True)
class Waiting:
    """A group that has a place and is not sealed."""

    group_id: int
    policy_step: int  # of the policy that sampled its oldest token


@dataclass(frozen=True)
class Policy:
    """A published policy: its version number, and the committed step it was published from."""

    version_number: int
    step: int


def known_policy(version_number: int, version: Version, history_ids: Sequence[str]) -> Policy:
    """Place a served policy in the run's history. `history_ids[k]` is the id after k commits.

    A policy from another history is left over from a rewind. The tip will be published as the next
    version, so such a policy counts as that of the step before the tip.
    """
    known = version.step < len(history_ids) and history_ids[version.step] == version.history_id
    return Policy(version_number, version.step if known else len(history_ids) - 2)


def version_at(policy: Policy, step: int) -> int:
    """The version number after `step` >= policy.step commits, if each of them is published."""
    return policy.version_number + step - policy.step


def wanted(rules: Rules, policy_step: int, planned_steps: int) -> int:
    """How many groups from the policy of `policy_step` can be trained in time, by the batches after
    the `planned_steps` sealed ones."""
    last_step = min(rules.total_steps - 1, policy_step + rules.max_age)
    places = 0
    for step in range(planned_steps, last_step + 1):
        places += rules.groups_per_step
        if step > policy_step:
            places -= rules.fresh_needed
    return places


def room(rules: Rules, groups: Mapping[int, int], policy_step: int, planned_steps: int) -> int:
    """How many more groups from `policy_step` will be sealed in time, and delay none of the
    waiting `groups` for too long. Those are counted by policy step."""

    def free_places(step: int) -> int:
        taken = sum(count for older, count in groups.items() if older <= step)
        return wanted(rules, step, planned_steps) - taken

    return min(free_places(step) for step in {policy_step, *groups} if step >= policy_step)


def has_room(rules: Rules, groups: Mapping[int, int], policy_step: int, planned_steps: int) -> bool:
    return room(rules, groups, policy_step, planned_steps) > 0


@dataclass(frozen=True)
class Choice:
    """Groups to seal into the next batch (empty: not yet), and groups to drop as too old."""

    seal: tuple[int, ...]
    too_old: tuple[int, ...]


def choose(rules: Rules, waiting: Sequence[Waiting], step: int) -> Choice:
    """Choose the groups of the next batch, which the policy of `step` will train.

    Older groups go first, but at least `fresh_needed` must come from that policy itself.
    """
    too_old = tuple(g.group_id for g in waiting if step - g.policy_step > rules.max_age)
    if len(waiting) < rules.groups_per_step:
        return Choice((), too_old)
    usable = sorted(
        (g for g in waiting if step - g.policy_step <= rules.max_age),
        key=lambda g: (g.policy_step, g.group_id),
    )
    fresh = [g.group_id for g in usable if g.policy_step >= step]
    stale = [g.group_id for g in usable if g.policy_step < step]
    taken = stale[: rules.groups_per_step - rules.fresh_needed]
    missing = rules.groups_per_step - len(taken)
    if len(fresh) < missing:
        return Choice((), too_old)
    return Choice(tuple(sorted(taken + fresh[:missing])), too_old)


@dataclass(frozen=True, kw_only=True)
class State:
    """Everything that `decide` depends on."""

    rules: Rules
    max_running: int
    committed: int
    planned: int
    """The number of sealed batches, including the committed ones."""

    policy_step: int | None
    """Of the served policy (see `known_policy`), or None before the first one."""

    unstarted: int
    suspended: Groups
    running: Groups
    finished: Groups
    accepted: Groups
    out_of_prompts: bool = False
    evaluation_due: bool = False
    """The policy of step `planned` must be evaluated before the next batch is sealed."""

    dumps_full: bool = False
    dumps_idle: bool = True
    stopping: bool = False
    """The job exits or drains. Running groups can still be accepted."""


@dataclass(kw_only=True)
class Plan:
    """What to do now, in this order. Everything else waits."""

    phase: str = ""
    suspend: Sequence[int] = ()
    start_over: Groups = field(default_factory=dict)
    """Suspended groups without a place. They lose their tokens and keep their ids."""

    reissue: Groups = field(default_factory=dict)
    """Finished and accepted groups without a place. The other finished ones are accepted."""

    resume: Sequence[int] = ()
    draw: int = 0
    start: int = 0
    """The number of unstarted groups that get a place at the served policy's step."""

    evaluate: bool = False
    """Run the due evaluation. If False, a running one is abandoned."""

    seal: Sequence[int] = ()
    shorten: bool = False
    """No further batch can be filled, so the last sealed step is the run's last."""

    finish: bool = False
    """Evaluate and export the final policy, and end the run."""


def decide(state: State) -> Plan:
    """Decide what starts, what waits and what is sealed. The module's docstring has the rules."""
    rules = state.rules
    planned = state.planned
    policy_step = state.policy_step
    if planned >= rules.total_steps:
        return _after_last_batch(state)
    if policy_step is None:
        return Plan(phase="waiting_for_policy")

    plan = Plan()
    placed = _placed(state)
    # After a rewind the engines go back to older policies, which must not continue newer groups.
    plan.suspend = [g for g, step in state.running.items() if step > policy_step]
    plan.start_over = {g: step for g, step in state.suspended.items() if g not in placed}
    complete_groups = {**state.accepted, **state.finished}
    plan.reissue = {g: step for g, step in complete_groups.items() if g not in placed}
    if state.stopping:
        return plan

    running = len(state.running) - len(plan.suspend)
    ready = [g for g, step in state.suspended.items() if g in placed and step <= policy_step]
    ready.sort(key=lambda g: (placed[g], g))
    plan.resume = ready[: max(0, state.max_running - running)]
    running += len(plan.resume)

    # A greedy request changes what SGLang draws for the seeds in its batch. So in sync mode an
    # evaluation has the engines to itself, after the groups that have started and before the rest.
    exclusive = state.evaluation_due and rules.mode == "sync"
    engines_taken = exclusive and running > 0
    plan.evaluate = state.evaluation_due and policy_step == planned and not engines_taken

    unstarted = state.unstarted + len(plan.start_over) + len(plan.reissue)
    unfinished = len(state.running) + len(state.suspended) - len(plan.start_over)
    free_places = 0
    if not exclusive:
        free_places = max(0, room(rules, Counter(placed.values()), policy_step, planned))
    if not state.out_of_prompts:
        plan.draw = max(0, free_places - unstarted)
    plan.start = min(free_places, unstarted + plan.draw, max(0, state.max_running - unfinished))

    exhausted = state.out_of_prompts and not (unstarted or unfinished or state.finished)
    waiting = [Waiting(*group) for group in placed.items()]
    # Once the data has ended, no group of a newer policy will come.
    batch_rules = replace(rules, start_fraction=0) if exhausted else rules
    batch = choose(batch_rules, waiting, planned).seal
    # During a replay, a group that starts now can be older than these, and needs its place.
    displaced = plan.start and any(placed[g] > policy_step for g in batch)
    complete = state.accepted.keys() >= set(batch) and not displaced
    if complete and not (state.evaluation_due or state.dumps_full):
        plan.seal = batch
    plan.shorten = exhausted and not batch and policy_step == planned
    has_work = running or plan.start or state.finished
    plan.phase = "rollout" if has_work else "waiting_for_trainers"
    return plan


def _after_last_batch(state: State) -> Plan:
    """Groups that are left stay in the journal, for a job that continues the run."""
    if state.committed < state.rules.total_steps:
        served = state.policy_step is not None
        return Plan(phase="waiting_for_trainers" if served else "waiting_for_policy")
    if not state.dumps_idle:
        return Plan(phase="waiting_for_dumps")
    if state.policy_step != state.committed:
        return Plan(phase="waiting_for_final_policy")
    return Plan(finish=not state.stopping)


def _placed(state: State) -> Groups:
    """The groups that have a place. If places are short, accepted groups go first. Finished ones
    go last, because their tokens may be older than the place that they had."""
    kinds = state.accepted, state.running, state.suspended, state.finished
    groups = {g: kind[g] for kind in kinds for g in sorted(kind)}
    steps = Counter(groups.values())
    if not steps or room(state.rules, steps, min(steps), state.planned) >= 0:
        return groups
    placed = {}
    taken = Counter[int]()
    for group_id, step in groups.items():
        if has_room(state.rules, taken, step, state.planned):
            placed[group_id] = step
            taken[step] += 1
    return placed
