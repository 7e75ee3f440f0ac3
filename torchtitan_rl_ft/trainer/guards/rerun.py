"""Finds a group that computes wrong numbers, by computing a doubtful result on all groups.

A share is one group's part of a batch. It is in doubt if it is not finite, implausibly large or
lopsided for too long (plausibility.py), or if the neighbor that computes it too under
`recovery.rerun_mode` disagrees. The step is then refused, and in the next attempt all groups
compute that share:

    a group is wrong again                    persistent error: it exits
    it was wrong only the first time          transient error: the second result counts
    all agree                                 the batch is the cause
    they differ, and nothing says who errs    undecided: all exit

Whatever a verdict depends on travels in the guards' table, so all groups reach the same one.
Megatron-LM's rerun state machine is the model.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from enum import IntEnum

import numpy as np

from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.events.types import Verdict
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.fingerprints import COLUMNS, EXACT, GROSS, ROUNDED, Fingerprint
from torchtitan_rl_ft.trainer.guards.plausibility import (
    ABSURD,
    LOPSIDED_STEPS,
    ORDINARY,
    Scale,
    Streak,
    lean,
    steady_one,
    sum_is_plausible,
)
from torchtitan_rl_ft.trainer.replica.group import Quorum, trainer_name

STRIKES, STRIKE_STEPS = 3, 1000
"""So many transient errors of one process within so many steps are a persistent error."""

NO_PEER = "waiting for a second group to check an implausible result"

Results = Mapping[int, Mapping[int, Fingerprint]]
"""share -> computing group -> result; both keys are quorum ranks."""


class Column(IntEnum):
    """What a rank reports before its fingerprints."""

    TABLES = 0  # that it has judged for this batch and these members
    USUAL = 1  # `Scale.usual`
    STRIKES = 2
    SUM = 3  # squared norm of its shards after the sum over groups
    INNER_NORM = 4
    INNER_ERROR = 5
    LEAN = 6  # this and the next two: `Streak`
    LEAN_LOG_NORMS = 7
    LEVEL = 8


@dataclass(frozen=True)
class InnerSteps:
    """A group's account of a semi-sync window, which it screens itself (inner_screen.py)."""

    norm: float = 0.0  # of the largest gradient that it applied
    erred: bool = False  # it discarded a result that did not come back


@dataclass(frozen=True)
class RerunFinding:
    """One of `groups` (quorum ranks) computed `what`."""

    verdict: Verdict
    groups: tuple[int, ...]
    what: str
    lasts: bool = True  # False: the second attempt was right

    def describe(self, quorum: Quorum) -> str:
        return f"{' or '.join(names(quorum, self.groups))} computed {self.what}"


@dataclass(frozen=True)
class Ruling:
    """What follows from the results of one attempt."""

    findings: Sequence[RerunFinding] = ()
    dispute: str = ""  # why the step must be computed again
    pause_s: float = 0.0  # before that


@dataclass(frozen=True)
class _Dispute:
    results: Results
    shares: Sequence[int] = ()  # that all groups compute next
    wrong_sums: frozenset[int] = frozenset()  # groups


@dataclass
class Case:
    """What is known about one batch, while the members of the quorum stay the same."""

    key: object = None
    tables: int = 0
    disputes: dict[int, _Dispute] = field(default_factory=dict)  # by update
    genuine: float = 0.0  # the largest norm that a second computation has confirmed
    suspicions: int = 0  # since the last commit
    since_s: float = math.inf  # the first suspicion whose cost is not reported yet
    norms: dict[int, list[float]] = field(default_factory=dict)  # of the shares, by update
    difference: float = 0.0  # the largest between two results for one share

    def suspect(self) -> None:
        self.suspicions += 1
        self.since_s = min(self.since_s, time.monotonic())

    def take_lost_s(self) -> float:
        since_s, self.since_s = self.since_s, time.monotonic()
        return max(0.0, self.since_s - since_s)


def names(quorum: Quorum, groups: Sequence[int]) -> list[str]:
    return [trainer_name(quorum.members[g]) if quorum.members else f"trainer-{g}" for g in groups]


def in_words(norm: float) -> str:
    finite = math.isfinite(norm)
    return f"a gradient of norm {norm:.3g}" if finite else "a loss or gradient that is not finite"


def read(cells: np.ndarray, tolerance: float) -> Results:
    """`cells` [groups, groups * COLUMNS] has the sums over the ranks of each group."""
    cells = cells.reshape(len(cells), -1, COLUMNS)
    results: dict[int, dict[int, Fingerprint]] = {}
    for group, share in np.argwhere(cells[..., 0]).tolist():
        computed, finite, loss, square, total, samples = cells[group, share].tolist()
        made = Fingerprint(loss, square, total, finite == computed, samples, tolerance)
        results.setdefault(share, {})[group] = made
    return results


def disputed(results: Results) -> list[int]:
    """Shares on which the groups that computed them disagree."""
    return [
        share
        for share, by_group in results.items()
        if any(not a.same(b) for a in by_group.values() for b in by_group.values())
    ]


def judge(
    first: Results, again: Results, limit: float = math.inf, steady: int | None = None
) -> list[RerunFinding]:
    """Decide who was wrong in `first`, from the second computation. Norms below `limit` are
    plausible. A group that is wrong only in `again` gets no verdict yet. The group `steady`
    wins a tie."""
    before: dict[int, str] = {}
    now: set[int] = set()
    doubtful = {s for s, by in first.items() if any(r.norm >= limit for r in by.values())}
    for share in sorted(doubtful.union(disputed(first))):
        votes = again[share]
        right = right_result(votes, limit) or (None if steady is None else votes[steady])
        if right is None:
            what = "a wrong result: they disagree again, and no majority says which is right"
            return [RerunFinding(Verdict.UNDECIDED, tuple(sorted(votes)), what)]
        now |= {g for g, result in votes.items() if not result.same(right)}
        for g, result in first[share].items():
            # The first attempt after the loss of a group has other shares.
            if result.samples == right.samples and not result.same(right):
                before[g] = f"{in_words(result.norm)} (recomputed norm: {right.norm:.3g})"
    return [
        RerunFinding(Verdict.PERSISTENT, (g,), f"{what}, and was wrong again")
        if g in now
        else RerunFinding(Verdict.TRANSIENT, (g,), f"{what}, which was discarded", lasts=False)
        for g, what in sorted(before.items())
    ]


def right_result(votes: Mapping[int, Fingerprint], limit: float) -> Fingerprint | None:
    """The majority's result, or else the smallest if all others are implausible."""
    if any(0 < vote.norm < limit for vote in votes.values()):  # two NaN do not outvote it
        votes = {g: vote for g, vote in votes.items() if vote.norm < ABSURD * limit}
    least = min(votes.values(), key=lambda vote: vote.norm)
    clear = all(v.same(least) or v.norm >= max(limit, 2 * least.norm) for v in votes.values())
    return _majority(votes) or (least if clear else None)


def _majority(votes: Mapping[int, Fingerprint]) -> Fingerprint | None:
    for candidate in votes.values():
        if sum(candidate.same(s) for s in votes.values()) * 2 > len(votes):
            return candidate
    return None


def _judge_sums(before: frozenset[int], now: frozenset[int], groups: int) -> list[RerunFinding]:
    """`before` and `now` are the groups whose sum did not fit the shares."""
    what = "a sum over the groups that does not fit their gradients"
    if len(before) == groups:
        lasts = now == before
        what += ", twice" if lasts else ", which was discarded"
        return [RerunFinding(Verdict.UNDECIDED, tuple(range(groups)), what, lasts)]
    return [
        RerunFinding(Verdict.PERSISTENT, (g,), f"{what}, twice")
        if g in now
        else RerunFinding(Verdict.TRANSIENT, (g,), f"{what}, which was discarded", lasts=False)
        for g in sorted(before)
    ]


class Rerun:
    """Chooses the shares that this group recomputes, and compares the results."""

    def __init__(
        self, config: RecoverySection, link: GroupLink, *, exact: bool = True, groups: int = 1
    ) -> None:
        """`exact` means float32 on a CPU. The job is configured with `groups` groups."""
        self.mode, self.interval = config.rerun_mode, config.rerun_interval
        self.validates = self.mode == "validate_results"
        self.scale, self.case = Scale(config.suspect_gradient_factor), Case()
        self.inner: InnerSteps | None = None  # set before each sum of a semi-sync window
        self.link, self._check_finite = link, config.check_for_nan_in_loss_and_grad
        self._tolerance = (EXACT if exact else ROUNDED) if self.validates else GROSS
        self._has_peers, self._patience_s = groups > 1, config.below_minimum_timeout_s
        self._waiting_since_s = math.inf
        self._strikes: list[int] = []  # the steps of this process's transient errors
        self._streak = Streak()
        self._unchecked = 0  # commits in a row with an absurd gradient that no peer has seen

    def begin(self, batch: object, quorum: Quorum) -> None:
        """Call it before each attempt. `batch` identifies the weights and the samples."""
        if (key := (batch, quorum.members)) != self.case.key:
            self.case = Case(key, suspicions=self.case.suspicions)
        if quorum.participants > 1:
            self._has_peers, self._waiting_since_s = True, math.inf

    def columns(self, groups: int) -> int:
        return len(Column) + groups * COLUMNS

    def shares(self, step: int, groups: int, rank: int, update: int = 0) -> list[int]:
        """The shares that the group with this quorum rank computes besides its own."""
        if (dispute := self.case.disputes.get(update)) and dispute.shares:
            return [share for share in dispute.shares if share != rank]
        if self.mode == "disabled" or groups < 2 or step % self.interval:
            return []
        return [(rank - 1) % groups]

    def row(
        self, step: int, groups: int, computed: Mapping[int, Fingerprint], sum_square: float
    ) -> np.ndarray:
        """This rank's part of the table."""
        cells, inner = np.zeros((groups, COLUMNS)), self.inner or InnerSteps()
        for share, result in computed.items():
            cells[share] = result.row()
        strikes = sum(step - earlier < STRIKE_STEPS for earlier in self._strikes)
        head = [self.case.tables, self.scale.usual, strikes, sum_square, inner.norm, inner.erred]
        return np.concatenate([head, astuple(self._streak), cells.reshape(-1)])

    def limit(self, norms: Sequence[float] = ()) -> float:
        """Gradient norms below this are plausible for the current batch."""
        return max(self.scale.limit(norms), 2 * self.case.genuine)

    def compare(self, step: int, quorum: Quorum, table: np.ndarray, update: int = 0) -> Ruling:
        """Judge `table` [groups, ranks, columns]. Collective over the group, because each of its
        tensor-parallel ranks has a table of its own."""
        cells = np.sum(self.link.gather(table.sum(axis=1)), axis=0) / table.shape[1]
        head, results = table[:, 0], read(cells[:, len(Column) :], self._tolerance)
        if np.ptp(head[:, Column.TABLES]):  # a group has missed a table, so all start over
            self.case = Case(self.case.key, suspicions=self.case.suspicions)
        case, groups = self.case, quorum.participants
        case.tables += 1
        pairs = ((a, b) for by in results.values() for a in by.values() for b in by.values())
        case.difference = max([case.difference, *(a.difference(b) for a, b in pairs)])
        self.scale.usual = float(head[:, Column.USUAL].max())
        norms = [results[g][g].norm for g in range(groups)]
        first = case.disputes.pop(update, _Dispute({}))
        if self.inner is None:
            case.norms[update] = norms
            leans = head[:, Column.LEAN] if case.tables == 1 and self.scale.factor else []
            due = [g for g, steps in enumerate(leans) if abs(steps) == LOPSIDED_STEPS - 1]
            lopsided = [g for g in due if lean(norms, g)]
            streaks = [Streak(*row) for row in head[:, Column.LEAN : len(Column)].tolist()]
            self._streak.level = max(streak.level for streak in streaks)
            steady = steady_one(streaks, norms)
            ruling = self._compare_shares(quorum, first, results, update, lopsided, steady)
        else:
            case.norms[update] = head[:, Column.INNER_NORM].tolist()
            what = "implausible numbers in an inner step, which were discarded"
            erred = np.flatnonzero(head[:, Column.INNER_ERROR]).tolist()
            ruling = Ruling([RerunFinding(Verdict.TRANSIENT, (g,), what, False) for g in erred])
        if groups > 1 and not ruling.dispute and self.scale.factor:
            sums = cells[:, Column.SUM] ** 0.5
            wrong = frozenset(g for g in range(groups) if not sum_is_plausible(sums[g], norms))
            ruling = Ruling([*ruling.findings, *_judge_sums(first.wrong_sums, wrong, groups)])
            if wrong:
                case.disputes[update] = _Dispute({}, wrong_sums=wrong)
                who = ", ".join(names(quorum, sorted(wrong)))
                ruling = replace(ruling, dispute=f"the sum on {who} does not fit the gradients")
        findings = [self._strike(f, step, quorum, head[:, Column.STRIKES]) for f in ruling.findings]
        if self._is_unchecked(quorum) and self._unchecked + 1 >= STRIKES and not ruling.dispute:
            what = (
                f"{in_words(case.genuine)} where {self.scale.usual:.3g} is usual, and the like "
                f"for {STRIKES} batches in a row; no other group could check them. If they are "
                "genuine, set recovery.suspect_gradient_factor = 0"
            )
            findings.append(RerunFinding(Verdict.UNDECIDED, (0,), what))
        if lasting := [finding.describe(quorum) for finding in findings if finding.lasts]:
            return Ruling(findings, "; ".join(lasting))
        if ruling.dispute and not ruling.pause_s:
            case.suspect()
        return replace(ruling, findings=findings)

    def pause_for_peer(self, quorum: Quorum, norm: float) -> float:
        """Seconds for which a group that has lost its peers puts off an implausible result, or 0 if
        it must decide now. Collective over the group."""
        mere_spike = norm < max(10 * self.limit(), ORDINARY[1])  # no reason to stall a job
        if quorum.participants > 1 or not self._has_peers or mere_spike:
            return 0.0
        self._waiting_since_s = min(self._waiting_since_s, clock.now())
        waited_s = self.link.ask(lambda: clock.now() - self._waiting_since_s)
        return min(1.0 + waited_s / 2, 10.0) if waited_s < self._patience_s else 0.0

    def on_commit(self, quorum: Quorum) -> Case:
        """Learn from the committed batch, and return what was found about it."""
        norms = [norm for of_update in self.case.norms.values() for norm in of_update]
        if self._is_unchecked(quorum):
            self._unchecked += 1
        else:
            self._unchecked = 0
            self.scale.learn(norms)
        if 0 in self.case.norms:
            self._streak.learn(self.case.norms[0], quorum.rank or 0)
        closed, self.case = self.case, Case()
        return closed

    def _compare_shares(
        self,
        quorum: Quorum,
        first: _Dispute,
        results: Results,
        update: int,
        lopsided: list[int],
        steady: int | None,
    ) -> Ruling:
        case, norms = self.case, self.case.norms[update]
        findings = judge(first.results, results, self.limit(norms), steady)
        shares = disputed(results) if self.validates or first.shares else []
        # A group that is alone has only its first result to agree with.
        agreed = [s for s in first.shares if s not in shares and (len(norms) > 1 or not findings)]
        if (largest := max((norms[s] for s in agreed), default=0.0)) >= self.limit(norms):
            pause_s = self.pause_for_peer(quorum, largest)
            if pause_s or math.isinf(largest):
                case.disputes[update] = _Dispute(results, agreed)
                return Ruling(findings, NO_PEER if pause_s else "", pause_s)
            case.genuine = largest
        # Only the worst share, because its verdict often settles the others.
        worst = int(np.argmax(norms))
        if norms[worst] >= self.limit(norms) and (self._check_finite or norms[worst] < math.inf):
            shares = sorted({*shares, worst})
            cause = f"a share has {in_words(norms[worst])}, and is computed again"
        elif shares:
            sides = sorted({g for share in shares for g in results[share]})
            cause = f"groups {sides} disagree on the result of shares {shares}"
        elif lopsided:
            shares = lopsided[:1]
            cause = f"a share has stood out for {LOPSIDED_STEPS} steps, and is computed again"
        else:
            return Ruling(findings)
        case.disputes[update] = _Dispute(results, shares)
        return Ruling(findings, cause)

    def _strike(
        self, finding: RerunFinding, step: int, quorum: Quorum, strikes: np.ndarray
    ) -> RerunFinding:
        """Count a transient error, and make it persistent if it is one too many."""
        if finding.verdict is not Verdict.TRANSIENT:
            return finding
        if quorum.rank in finding.groups:
            self._strikes = [*self._strikes, step][-STRIKES:]
        if strikes[finding.groups[0]] + 1 < STRIKES:
            return finding
        what = f"{finding.what}; that makes {STRIKES} errors within {STRIKE_STEPS} steps"
        return RerunFinding(Verdict.PERSISTENT, finding.groups, what)

    def _is_unchecked(self, quorum: Quorum) -> bool:
        alone = quorum.participants == 1
        return alone and self.scale.usual > 0 and self.scale.is_absurd(self.case.genuine)
