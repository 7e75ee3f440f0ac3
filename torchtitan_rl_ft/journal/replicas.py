"""Compares the replica groups' checksums after each update, and decides which groups drop their
state.

All groups apply the same update to the same weights, so their checksums must be equal. A group
reports its commit, publishes and saves only after this comparison. If the groups differ:

* If a majority agrees, the groups outside it drop their state and heal. If their gradients may have
  come from wrong weights, all groups drop their state.
* Without a majority, all groups drop their state, which opens a *dispute*. To `protocol.py` that is
  the loss of all trainers, so they load the newest checkpoint, and the ledger rewinds. When they
  reach the disputed step again, its checksums show which group was wrong.

Only the counts of errors survive a restart of the ledger. A restart during a dispute can therefore
leave the wrong group unnamed, or cost another rewind.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness.thresholds import CAREFUL_STEPS, MAX_ERRORS
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.group_errors import UNKNOWN, GroupErrors
from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.messages import CompareRequest, CorruptRequest, ErrorRequest, Ruling
from torchtitan_rl_ft.journal.records import INITIAL, Member

KEPT_ROUNDS = 4
# A fault in one parameter can change three tensors: the parameter and AdamW's two moments.
TENSORS_PER_PARAMETER = 3


@dataclass
class _Round:
    """The comparison of the groups' checksums for one version.

    Attributes:
        until_s: When the wait for missing reports ends.
        reports: Each member's checksums, by uuid.
        rulings: Each member's answer, by uuid. It is empty until the comparison is made.
    """

    until_s: float
    reports: dict[str, CompareRequest] = field(default_factory=dict)
    rulings: dict[str, Ruling] = field(default_factory=dict)


@dataclass(frozen=True)
class _Dispute:
    """A difference between groups that had no majority. It stays open while the groups rewind and
    train `step` again."""

    step: int
    reports: Sequence[CompareRequest]
    since_s: float


@dataclass(frozen=True)
class _Finding:
    """What a fault event says about a corrupt state: its step, tensor and rank, and the cause."""

    step: int
    tensor: str
    cause: str
    rank: int | None = None

    @classmethod
    def of(cls, reports: Sequence[CompareRequest], evidence: str) -> _Finding:
        tensor = differing(r.checksums for r in reports)[0]
        return cls(
            reports[0].step,
            tensor,
            f"{_describe(reports)}; {evidence}",
            _first_differing_rank(reports),
        )


class Replicas:
    """Finds the replica groups whose training state is corrupt, and answers each group with a
    `Ruling`: to keep its state, to drop it, or also to leave the job.

    The ledger owns this object, and tells it when a member attaches, waits or begins an attempt. A
    comparison thus waits only for the members that can still report.
    """

    def __init__(
        self,
        members: Members,
        errors: GroupErrors,
        events: EventSink,
        on_drop: Callable[[str], None],
    ) -> None:
        """Start without any comparison. `on_drop` will be called with the uuid of each member that
        must drop its state."""
        self._members = members
        self._clock = members.clock
        self._events = events
        self._errors = errors
        self._on_drop = on_drop
        self._rounds: dict[tuple[Version, bool], _Round] = {}
        # This holds the version of each member that is not in an attempt, by uuid. A comparison of
        # another version does not wait for such a member.
        self._idle_with: dict[str, Version] = {}
        # A member that must drop its state is listed here until it asks for a batch again.
        self._dropped: dict[str, Ruling] = {}
        # This holds the step of each group's last error, by replica id, to notice errors in
        # consecutive steps.
        self._last_error_step: dict[int, int] = {}
        self._dispute: _Dispute | None = None
        self._careful_until = 0
        # This is set once unlike hardware explains a difference, which ends all comparisons between
        # groups.
        self._rounding_differs = False
        # A rehearsal computes an update a second time, to check it. If the optimizer's update of
        # one parameter depends on others, rehearsals fail in healthy groups too. This flag is then
        # cleared, so that a failed rehearsal alone blames no group.
        self._trusts_rehearsals = True

    def attaches(self, uuid: str) -> None:
        """Record a member that has not loaded its training state yet, and forget those that the
        ledger no longer lists."""
        for by_uuid in (self._idle_with, self._dropped):
            for gone in [u for u in by_uuid if u not in self._members]:
                del by_uuid[gone]
        self._idle_with[uuid] = INITIAL

    def waits(self, uuid: str, version: Version) -> None:
        """Record that the member waits for a batch with the weights `version`. Any reload of its
        state has therefore ended."""
        self._idle_with[uuid] = version
        self._dropped.pop(uuid, None)

    def begins(self, uuid: str) -> None:
        """Record that the member begins an attempt, and so may soon send checksums."""
        self._idle_with.pop(uuid, None)

    def is_reloading(self, uuid: str) -> bool:
        """Return whether the member has dropped a corrupt state, and has not loaded another yet."""
        return uuid in self._dropped

    def corrupt(self, report: CorruptRequest) -> Ruling:
        """Handle a group's report that its own state no longer matches its checksums.

        The ruling always tells the group to drop its state. If the fault recurs, the group must
        also leave the job.
        """
        member, cause = report.member, report.cause
        if member.uuid in self._dropped:
            return self._dropped[member.uuid]
        if report.inherited:
            # The state arrived corrupt in a heal, so this group is not blamed. If the group that
            # sent the state is at fault, and not the transfer, that group's own check will report
            # it.
            ev.emit(self._events, ev.Warn, cause=f"{_name(member)}: {cause}", step=report.step)
            return self._drop(member, cause)
        return self._blame(member, _Finding(report.step, report.tensor, cause, report.rank))

    def compare(self, report: CompareRequest, *, committed: bool) -> Ruling | None:
        """Add one group's checksums to the comparison of their version, and return that group's
        ruling.

        The result is None while another group's checksums are still awaited. `committed` says that
        the ledger has accepted this version already. Then no other group is awaited, except in the
        comparison for a save off the interval.
        """
        uuid = report.member.uuid
        key = (report.version, report.at_exit)
        round_ = self._rounds.setdefault(key, _Round(self._clock() + report.patience_s))
        if len(self._rounds) > KEPT_ROUNDS:
            del self._rounds[next(iter(self._rounds))]
        round_.reports[uuid] = report
        if not round_.rulings:
            may_wait = report.at_exit or not committed
            if may_wait and self._awaits_peer(round_, report):
                return None
            round_.rulings = self._rule_on_all(list(round_.reports.values()))
        elif uuid not in round_.rulings:
            round_.rulings[uuid] = self._rule_on_latecomer(round_, report)
        return round_.rulings[uuid]

    def close_dispute(self) -> None:
        """End the open dispute (a difference between groups without a majority), if there is one,
        and report that it is not known which group was wrong."""
        dispute = self._dispute
        if dispute is not None:
            finding = _Finding.of(dispute.reports, "it is not known which was wrong")
            self._emit(ev.Verdict.UNDECIDED, [r.member for r in dispute.reports], finding)

    def _awaits_peer(self, round_: _Round, report: CompareRequest) -> bool:
        """Return whether the comparison should wait for a live group that has not sent its
        checksums, but may hold this version."""
        if len(round_.reports) >= report.participants or self._clock() >= round_.until_s:
            return False
        unreported = self._members.living() - round_.reports.keys() - self._dropped.keys()
        for uuid in unreported:
            may_hold_version = self._idle_with.get(uuid, report.version) == report.version
            if may_hold_version and self._members.responsive(uuid):
                return True
        return False

    def _rule_on_all(self, reports: list[CompareRequest]) -> dict[str, Ruling]:
        """Compare the groups' checksums, and return each group's ruling, by uuid."""
        step = reports[0].step
        tensors = differing(r.checksums for r in reports)
        # Handle the case that every group computed the update twice, and got two different results.
        # If several groups' checksums still agree, their second computations (the rehearsals) are
        # wrong, not their updates. A single group is blamed.
        if not tensors and all(r.rehearsed and r.doubted for r in reports):
            if len(reports) > 1:
                self._trusts_rehearsals = False
            if self._trusts_rehearsals:
                cause = f"two computations of the update of step {step} differ"
                member = reports[0].member
                return {member.uuid: self._blame(member, _Finding(step, "update", cause))}
        if not tensors or self._is_rounding(reports, tensors):
            kept = {r.member.uuid: self._keep() for r in reports}
            return kept | self._settle_dispute(reports)
        # The groups differ. For the next steps they compute each update twice, so that a group can
        # notice its own error.
        self._careful_until = step + CAREFUL_STEPS
        trusted = _trusted_reports(reports, tensors)
        if not trusted:
            return self._rewind_all(reports)
        # The summed gradient is sound only if all groups computed it from the same weights.
        same_parent = all(r.parent and r.parent == trusted[0].parent for r in reports)
        rulings = {}
        for r in reports:
            if r not in trusted:
                rulings[r.member.uuid] = self._blame_dissenter(r, trusted)
            elif same_parent:
                rulings[r.member.uuid] = self._keep()
            else:
                cause = f"step {step} may hold gradients of another group's wrong weights"
                rulings[r.member.uuid] = self._drop(r.member, cause)
        return rulings

    def _rule_on_latecomer(self, round_: _Round, report: CompareRequest) -> Ruling:
        """Rule on a group whose checksums arrive after the other groups have got their rulings, and
        have acted on them."""
        kept = [round_.reports[u] for u, ruling in round_.rulings.items() if not ruling.drop]
        if not kept:
            return self._drop(report.member, f"the other groups differ after step {report.step}")
        if self._rounding_differs or not differing([kept[0].checksums, report.checksums]):
            return self._keep()
        if len(kept) > 1:
            return self._blame_dissenter(report, kept)
        cause = f"{_describe([*kept, report])}, but one was too late to keep it from committing"
        ev.emit(self._events, ev.Warn, cause=cause, step=report.step)
        # Nothing shows which of the two groups is wrong. The comparison after their next common
        # step finds the difference again.
        return self._keep()

    def _is_rounding(self, reports: Sequence[CompareRequest], tensors: Sequence[str]) -> bool:
        """Return whether unlike hardware, and not a fault, explains why the groups differ in
        `tensors`.

        That is assumed if the groups on each kind of hardware agree with each other, and the
        difference shows in many tensors or comes back after a rewind. From then on, the result is
        always True.
        """
        platforms = sorted({r.platform for r in reports})
        systematic = len(tensors) > TENSORS_PER_PARAMETER or self._dispute is not None
        same_doubts = len({r.doubted for r in reports}) == 1
        explained = same_doubts and all(_agree_on(platform, reports) for platform in platforms)
        if not self._rounding_differs and systematic and explained:
            self._rounding_differs = True
            self._dispute = None
            self._careful_until = 0
            cause = (
                f"{_describe(reports)}. They run on unlike hardware ({'; '.join(platforms)}), "
                "which may round differently, so this job no longer compares them with each other"
            )
            ev.emit(self._events, ev.Warn, cause=cause, step=reports[0].step)
        return self._rounding_differs

    def _rewind_all(self, reports: Sequence[CompareRequest]) -> dict[str, Ruling]:
        """Open a dispute, and have all groups drop their state, so that they go back to the last
        checkpoint.

        If too many rewinds have failed to show which group is wrong, all groups must also exit.
        """
        step = reports[0].step
        cause = _describe(reports)
        since_s = self._clock() if self._dispute is None else self._dispute.since_s
        self._dispute = _Dispute(step, reports, since_s)
        hopeless = self._errors.one_erred(cause)
        if hopeless:
            cause += (
                f", and {MAX_ERRORS - 1} rewinds did not show which is wrong. Test their hardware, "
                "or add a third group. If your optimizer is not deterministic, set "
                "recovery.check_replica_state = false"
            )
        if hopeless or reports[0].at_exit:
            self.close_dispute()
        else:
            warning = f"{cause}; all groups rewind to the last checkpoint"
            ev.emit(self._events, ev.Warn, cause=warning, step=step)
        return {r.member.uuid: self._drop(r.member, cause, leave=hopeless) for r in reports}

    def _settle_dispute(self, reports: Sequence[CompareRequest]) -> dict[str, Ruling]:
        """Report which groups were wrong in an earlier difference without a majority (the open
        dispute), once its step has been trained again.

        The new checksums count only if several groups agree on them, or one group has computed the
        update twice. If they equal one side's earlier checksums, the other side was wrong. Returns
        the rulings for the groups that must leave because of that error.
        """
        dispute = self._dispute
        repeated = reports[0]
        if dispute is None or repeated.step < dispute.step:
            return {}
        wrong = [r.member for r in dispute.reports if differing([r.checksums, repeated.checksums])]
        verified = len(reports) > 1 or repeated.rehearsed
        one_was_right = len(wrong) < len(dispute.reports)
        rulings = {}
        if verified and one_was_right:
            finding = _Finding.of(dispute.reports, "a rewind gave another group's result")
            for member in wrong:
                too_many_errors = self._count_error(member, finding)
                if too_many_errors and any(r.member == member for r in reports):
                    rulings[member.uuid] = self._blame(member, finding)
                else:
                    self._emit(ev.Verdict.TRANSIENT, [member], finding)
        self.close_dispute()
        return rulings

    def _blame_dissenter(self, wrong: CompareRequest, trusted: Sequence[CompareRequest]) -> Ruling:
        """Blame a group whose checksums differ from those of the `trusted` groups."""
        evidence = "failed its own check of the update" if wrong.doubted else "is outvoted"
        return self._blame(wrong.member, _Finding.of([*trusted, wrong], f"this one {evidence}"))

    def _blame(self, member: Member, finding: _Finding) -> Ruling:
        """Report that the member's state is corrupt, and have the member drop it.

        The fault is persistent, and the member must leave, if the group's previous error was at
        most one step away, or if the group errs during a dispute or has made too many errors in
        all.
        """
        last_step = self._last_error_step.get(member.replica_id)
        erred_just_before = last_step is not None and abs(finding.step - last_step) <= 1
        recurs = self._dispute is not None or erred_just_before
        too_many_errors = self._count_error(member, finding)
        persistent = too_many_errors or recurs
        verdict = ev.Verdict.PERSISTENT if persistent else ev.Verdict.TRANSIENT
        self._emit(verdict, [member], finding)
        if persistent:
            # The group leaves, and the process that replaces it must not inherit its errors.
            del self._last_error_step[member.replica_id]
            self._errors.settle(_name(member))
        return self._drop(member, finding.cause, leave=persistent)

    def _count_error(self, member: Member, finding: _Finding) -> bool:
        """Count an error of the member's group, and return whether the group has now made too
        many."""
        self._last_error_step[member.replica_id] = finding.step
        return self._errors.erred(ErrorRequest(member, finding.step, finding.cause))

    def _emit(self, verdict: ev.Verdict, members: Sequence[Member], finding: _Finding) -> None:
        """Emit the fault event that gives the verdict on `members`. Any verdict also ends the open
        dispute."""
        dispute, self._dispute = self._dispute, None
        if verdict is not ev.Verdict.UNDECIDED:
            self._errors.settle(UNKNOWN)
        ev.emit(
            self._events,
            ev.Fault,
            phase=ev.Symptom.WRONG_STATE,
            verdict=verdict,
            parts=sorted(map(_name, members)),
            groups=sorted(f"torchtitan_ft_{m.replica_id:05d}" for m in members),
            step=finding.step,
            subject=finding.tensor,
            rank=finding.rank,
            cause=finding.cause,
            lost_s=0.0 if dispute is None else round(self._clock() - dispute.since_s, 3),
        )

    def _keep(self) -> Ruling:
        return Ruling(careful_until=self._careful_until)

    def _drop(self, member: Member, cause: str, *, leave: bool = False) -> Ruling:
        """Record that the member holds no trained state any more, release its duties, and return
        the ruling that tells it to drop its state."""
        self._members.holds(member, INITIAL, "attach")
        self._members.set_busy(member.uuid, not leave)
        ruling = Ruling(drop=True, leave=leave, cause=cause, careful_until=self._careful_until)
        self._dropped[member.uuid] = ruling
        self._on_drop(member.uuid)
        return ruling


def differing(checksums: Iterable[Mapping[str, int]]) -> list[str]:
    """Return the names of the tensors whose checksums are not equal in all of `checksums`. A name
    that is missing from any of them is ignored."""
    first, *others = checksums
    if all(other == first for other in others):
        return []
    shared = (name for name in first if all(name in other for other in others))
    return [name for name in shared if any(other[name] != first[name] for other in others)]


def _agree_on(platform: str, reports: Sequence[CompareRequest]) -> bool:
    """Return whether all groups that run on the hardware `platform` have equal checksums."""
    return not differing(r.checksums for r in reports if r.platform == platform)


def _trusted_reports(
    reports: Sequence[CompareRequest], tensors: Sequence[str]
) -> list[CompareRequest]:
    """Return the reports that are taken to be right, when the groups differ in `tensors`.

    Groups with equal checksums form a camp. The camp with the majority is right. Without a
    majority, a camp is right if it is the only one in which no group has failed its own check of
    the update. Otherwise the result is empty.
    """
    camps = defaultdict(list)
    for report in reports:
        camps[tuple(report.checksums[name] for name in tensors)].append(report)
    largest = max(camps.values(), key=len)
    if len(largest) * 2 > len(reports):
        return largest
    sure = [camp for camp in camps.values() if not any(r.doubted for r in camp)]
    return sure[0] if len(sure) == 1 else []


def _describe(reports: Sequence[CompareRequest]) -> str:
    first, *more = differing(r.checksums for r in reports)
    tensors = f"{first} and {len(more)} more tensor(s)" if more else first
    rank = _first_differing_rank(reports)
    where = "" if rank is None else f" on rank {rank}"
    return f"replica groups differ in {tensors}{where} after step {reports[0].step}"


def _first_differing_rank(reports: Sequence[CompareRequest]) -> int | None:
    """Return the first rank whose shards differ between the groups.

    The result is None if the groups have not all hashed the same tensors, because their ranks'
    digests are then not comparable.
    """
    if any(r.checksums.keys() != reports[0].checksums.keys() for r in reports):
        return None
    by_rank = zip(*(r.rank_digests for r in reports), strict=False)
    return next((rank for rank, digests in enumerate(by_rank) if len(set(digests)) > 1), None)


def _name(member: Member) -> str:
    return f"trainer-{member.replica_id}"
