"""Decides how far rollout may run ahead, and which groups go into a batch. Pure functions.

The batch of step s is trained by the policy after s - 1 commits. The *age* of a sample is the
number of policy versions between the one that sampled its oldest token and the one that trains on
it. It is checked once, when the batch is sealed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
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
    min_version: int


@dataclass(frozen=True)
class Policy:
    """A published policy: its version, and the committed step it was published from."""

    version: int
    step: int


def known_policy(version: int, state: Version, history_ids: Sequence[str]) -> Policy:
    """Place a served policy in the run's history. `history_ids[k]` is the id after k commits.

    A policy from another history is left over from a rewind. The tip will be published as the next
    version, so such a policy counts as that of the step before the tip.
    """
    known = state.step < len(history_ids) and history_ids[state.step] == state.history_id
    return Policy(version, state.step if known else len(history_ids) - 2)


def version_at(policy: Policy, step: int) -> int:
    """The version after `step` >= policy.step commits. Every commit publishes one version."""
    return policy.version + step - policy.step


def wanted(rules: Rules, policy: Policy, planned_steps: int) -> int:
    """How many groups may be accepted or running for the batches after the `planned_steps` sealed
    ones, such that none that `policy` samples now is too old when it is trained."""
    total = 0
    for step in range(planned_steps + 1, rules.total_steps + 1):
        age = version_at(policy, step - 1) - policy.version
        if age > rules.max_age:
            break
        total += rules.groups_per_step - (rules.fresh_needed if age > 0 else 0)
    return total


@dataclass(frozen=True)
class Choice:
    """Groups to seal into the next batch (empty: not yet), and groups to drop as too old."""

    seal: tuple[int, ...]
    too_old: tuple[int, ...]


def choose(rules: Rules, accepted: Sequence[Waiting], version: int) -> Choice:
    """Choose the groups of the next batch, which `version` will train.

    Older groups go first, but at least `fresh_needed` must come from `version` itself.
    """
    too_old = tuple(g.group_id for g in accepted if version - g.min_version > rules.max_age)
    usable = sorted(
        (g for g in accepted if version - g.min_version <= rules.max_age),
        key=lambda g: g.group_id,
    )
    fresh = [g.group_id for g in usable if g.min_version >= version]
    stale = [g.group_id for g in usable if g.min_version < version]
    room = rules.groups_per_step - rules.fresh_needed
    taken = stale[:room]
    missing = rules.groups_per_step - len(taken)
    if len(fresh) < missing:
        return Choice((), too_old)
    return Choice(tuple(sorted(taken + fresh[:missing])), too_old)
