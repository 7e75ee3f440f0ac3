"""Finds a replica group that computes wrong numbers, by having all groups recompute a doubtful
result.

A *share* is one group's part of a batch. Its gradient is in doubt if it is not finite or is
implausibly large (plausibility.py). If `recovery.rerun_mode` is "validate_results", a second group
computes each share too, and the share is also in doubt if the two disagree. The step is then
refused, and in the next attempt all groups compute that share:

    a group is wrong again                    persistent error: it exits
    it was wrong only the first time          transient error: the second result counts
    all agree                                 the batch is the cause
    they differ, and nothing says who errs    undecided: all exit
    a lone group repeats an absurd result     it restarts, and its successor decides

Everything that a verdict depends on is in the guards' *table* (numeric.py), to which each rank adds
a row and which all groups receive. So all groups reach the same verdict. Groups and shares are
identified by the group's rank in the quorum. The design follows Megatron-LM's rerun state machine.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum

import numpy as np

from torchtitan_rl_ft.base.events.types import Verdict
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.liveness.thresholds import (
    CLEAR_RATIO,
    EXACT_TOLERANCE,
    FAR_RATIO,
    GROSS_TOLERANCE,
    NOISE_NORM,
    ORDINARY_NORMS,
    ROUNDED_TOLERANCE,
)
from torchtitan_rl_ft.base.rpc.client import RoleUnreachable
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.journal.client import LedgerClient
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.fingerprints import COLUMNS, Fingerprint
from torchtitan_rl_ft.trainer.guards.plausibility import Scale, sum_is_plausible
from torchtitan_rl_ft.trainer.replica.group import Quorum, trainer_name

NO_PEER = "waiting for a second group to check an implausible result"
SPLIT = "a wrong result: they disagree again, and no majority says which is right"

Results = Mapping[int, Mapping[int, Fingerprint]]
"""The results of one attempt: `results[share][group]` is what that group computed for that share.
Both keys are quorum ranks."""


class Column(IntEnum):
    """The first columns of this guard's part of a rank's row in the table. The fingerprints of the
    shares follow them."""

    TABLES = 0
    """How often the group has compared results for this batch with this quorum (`Case.tables`). A
    group with another count than the rest has missed some evidence."""
    USUAL = 1
    """The group's usual gradient norm (`Scale.usual`)."""
    SUM = 2
    """The squared norm of this rank's gradient shards after the all-reduce between the groups."""
    INNER_NORM = 3
    """In semi-sync training, the largest gradient norm that the group's inner steps applied."""
    INNER_ERROR = 4
    """In semi-sync training, 1 if the group has discarded a wrong result of an inner step."""


@dataclass(frozen=True)
class InnerSteps:
    """What a group tells the others about its inner steps in a semi-sync window. Each group checks
    those steps itself (inner_screen.py)."""

    norm: float = 0.0
    """The largest norm among the gradients that the group has applied."""
    erred: bool = False
    """Whether the group has discarded a bad result that did not recur when it was computed again.
    """


@dataclass(frozen=True)
class RerunFinding:
    """A verdict that a group, or one of several groups, has computed a wrong result."""

    verdict: Verdict
    groups: tuple[int, ...]
    """The quorum ranks of the suspected groups. There are several only if the verdict is undecided.
    """
    what: str
    """The wrong result in words, to follow "trainer-1 computed"."""
    lasts: bool = True
    """Whether the fault persists, so that the suspected groups must exit. It is False if the second
    attempt was right."""

    def describe(self, quorum: Quorum) -> str:
        return f"{' or '.join(names(quorum, self.groups))} computed {self.what}"


@dataclass(frozen=True)
class Ruling:
    """What the groups must do after comparing the results of one attempt. By default, the step may
    be committed."""

    findings: Sequence[RerunFinding] = ()
    dispute: str = ""
    """Why the step must be refused and computed again, or "" if it need not be."""
    pause_s: float = 0.0
    """How long to sleep before the next attempt, while the group waits for a peer or for the
    ledger."""
    restart: bool = False
    """Whether this group must restart, so that a new process makes the next attempt."""


@dataclass(frozen=True)
class _Dispute:
    """What one attempt has left in doubt, for the next attempt to settle."""

    results: Results
    shares: Sequence[int] = ()
    """The shares that all groups compute in the next attempt."""
    wrong_sums: frozenset[int] = frozenset()
    """The groups whose all-reduced gradient did not fit the norms of the shares."""


@dataclass
class Case:
    """The evidence from all attempts at one batch. It starts over when the batch or the members of
    the quorum change."""

    key: object = None
    """The batch and the quorum members that the evidence is about."""
    tables: int = 0
    """How often this group has compared all groups' results for this batch. If the groups' counts
    differ, one of them has missed some evidence."""
    disputes: dict[int, _Dispute] = field(default_factory=dict)
    """The open dispute of each optimizer update, by the update's index within the batch."""
    split: bool = False
    """Whether the groups have already disagreed once about a semi-sync inner step, without a
    majority. A second such disagreement makes all groups exit."""
    genuine: float = 0.0
    """The largest implausible norm that a second computation has confirmed as real."""
    suspicions: int = 0
    """How often a result was put in doubt since the last commit."""
    since_s: float = math.inf
    """The monotonic time from which `take_lost_s` counts the time lost to recomputing. It is
    infinity until a result is first put in doubt."""
    norms: dict[int, list[float]] = field(default_factory=dict)
    """The gradient norm of each share, by the index of the optimizer update. After a commit, the
    usual norm is learned from these."""
    difference: float = 0.0
    """The largest relative difference between two groups' gradient norms for the same share."""

    def suspect(self) -> None:
        """Count a result that was put in doubt, and start measuring the time lost to recomputing,
        unless that has already begun."""
        self.suspicions += 1
        self.since_s = min(self.since_s, time.monotonic())

    def take_lost_s(self) -> float:
        """Return the time lost since the first suspicion or the previous call, and restart that
        timer."""
        since_s, self.since_s = self.since_s, time.monotonic()
        return max(0.0, self.since_s - since_s)


def names(quorum: Quorum, groups: Sequence[int]) -> list[str]:
    """Return the role names, such as "trainer-1", of the groups with these quorum ranks."""
    if not quorum.members:
        return [f"trainer-{group}" for group in groups]
    return [trainer_name(quorum.members[group]) for group in groups]


def in_words(norm: float) -> str:
    finite = math.isfinite(norm)
    return f"a gradient of norm {norm:.3g}" if finite else "a loss or gradient that is not finite"


def read(cells: np.ndarray, tolerance: float) -> Results:
    """Decode the fingerprints in a table into `Results`.

    `cells` has the shape [groups, groups * COLUMNS]. Row g holds group g's fingerprint of each
    share, summed over its ranks. The cells of a share that the group did not compute are 0.
    """
    cells = cells.reshape(len(cells), -1, COLUMNS)
    results: dict[int, dict[int, Fingerprint]] = {}
    for group, share in np.argwhere(cells[..., 0]).tolist():
        computed, finite, loss, square, total, samples = cells[group, share].tolist()
        made = Fingerprint(loss, square, total, finite == computed, samples, tolerance)
        results.setdefault(share, {})[group] = made
    return results


def disputed(results: Results) -> list[int]:
    """Return the shares for which two groups have computed different results."""
    return [
        share
        for share, by_group in results.items()
        if any(not a.same(b) for a in by_group.values() for b in by_group.values())
    ]


def judge(first: Results, again: Results, limit: float = math.inf) -> list[RerunFinding]:
    """Decide which groups were wrong in the `first` attempt, from the results of computing it
    `again`.

    A group that is wrong both times has a persistent error, and one that is right the second time
    had a transient one. A group that is wrong only the second time gets no verdict yet. Norms below
    `limit` are plausible.
    """
    wrong_first: dict[int, str] = {}
    wrong_again: set[int] = set()
    # A large norm is doubtful only if a single group has computed it. A result on which several
    # groups agreed stands, however large it is.
    doubtful = {s for s, by in first.items() if len(by) == 1 and by[s].norm >= limit}
    for share in sorted(doubtful.union(disputed(first))):
        votes = again[share]
        right = right_result(votes, limit)
        if right is None:
            if share in disputed(first):
                return [RerunFinding(Verdict.UNDECIDED, tuple(sorted(votes)), SPLIT)]
            # The groups disagree on this share for the first time, so they get another attempt.
            continue
        wrong_again |= {g for g, result in votes.items() if not result.same(right)}
        for g, result in first[share].items():
            # Compare only results for the same samples. The first attempt after the loss of a group
            # divides the batch differently.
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
    """Choose the correct one among the groups' results for one share, or return None if nothing
    shows which it is.

    The majority's result wins, but non-finite or grossly large results cannot outvote a plausible,
    nonzero gradient. Without a majority, a plausible result wins if all others are implausible and
    far larger. Being the smallest is not enough, because a fault can also shrink a gradient that
    really is large. Norms below `limit` are plausible.
    """
    smallest = min(votes.values(), key=lambda vote: vote.norm)
    differing_norms = (vote.norm for vote in votes.values() if not vote.same(smallest))
    next_norm = min(differing_norms, default=math.inf)
    # Either all results agree, or those that differ from the smallest are not finite.
    if math.isinf(next_norm):
        return smallest
    largest_loss = max(limit, ORDINARY_NORMS[1]) if smallest.norm else NOISE_NORM
    # If even the smallest result has an implausible norm or loss, only a majority can decide.
    if smallest.norm >= limit or abs(smallest.loss) >= largest_loss:
        return _majority({g: vote for g, vote in votes.items() if vote.finite})
    # Drop the grossly large results, so that two wrong groups cannot outvote a plausible, nonzero
    # gradient.
    if smallest.norm:
        votes = {g: vote for g, vote in votes.items() if vote.norm < FAR_RATIO * limit}
    majority = _majority(votes)
    if majority:
        return majority
    if next_norm >= max(limit, CLEAR_RATIO * smallest.norm):
        return smallest
    return None


def _majority(votes: Mapping[int, Fingerprint]) -> Fingerprint | None:
    """Return a result with which more than half of the votes agree, or None."""
    for candidate in votes.values():
        agreeing = [vote for vote in votes.values() if candidate.same(vote)]
        if 2 * len(agreeing) > len(votes):
            return candidate
    return None


def _judge_sums(before: frozenset[int], now: frozenset[int], groups: int) -> list[RerunFinding]:
    """Give a verdict on each group whose all-reduced gradient did not fit the shares in the
    previous attempt.

    `before` and `now` are the groups with such a wrong sum in the previous attempt and in this one.
    If all `groups` had one, no single group can be blamed, and the verdict is undecided.
    """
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
    """Chooses the shares that this group recomputes, and compares all groups' results.

    In each attempt at a step, the trainer calls `begin`, computes its own share and the extra
    `shares`, puts its `row` into the table, and passes the summed table to `compare`. After a
    commit it calls `on_commit`.
    """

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
        """Set up the guard for one rank.

        Args:
            config: The `[recovery]` keys.
            link: The connection to the other ranks of this group.
            client: The ledger, which counts errors across restarts.
            exact: The model computes in float32 on a CPU, so results must agree closely.
            groups: The number of replica groups that the job is configured with.
            supervised: Something starts this group again after it exits.
        """
        self.mode, self.interval = config.rerun_mode, config.rerun_interval
        self.validates = self.mode == "validate_results"
        self.scale, self.case = Scale(config.suspect_gradient_factor), Case()
        self.inner: InnerSteps | None = None
        """In semi-sync training, this group's report on its inner steps. The trainer sets it before
        each all-reduce of a window."""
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
        self._errors: Counter[int] = Counter()
        """This process's transient errors so far, by step. Each report includes the count, so that
        the ledger can tell a new error from a report that was sent twice."""

    def begin(self, batch: tuple[Version, int, str], quorum: Quorum) -> None:
        """Start an attempt, and discard the evidence if the batch or the quorum's members have
        changed.

        `batch` is the version of the weights, the batch's id, and the batch's digest.
        """
        _, _, self._digest = batch
        key = (batch, quorum.members)
        if key != self.case.key:
            self.case = Case(key, suspicions=self.case.suspicions)
        if quorum.participants > 1:
            self._has_peers, self._waiting_since_s = True, math.inf

    def columns(self, groups: int) -> int:
        """Return the length of `row` in a quorum of this many groups."""
        return len(Column) + groups * COLUMNS

    def shares(self, step: int, groups: int, rank: int, update: int = 0) -> list[int]:
        """Return the shares that the group with this quorum rank must compute besides its own.

        These are the disputed shares, if there are any. Otherwise, if `recovery.rerun_mode` is on,
        it is the share of the previous group in the quorum, every `rerun_interval` steps.
        """
        dispute = self.case.disputes.get(update)
        if dispute and dispute.shares:
            return [share for share in dispute.shares if share != rank]
        if self.mode == "disabled" or groups < 2 or step % self.interval:
            return []
        return [(rank - 1) % groups]

    def row(
        self, groups: int, computed: Mapping[int, Fingerprint], sum_square: float
    ) -> np.ndarray:
        """Return this rank's cells of the table: the `Column` values, and then a fingerprint for
        each share.

        `computed` has the shares that this group has computed. `sum_square` is the squared norm of
        this rank's gradient shards after the all-reduce.
        """
        inner = self.inner or InnerSteps()
        cells = np.zeros((groups, COLUMNS))
        for share, result in computed.items():
            cells[share] = result.row()
        head = [self.case.tables, self.scale.usual, sum_square, inner.norm, inner.erred]
        return np.concatenate([head, cells.reshape(-1)])

    def limit(self, norms: Sequence[float] = ()) -> float:
        """Return the gradient norm from which a result for the current batch is suspicious.

        A large norm that a second computation has confirmed raises this limit for the batch.
        """
        return max(self.scale.limit(norms), 2 * self.case.genuine)

    def compare(self, quorum: Quorum, table: np.ndarray, update: int = 0) -> Ruling:
        """Compare all groups' results of one attempt, and rule whether the step may be committed.

        The shares are checked first, and then the all-reduced gradients. Every rank of the group
        must call this, because each tensor-parallel rank has a table of its own, and the tables are
        combined.

        Args:
            quorum: The groups that took part.
            table: This guard's columns, with the shape [groups, data-parallel ranks, columns].
            update: The index of the optimizer update within the batch.
        """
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
        """Refuse an absurdly large gradient `norm` if this group is alone, so that another process
        computes the gradient before it is used.

        The group waits for a lost peer to return, which is the best check. Failing that, it
        restarts, and its new process repeats the computation. The ruling is empty if the norm may
        be used. Every rank of the group must call this.
        """
        if quorum.participants > 1 or not self.scale.is_absurd(norm, self.case.genuine):
            return Ruling()
        return self.link.ask(lambda: self._wait_for_peer() or self._ask_for_successor(norm))

    def count_error(self, step: int, what: str) -> bool:
        """Report a transient error of this group to the ledger, and return whether the group has
        now made too many.

        Every rank of the group must call this.
        """

        def request() -> bool:
            try:
                return self._client.erred(step, f"computed {what}", self._errors[step] - 1)
            except RoleUnreachable:
                # The wrong result was discarded, so the step can go on without the ledger's count.
                return False

        self._errors[step] += 1
        return self.link.ask(request)

    def on_commit(self) -> Case:
        """Learn the usual norm from the committed batch, and return the evidence (`Case`) from all
        attempts at it. The next batch starts without evidence."""
        self.scale.learn([norm for of_update in self.case.norms.values() for norm in of_update])
        closed, self.case = self.case, Case()
        return closed

    def _take_in(self, head: np.ndarray, results: Results) -> None:
        """Update this group's state from the table, so that all groups judge from the same evidence
        and usual norm."""
        # The groups' counts of comparisons differ if one group has missed an attempt's results. Its
        # evidence is then incomplete, so all groups discard theirs.
        if np.ptp(head[:, Column.TABLES]):
            self.case = Case(self.case.key, suspicions=self.case.suspicions)
        self.case.tables += 1
        pairs = ((a, b) for by in results.values() for a in by.values() for b in by.values())
        self.case.difference = max([self.case.difference, *(a.difference(b) for a, b in pairs)])
        self.scale.usual = float(head[:, Column.USUAL].max())

    def _compare_shares(
        self, quorum: Quorum, first: _Dispute, results: Results, norms: list[float], update: int
    ) -> Ruling:
        """Settle the previous attempt's dispute, `first`, and open a new one for the shares that
        are in doubt now.

        `norms` has the gradient norm that each group has computed for its own share.
        """
        case = self.case
        case.norms[update] = norms
        findings = judge(first.results, results, self.limit(norms))
        shares = disputed(results) if self.validates or first.shares else []
        # A lone group can compare its second result only with its own first one, so any finding
        # means that those two results differ.
        contradicts_itself = len(norms) == 1 and bool(findings)
        agreed = [] if contradicts_itself else [s for s in first.shares if s not in shares]
        largest = max((norms[s] for s in agreed), default=0.0)
        # An implausible norm that the second computation has reproduced is accepted as real, unless
        # it is not finite, or another process must first confirm it.
        if largest >= self.limit(norms):
            ruling = self.second_opinion(quorum, largest)
            if ruling.dispute or math.isinf(largest):
                case.disputes[update] = _Dispute(results, agreed)
                return replace(ruling, findings=findings)
            case.genuine = largest
        # Of the implausible shares, only the worst is recomputed, because its verdict often settles
        # the others.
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
        """Turn the groups' reports on their semi-sync inner steps into findings. This refuses
        nothing, because each group has already discarded its bad results."""
        self.case.norms[0] = head[:, Column.INNER_NORM].tolist()
        what = "implausible numbers in an inner step, which were discarded"
        erred = np.flatnonzero(head[:, Column.INNER_ERROR]).tolist()
        return Ruling([_transient(group, what) for group in erred])

    def _compare_sums(
        self, quorum: Quorum, first: _Dispute, sums: np.ndarray, norms: list[float], update: int
    ) -> Ruling:
        """Check the all-reduce: dispute the step if a group's summed gradient has a norm that the
        shares' `norms` rule out."""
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
        """Return a ruling that makes this lone group wait for a peer, or None if the job has no
        peers or the wait has lasted too long."""
        self._waiting_since_s = min(self._waiting_since_s, clock.now())
        waited_s = clock.now() - self._waiting_since_s
        if not self._has_peers or waited_s >= self._patience_s:
            return None
        return Ruling(dispute=NO_PEER, pause_s=min(1.0 + waited_s / 2, 10.0))

    def _ask_for_successor(self, norm: float) -> Ruling:
        """Return a ruling that restarts this group, so that a new process computes the absurd
        `norm` again.

        The ruling is empty if the group cannot restart, or if the ledger finds that the batch
        explains the norm.
        """
        try:
            if not self._can_restart or self._client.confirms(self._digest, norm, in_words(norm)):
                return Ruling()
        except RoleUnreachable as e:
            return Ruling(dispute=str(e), pause_s=1.0)
        cause = f"no other group can check {in_words(norm)}, so a new process computes it again"
        return Ruling(dispute=cause, restart=True)
