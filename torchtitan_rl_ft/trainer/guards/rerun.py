"""Finds a group that computes wrong numbers, by computing a doubtful result on all groups.

A share is one group's part of a batch. It is in doubt if it is not finite or implausibly large
(plausibility.py), or if the neighbor that computes it too under `recovery.rerun_mode` disagrees.
The step is then refused, and in the next attempt all groups compute that share:

    a group is wrong again                    persistent error: it exits
    it was wrong only the first time          transient error: the second result counts
    all agree                                 the batch is the cause
    they differ, and nothing says who errs    undecided: all exit
    a lone group repeats an absurd result     it restarts, and its successor decides

Whatever a verdict depends on travels in the guards' table, so all groups reach the same one.
Megatron-LM's rerun state machine is the model.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum

import numpy as np

from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.events.types import Verdict
from torchtitan_rl_ft.journal.client import LedgerClient
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.liveness.thresholds import (
    CLEAR_RATIO,
    EXACT_TOLERANCE,
    FAR_RATIO,
    GROSS_TOLERANCE,
    NOISE_NORM,
    ORDINARY_NORMS,
    ROUNDED_TOLERANCE,
)
from torchtitan_rl_ft.rpc.client import RoleUnreachable
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.fingerprints import COLUMNS, Fingerprint
from torchtitan_rl_ft.trainer.guards.plausibility import Scale, sum_is_plausible
from torchtitan_rl_ft.trainer.replica.group import Quorum, trainer_name
from torchtitan_rl_ft.version import Version

NO_PEER = "waiting for a second group to check an implausible result"
SPLIT = "a wrong result: they disagree again, and no majority says which is right"

Results = Mapping[int, Mapping[int, Fingerprint]]
"""share -> computing group -> result; both keys are quorum ranks."""


class Column(IntEnum):
    """What a rank reports before its fingerprints."""

    TABLES = 0  # that it has judged for this batch and these members
    USUAL = 1  # `Scale.usual`
    SUM = 2  # squared norm of its shards after the sum over groups
    INNER_NORM = 3
    INNER_ERROR = 4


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
    restart: bool = False  # by a new process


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
    split: bool = False  # the groups have disagreed on an inner step, without a majority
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
    if not quorum.members:
        return [f"trainer-{group}" for group in groups]
    return [trainer_name(quorum.members[group]) for group in groups]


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


def judge(first: Results, again: Results, limit: float = math.inf) -> list[RerunFinding]:
    """Decide who was wrong in `first`, from the second computation. Norms below `limit` are
    plausible. A group that is wrong only in `again` gets no verdict yet."""
    wrong_first: dict[int, str] = {}
    wrong_again: set[int] = set()
    # A result on which several groups have agreed stands, however large it is.
    doubtful = {s for s, by in first.items() if len(by) == 1 and by[s].norm >= limit}
    for share in sorted(doubtful.union(disputed(first))):
        votes = again[share]
        right = right_result(votes, limit)
        if right is None:
            if share in disputed(first):
                return [RerunFinding(Verdict.UNDECIDED, tuple(sorted(votes)), SPLIT)]
            continue  # their first disagreement
        wrong_again |= {g for g, result in votes.items() if not result.same(right)}
        for g, result in first[share].items():
            # The first attempt after the loss of a group has other shares.
            if result.samples == right.samples and not result.same(right):
                wrong_first[g] = f"{in_words(result.norm)} (recomputed norm: {right.norm:.3g})"
    findings = []
    for group, what in sorted(wrong_first.items()):
        if group in wrong_again:
            findings.append(_persistent(group, f"{what}, and was wrong again"))
        else:
            findings.append(_transient(group, f"{what}, which was discarded"))
    return findings


def _persistent(group: int, what: str) -> RerunFinding:
    return RerunFinding(Verdict.PERSISTENT, (group,), what)


def _transient(group: int, what: str) -> RerunFinding:
    return RerunFinding(Verdict.TRANSIENT, (group,), what, lasts=False)


def right_result(votes: Mapping[int, Fingerprint], limit: float) -> Fingerprint | None:
    """The majority's result, or else an ordinary one among implausible ones. None if nothing shows
    which is right: a fault can also shrink a gradient that is really large."""
    smallest = min(votes.values(), key=lambda vote: vote.norm)
    differing_norms = (vote.norm for vote in votes.values() if not vote.same(smallest))
    next_norm = min(differing_norms, default=math.inf)
    if math.isinf(next_norm):
        return smallest
    largest_loss = max(limit, ORDINARY_NORMS[1]) if smallest.norm else NOISE_NORM
    if smallest.norm >= limit or abs(smallest.loss) >= largest_loss:
        return _majority({g: vote for g, vote in votes.items() if vote.finite})
    if smallest.norm:  # two grossly wrong groups do not outvote it
        votes = {g: vote for g, vote in votes.items() if vote.norm < FAR_RATIO * limit}
    if majority := _majority(votes):
        return majority
    if next_norm >= max(limit, CLEAR_RATIO * smallest.norm):
        return smallest
    return None


def _majority(votes: Mapping[int, Fingerprint]) -> Fingerprint | None:
    for candidate in votes.values():
        agreeing = [vote for vote in votes.values() if candidate.same(vote)]
        if 2 * len(agreeing) > len(votes):
            return candidate
    return None


def _judge_sums(before: frozenset[int], now: frozenset[int], groups: int) -> list[RerunFinding]:
    """`before` and `now` are the groups whose sum did not fit the shares."""
    what = "a sum over the groups that does not fit their gradients"
    if len(before) == groups:
        lasts = now == before
        what += ", twice" if lasts else ", which was discarded"
        return [RerunFinding(Verdict.UNDECIDED, tuple(range(groups)), what, lasts)]
    findings = []
    for group in sorted(before):
        if group in now:
            findings.append(_persistent(group, f"{what}, twice"))
        else:
            findings.append(_transient(group, f"{what}, which was discarded"))
    return findings


class Rerun:
    """Chooses the shares that this group recomputes, and compares the results."""

    def __init__(
        self,
        config: RecoverySection,
        link: GroupLink,
        client: LedgerClient,
        *,
        exact: bool,
        groups: int,
        supervised: bool,
    ) -> None:
        """`exact` means float32 on a CPU. The job is configured with `groups` groups. `supervised`
        says whether something starts this group again after an exit."""
        self.mode, self.interval = config.rerun_mode, config.rerun_interval
        self.validates = self.mode == "validate_results"
        self.scale, self.case = Scale(config.suspect_gradient_factor), Case()
        self.inner: InnerSteps | None = None  # set before each sum of a semi-sync window
        self.link = link
        self._check_finite = config.check_for_nan_in_loss_and_grad
        tolerance = EXACT_TOLERANCE if exact else ROUNDED_TOLERANCE
        self._tolerance = tolerance if self.validates else GROSS_TOLERANCE
        self._has_peers = groups > 1
        self._patience_s = config.below_minimum_timeout_s
        self._waiting_since_s = math.inf
        self._can_restart = supervised and config.role_max_restarts > 0 and config.save_optimizer
        self._client = client
        self._digest = ""
        self._errors: Counter[int] = Counter()  # by step, to tell them from a repeated request

    def begin(self, batch: tuple[Version, int, str], quorum: Quorum) -> None:
        """Call it before each attempt, with the weights' version and the batch's id and digest."""
        _, _, self._digest = batch
        key = (batch, quorum.members)
        if key != self.case.key:
            self.case = Case(key, suspicions=self.case.suspicions)
        if quorum.participants > 1:
            self._has_peers, self._waiting_since_s = True, math.inf

    def columns(self, groups: int) -> int:
        return len(Column) + groups * COLUMNS

    def shares(self, step: int, groups: int, rank: int, update: int = 0) -> list[int]:
        """The shares that the group with this quorum rank computes besides its own."""
        dispute = self.case.disputes.get(update)
        if dispute and dispute.shares:
            return [share for share in dispute.shares if share != rank]
        if self.mode == "disabled" or groups < 2 or step % self.interval:
            return []
        return [(rank - 1) % groups]

    def row(
        self, groups: int, computed: Mapping[int, Fingerprint], sum_square: float
    ) -> np.ndarray:
        """This rank's part of the table."""
        inner = self.inner or InnerSteps()
        cells = np.zeros((groups, COLUMNS))
        for share, result in computed.items():
            cells[share] = result.row()
        head = [self.case.tables, self.scale.usual, sum_square, inner.norm, inner.erred]
        return np.concatenate([head, cells.reshape(-1)])

    def limit(self, norms: Sequence[float] = ()) -> float:
        """Gradient norms below this are plausible for the current batch."""
        return max(self.scale.limit(norms), 2 * self.case.genuine)

    def compare(self, quorum: Quorum, table: np.ndarray, update: int = 0) -> Ruling:
        """Judge `table` [groups, ranks, columns]. Collective over the group, because each of its
        tensor-parallel ranks has a table of its own."""
        cells = np.sum(self.link.gather(table.sum(axis=1)), axis=0) / table.shape[1]
        head = table[:, 0]
        results = read(cells[:, len(Column) :], self._tolerance)
        self._take_in(head, results)
        norms = [results[g][g].norm for g in range(quorum.participants)]
        first = self.case.disputes.pop(update, _Dispute({}))
        if self.inner is None:
            ruling = self._compare_shares(quorum, first, results, norms, update)
        else:
            ruling = self._read_inner_steps(head)
        if not ruling.dispute:
            sums = self._compare_sums(quorum, first, cells[:, Column.SUM] ** 0.5, norms, update)
            ruling = replace(sums, findings=[*ruling.findings, *sums.findings])
        lasting = [finding.describe(quorum) for finding in ruling.findings if finding.lasts]
        if lasting:
            return Ruling(ruling.findings, "; ".join(lasting))
        if ruling.dispute and not ruling.pause_s:
            self.case.suspect()
        return ruling

    def second_opinion(self, quorum: Quorum, norm: float) -> Ruling:
        """Dispute an absurd `norm` that only this process has computed. A peer that returns is the
        best judge, and a new process the next best. Collective over the group."""
        if quorum.participants > 1 or not self.scale.is_absurd(norm, self.case.genuine):
            return Ruling()
        return self.link.ask(lambda: self._wait_for_peer() or self._ask_for_successor(norm))

    def count_error(self, step: int, what: str) -> bool:
        """Report a transient error of this group, and return whether it is one too many.
        Collective over the group."""

        def request() -> bool:
            try:
                return self._client.erred(step, f"computed {what}", self._errors[step] - 1)
            except RoleUnreachable:  # the result was discarded, so the step does not depend on it
                return False

        self._errors[step] += 1
        return self.link.ask(request)

    def on_commit(self) -> Case:
        """Learn from the committed batch, and return what was found about it."""
        self.scale.learn([norm for of_update in self.case.norms.values() for norm in of_update])
        closed, self.case = self.case, Case()
        return closed

    def _take_in(self, head: np.ndarray, results: Results) -> None:
        """Bring all groups to the same knowledge."""
        if np.ptp(head[:, Column.TABLES]):  # a group has missed a table, so all start over
            self.case = Case(self.case.key, suspicions=self.case.suspicions)
        self.case.tables += 1
        pairs = ((a, b) for by in results.values() for a in by.values() for b in by.values())
        self.case.difference = max([self.case.difference, *(a.difference(b) for a, b in pairs)])
        self.scale.usual = float(head[:, Column.USUAL].max())

    def _compare_shares(
        self, quorum: Quorum, first: _Dispute, results: Results, norms: list[float], update: int
    ) -> Ruling:
        case = self.case
        case.norms[update] = norms
        findings = judge(first.results, results, self.limit(norms))
        shares = disputed(results) if self.validates or first.shares else []
        # A group that is alone has only its first result to agree with.
        contradicts_itself = len(norms) == 1 and bool(findings)
        agreed = [] if contradicts_itself else [s for s in first.shares if s not in shares]
        largest = max((norms[s] for s in agreed), default=0.0)
        if largest >= self.limit(norms):
            ruling = self.second_opinion(quorum, largest)
            if ruling.dispute or math.isinf(largest):
                case.disputes[update] = _Dispute(results, agreed)
                return replace(ruling, findings=findings)
            case.genuine = largest
        # Only the worst share, because its verdict often settles the others.
        worst = int(np.argmax(norms))
        if norms[worst] >= self.limit(norms) and (self._check_finite or norms[worst] < math.inf):
            shares = sorted({*shares, worst})
            cause = f"a share has {in_words(norms[worst])}, and is computed again"
        elif shares:
            sides = sorted({g for share in shares for g in results[share]})
            cause = f"groups {sides} disagree on the result of shares {shares}"
        else:
            return Ruling(findings)
        case.disputes[update] = _Dispute(results, shares)
        return Ruling(findings, cause)

    def _read_inner_steps(self, head: np.ndarray) -> Ruling:
        self.case.norms[0] = head[:, Column.INNER_NORM].tolist()
        what = "implausible numbers in an inner step, which were discarded"
        erred = np.flatnonzero(head[:, Column.INNER_ERROR]).tolist()
        return Ruling([_transient(group, what) for group in erred])

    def _compare_sums(
        self, quorum: Quorum, first: _Dispute, sums: np.ndarray, norms: list[float], update: int
    ) -> Ruling:
        if len(norms) == 1 or not self.scale.factor:
            return Ruling()
        wrong = frozenset(g for g, norm in enumerate(sums) if not sum_is_plausible(norm, norms))
        findings = _judge_sums(first.wrong_sums, wrong, len(norms))
        if not wrong:
            return Ruling(findings)
        self.case.disputes[update] = _Dispute({}, wrong_sums=wrong)
        who = ", ".join(names(quorum, sorted(wrong)))
        return Ruling(findings, f"the sum on {who} does not fit the gradients")

    def _wait_for_peer(self) -> Ruling | None:
        self._waiting_since_s = min(self._waiting_since_s, clock.now())
        waited_s = clock.now() - self._waiting_since_s
        if not self._has_peers or waited_s >= self._patience_s:
            return None
        return Ruling(dispute=NO_PEER, pause_s=min(1.0 + waited_s / 2, 10.0))

    def _ask_for_successor(self, norm: float) -> Ruling:
        try:
            if not self._can_restart or self._client.confirms(self._digest, norm, in_words(norm)):
                return Ruling()
        except RoleUnreachable as e:
            return Ruling(dispute=str(e), pause_s=1.0)
        cause = f"no other group can check {in_words(norm)}, so a new process computes it again"
        return Ruling(dispute=cause, restart=True)
