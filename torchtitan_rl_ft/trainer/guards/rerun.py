"""Finds hardware that computes wrong numbers, by computing each result on two groups.

A share is one group's part of a batch. Every group computes its neighbor's share as well as its
own. If two groups disagree, the step is refused, and in the next attempt all groups compute the
disputed shares. A group that differs from the majority then has a persistent error; one that was
wrong only the first time had a transient error. Megatron-LM's rerun state machine is the model.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal

import numpy as np
import torch

TOLERANCE = 1e-4
"""Relative. A different summation order changes a float32 result by about 1e-6."""

COLUMNS = 5  # of one share: computed, finite, loss, sum of squares, sum of the gradient


@dataclass(frozen=True)
class Fingerprint:
    """A summary of the loss and the gradients of one share."""

    loss: float
    square: float  # squared norm of the local gradients
    total: float  # their sum
    finite: bool = True

    def row(self) -> list[float]:
        numbers = [self.loss, self.square, self.total] if self.finite else [0.0] * 3
        return [1.0, float(self.finite), *numbers]

    def same(self, other: Fingerprint) -> bool:
        if not self.finite or not other.finite:
            return self.finite == other.finite
        size = max(self.square, other.square)
        return (
            abs(self.loss - other.loss) <= TOLERANCE * max(abs(self.loss), abs(other.loss), 1e-6)
            and abs(self.square - other.square) <= TOLERANCE * size
            # By Cauchy-Schwarz a sum is at most the norm times the root of the count.
            and abs(self.total - other.total) <= TOLERANCE * max(1.0, abs(self.total), size**0.5)
        )

    def difference(self, other: Fingerprint) -> float:
        """Relative difference of the gradient norms; infinite when one is not finite."""
        if not self.finite or not other.finite:
            return 0.0 if self.finite == other.finite else float("inf")
        largest = max(self.square, other.square) ** 0.5
        return abs(self.square**0.5 - other.square**0.5) / largest if largest else 0.0


def fingerprint(loss: float, gradients: list[torch.Tensor], *, with_total: bool) -> Fingerprint:
    """The fingerprint of this rank's shards. `total` costs another pass, so it is optional."""
    shards = [g for g in gradients if g.numel()]
    if not shards:
        return Fingerprint(loss, 0.0, 0.0, math.isfinite(loss))
    square = float(torch.stack(torch._foreach_norm(shards)).double().square().sum())
    total = float(sum(g.sum(dtype=torch.float64) for g in shards)) if with_total else 0.0
    return Fingerprint(loss, square, total, math.isfinite(loss) and math.isfinite(square))


Results = Mapping[int, Mapping[int, Fingerprint]]
"""share -> computing group -> result; both keys are quorum ranks."""


class RerunVerdict(StrEnum):
    TRANSIENT = "transient_error"
    PERSISTENT = "persistent_error"
    UNDECIDED = "undecided"
    """Two groups disagree, twice, and no third one computed the share."""


@dataclass(frozen=True)
class RerunFinding:
    """One of `groups` (quorum ranks) computed `share` wrongly."""

    verdict: RerunVerdict
    share: int
    groups: tuple[int, ...]

    def __str__(self) -> str:
        who = " or ".join(f"group {g}" for g in self.groups)
        return f"{self.verdict}: {who} computed a wrong result for share {self.share}"


def read(table: np.ndarray, degree: int) -> Results:
    """Sum `table` [groups * degree, groups * COLUMNS] over the ranks of each group."""
    groups = len(table) // degree
    cells = table.reshape(groups, degree, groups, COLUMNS).sum(axis=1)
    results: dict[int, dict[int, Fingerprint]] = {}
    for group in range(groups):
        for share in range(groups):
            computed, finite, loss, square, total = cells[group, share]
            if computed:
                made = Fingerprint(loss, square, total, finite == computed)
                results.setdefault(share, {})[group] = made
    return results


def disputed(results: Results) -> list[int]:
    """Shares on which the groups that computed them disagree."""
    return [
        share
        for share, by_group in results.items()
        if any(not a.same(b) for a in by_group.values() for b in by_group.values())
    ]


def judge(first: Results, again: Results) -> list[RerunFinding]:
    """Decide who was wrong in `first`, from the second computation by all groups."""
    findings = []
    for share in disputed(first):
        votes = again.get(share, {})
        right = _majority(votes)
        if right is None:
            sides = tuple(sorted(first[share].keys() | votes.keys()))
            findings.append(RerunFinding(RerunVerdict.UNDECIDED, share, sides))
            continue
        before = {g for g, s in first[share].items() if not s.same(right)}
        now = {g for g, s in votes.items() if not s.same(right)}
        findings += [RerunFinding(RerunVerdict.PERSISTENT, share, (g,)) for g in sorted(now)]
        findings += [
            RerunFinding(RerunVerdict.TRANSIENT, share, (g,)) for g in sorted(before - now)
        ]
    return findings


def _majority(votes: Mapping[int, Fingerprint]) -> Fingerprint | None:
    for candidate in votes.values():
        if sum(candidate.same(s) for s in votes.values()) * 2 > len(votes):
            return candidate
    return None


@dataclass
class Rerun:
    """Chooses the shares that this group recomputes, and compares the results."""

    mode: Literal["validate_results", "report_stats"]
    interval: int
    degree: int
    _dispute: tuple[int, int, list[str]] | None = None  # its step, update and members
    _first: Results = field(default_factory=dict)
    """The results of the disputed attempt."""

    def columns(self, groups: int) -> int:
        return groups * COLUMNS

    def shares(self, step: int, members: list[str], rank: int, update: int = 0) -> list[int]:
        """The shares that the group with this quorum rank computes besides its own."""
        groups = len(members)
        if self._arbitrates(step, update, members):
            return [g for g in disputed(self._first) if g != rank]
        if groups < 2 or step % self.interval:
            return []
        return [(rank - 1) % groups]

    def row(self, groups: int, computed: Mapping[int, Fingerprint]) -> np.ndarray:
        """This rank's part of the table."""
        cells = np.zeros((groups, COLUMNS))
        for share, result in computed.items():
            cells[share] = result.row()
        return cells.reshape(-1)

    def compare(
        self, step: int, members: list[str], table: np.ndarray, update: int = 0
    ) -> list[RerunFinding]:
        """Raises Disputed if the step must be computed again."""
        results = read(table, self.degree)
        if self._arbitrates(step, update, members):
            first, self._first = self._first, {}
            return judge(first, results)
        if self.mode == "validate_results" and (shares := disputed(results)):
            self._first, self._dispute = results, (step, update, list(members))
            sides = sorted({g for share in shares for g in results[share]})
            raise Disputed(f"groups {sides} disagree on the result of shares {shares}")
        return []

    def largest_difference(self, table: np.ndarray) -> float:
        """The largest relative difference between two results for one share."""
        return max(
            (
                a.difference(b)
                for by_group in read(table, self.degree).values()
                for a in by_group.values()
                for b in by_group.values()
            ),
            default=0.0,
        )

    def _arbitrates(self, step: int, update: int, members: list[str]) -> bool:
        return bool(self._first) and (step, update, members) == self._dispute


class Disputed(Exception):
    """Groups disagree on a result: the step is discarded and computed again."""
