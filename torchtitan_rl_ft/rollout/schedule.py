"""Decides how far rollout may run ahead, and which groups go into a batch. Pure functions.

The batch of step s is trained by the policy after s - 1 commits. The *age* of a sample is the
number of steps between the policy that sampled its oldest token and the one that trains on it.
Steps that are replayed after a rewind do not count again, although they get new version numbers.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from torchtitan_rl_ft.version import Version

Mode = Literal["sync", "semi_async", "async"]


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
    """An accepted group that is not sealed."""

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
    last = min(rules.total_steps - 1, policy_step + rules.max_age)
    return sum(
        rules.groups_per_step - (rules.fresh_needed if step > policy_step else 0)
        for step in range(planned_steps, last + 1)
    )


def has_room(rules: Rules, groups: Mapping[int, int], policy_step: int, planned_steps: int) -> bool:
    """Whether one more group from `policy_step` will be sealed in time, and delays none of the
    waiting `groups` for too long. Those are counted by policy step."""
    return all(
        sum(n for older, n in groups.items() if older <= step) < wanted(rules, step, planned_steps)
        for step in range(policy_step, planned_steps + 1)
    )


@dataclass(frozen=True)
class Choice:
    """Groups to seal into the next batch (empty: not yet), and groups to drop as too old."""

    seal: tuple[int, ...]
    too_old: tuple[int, ...]


def choose(rules: Rules, accepted: Sequence[Waiting], step: int) -> Choice:
    """Choose the groups of the next batch, which the policy of `step` will train.

    Older groups go first, but at least `fresh_needed` must come from that policy itself.
    """
    too_old = tuple(g.group_id for g in accepted if step - g.policy_step > rules.max_age)
    if len(accepted) < rules.groups_per_step:
        return Choice((), too_old)
    usable = sorted(
        (g for g in accepted if step - g.policy_step <= rules.max_age),
        key=lambda g: (g.policy_step, g.group_id),
    )
    fresh = [g.group_id for g in usable if g.policy_step >= step]
    stale = [g.group_id for g in usable if g.policy_step < step]
    room = rules.groups_per_step - rules.fresh_needed
    taken = stale[:room]
    missing = rules.groups_per_step - len(taken)
    if len(fresh) < missing:
        return Choice((), too_old)
    return Choice(tuple(sorted(taken + fresh[:missing])), too_old)
