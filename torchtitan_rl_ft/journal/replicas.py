"""Compares the replica groups' checksums after each update, and decides whose state is dropped.

A group reports its commit, publishes and saves only after this comparison. If the groups differ:

* With a majority, the others drop their state and heal. If their gradients may have come from wrong
  weights, all groups drop theirs.
* Without one, all groups drop their state. To `protocol.py` that is the loss of all trainers, so
  they load the newest checkpoint and replay. The replay then names the group that was wrong.

A restarted ledger has only the counts. That can lose the name of a group, or cost another replay.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.journal.group_errors import UNKNOWN, GroupErrors
from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.messages import CompareRequest, CorruptRequest, ErrorRequest, Ruling
from torchtitan_rl_ft.journal.records import INITIAL, Member
from torchtitan_rl_ft.liveness.thresholds import CAREFUL_STEPS, MAX_ERRORS
from torchtitan_rl_ft.version import Version

KEPT_ROUNDS = 4
TENSORS_PER_PARAMETER = 3  # itself and AdamW's two moments


@dataclass
class _Round:
    """The comparison of one version."""

    until_s: float
    reports: dict[str, CompareRequest] = field(default_factory=dict)  # by uuid
    rulings: dict[str, Ruling] = field(default_factory=dict)


@dataclass(frozen=True)
class _Dispute:
    """A difference whose replay is under way."""

    step: int
    reports: Sequence[CompareRequest]
    since_s: float


@dataclass(frozen=True)
class _Finding:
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
    def __init__(
        self,
        members: Members,
        errors: GroupErrors,
        events: EventSink,
        on_drop: Callable[[str], None],
    ) -> None:
        """`on_drop` is called with the uuid of each member that gives up its state."""
        self._members = members
        self._clock = members.clock
        self._events = events
        self._errors = errors
        self._on_drop = on_drop
        self._rounds: dict[tuple[Version, bool], _Round] = {}
        self._idle_with: dict[str, Version] = {}  # the members that are in no attempt
        self._dropped: dict[str, Ruling] = {}  # until the member asks for a batch
        self._last_error_step: dict[int, int] = {}  # the step, by group
        self._dispute: _Dispute | None = None
        self._careful_until = 0
        self._rounding_differs = False
        self._trusts_rehearsals = True  # not so for an optimizer that couples its parameters

    def attaches(self, uuid: str) -> None:
        for by_uuid in (self._idle_with, self._dropped):
            for gone in [u for u in by_uuid if u not in self._members]:
                del by_uuid[gone]
        self._idle_with[uuid] = INITIAL

    def waits(self, uuid: str, version: Version) -> None:
        self._idle_with[uuid] = version
        self._dropped.pop(uuid, None)

    def begins(self, uuid: str) -> None:
        self._idle_with.pop(uuid, None)

    def is_reloading(self, uuid: str) -> bool:
        """Whether the member has dropped its state, and holds no other yet."""
        return uuid in self._dropped

    def corrupt(self, report: CorruptRequest) -> Ruling:
        """Take a group's own finding that its state has changed."""
        member, cause = report.member, report.cause
        if member.uuid in self._dropped:
            return self._dropped[member.uuid]
        if report.inherited:  # the donor reports itself, unless the transfer was at fault
            ev.emit(self._events, ev.Warn, cause=f"{_name(member)}: {cause}", step=report.step)
            return self._drop(member, cause)
        return self._blame(member, _Finding(report.step, report.tensor, cause, report.rank))

    def compare(self, report: CompareRequest, *, committed: bool) -> Ruling | None:
        """The ruling on one group's checksums, or None while those of a peer are awaited.
        `committed`: the version is on the chain already."""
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
        """Report a difference for which no replay has named a group."""
        if (dispute := self._dispute) is not None:
            finding = _Finding.of(dispute.reports, "it is not known which was wrong")
            self._emit(ev.Verdict.UNDECIDED, [r.member for r in dispute.reports], finding)

    def _awaits_peer(self, round_: _Round, report: CompareRequest) -> bool:
        if len(round_.reports) >= report.participants or self._clock() >= round_.until_s:
            return False
        unreported = self._members.living() - round_.reports.keys() - self._dropped.keys()
        for uuid in unreported:
            may_hold_version = self._idle_with.get(uuid, report.version) == report.version
            if may_hold_version and self._members.responsive(uuid):
                return True
        return False

    def _rule_on_all(self, reports: list[CompareRequest]) -> dict[str, Ruling]:
        step = reports[0].step
        tensors = differing(r.checksums for r in reports)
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
        self._careful_until = step + CAREFUL_STEPS
        trusted = _trusted_reports(reports, tensors)
        if not trusted:
            return self._rewind_all(reports)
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
        """The others have acted on their ruling already."""
        kept = [round_.reports[u] for u, ruling in round_.rulings.items() if not ruling.drop]
        if not kept:
            return self._drop(report.member, f"the other groups differ after step {report.step}")
        if self._rounding_differs or not differing([kept[0].checksums, report.checksums]):
            return self._keep()
        if len(kept) > 1:
            return self._blame_dissenter(report, kept)
        cause = f"{_describe([*kept, report])}, but one was too late to keep it from committing"
        ev.emit(self._events, ev.Warn, cause=cause, step=report.step)
        return self._keep()  # their next common step finds it again

    def _is_rounding(self, reports: Sequence[CompareRequest], tensors: Sequence[str]) -> bool:
        """Unlike hardware may round differently. That shows in many tensors, or in each replay."""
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
        step = reports[0].step
        cause = _describe(reports)
        since_s = self._clock() if self._dispute is None else self._dispute.since_s
        self._dispute = _Dispute(step, reports, since_s)
        hopeless = self._errors.one_erred(cause)
        if hopeless:
            cause += (
                f", and {MAX_ERRORS - 1} replays named no group. Test their hardware, or add a "
                "third group. If your optimizer is not deterministic, set "
                "recovery.check_replica_state = false"
            )
        if hopeless or reports[0].at_exit:
            self.close_dispute()
        else:
            warning = f"{cause}; all groups go back to the last checkpoint and replay"
            ev.emit(self._events, ev.Warn, cause=warning, step=step)
        return {r.member.uuid: self._drop(r.member, cause, leave=hopeless) for r in reports}

    def _settle_dispute(self, reports: Sequence[CompareRequest]) -> dict[str, Ruling]:
        """If a verified replay has reproduced one group's bits, the others were wrong. Returns the
        rulings on those that must leave for it."""
        dispute = self._dispute
        repeated = reports[0]
        if dispute is None or repeated.step < dispute.step:
            return {}
        wrong = [r.member for r in dispute.reports if differing([r.checksums, repeated.checksums])]
        verified = len(reports) > 1 or repeated.rehearsed
        one_was_right = len(wrong) < len(dispute.reports)
        rulings = {}
        if verified and one_was_right:
            finding = _Finding.of(dispute.reports, "the replay gave another group's result")
            for member in wrong:
                too_many_errors = self._count_error(member, finding)
                if too_many_errors and any(r.member == member for r in reports):
                    rulings[member.uuid] = self._blame(member, finding)
                else:
                    self._emit(ev.Verdict.TRANSIENT, [member], finding)
        self.close_dispute()
        return rulings

    def _blame_dissenter(self, wrong: CompareRequest, trusted: Sequence[CompareRequest]) -> Ruling:
        evidence = "failed its own check of the update" if wrong.doubted else "is outvoted"
        return self._blame(wrong.member, _Finding.of([*trusted, wrong], f"this one {evidence}"))

    def _blame(self, member: Member, finding: _Finding) -> Ruling:
        """A fault that recurs within a step, or in the replay of a difference, is persistent."""
        last_step = self._last_error_step.get(member.replica_id)
        erred_just_before = last_step is not None and abs(finding.step - last_step) <= 1
        recurs = self._dispute is not None or erred_just_before
        too_many_errors = self._count_error(member, finding)
        persistent = too_many_errors or recurs
        verdict = ev.Verdict.PERSISTENT if persistent else ev.Verdict.TRANSIENT
        self._emit(verdict, [member], finding)
        if persistent:  # its replacement starts with a clean record
            del self._last_error_step[member.replica_id]
            self._errors.settle(_name(member))
        return self._drop(member, finding.cause, leave=persistent)

    def _count_error(self, member: Member, finding: _Finding) -> bool:
        """Returns whether this error is one too many."""
        self._last_error_step[member.replica_id] = finding.step
        return self._errors.erred(ErrorRequest(member, finding.step, finding.cause))

    def _emit(self, verdict: ev.Verdict, members: Sequence[Member], finding: _Finding) -> None:
        """Any verdict ends the dispute."""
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
        self._members.holds(member, INITIAL, "attach")
        self._members.set_busy(member.uuid, not leave)
        ruling = Ruling(drop=True, leave=leave, cause=cause, careful_until=self._careful_until)
        self._dropped[member.uuid] = ruling
        self._on_drop(member.uuid)
        return ruling


def differing(checksums: Iterable[Mapping[str, int]]) -> list[str]:
    """The names that all of `checksums` have, and whose values are not all equal."""
    first, *others = checksums
    if all(other == first for other in others):
        return []
    shared = (name for name in first if all(name in other for other in others))
    return [name for name in shared if any(other[name] != first[name] for other in others)]


def _agree_on(platform: str, reports: Sequence[CompareRequest]) -> bool:
    return not differing(r.checksums for r in reports if r.platform == platform)


def _trusted_reports(
    reports: Sequence[CompareRequest], tensors: Sequence[str]
) -> list[CompareRequest]:
    """The majority, or else the only camp without doubt about its own update, or else nobody."""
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
    """The first rank whose shards differ. None unless all groups have hashed the same tensors."""
    if any(r.checksums.keys() != reports[0].checksums.keys() for r in reports):
        return None
    by_rank = zip(*(r.rank_digests for r in reports), strict=False)
    return next((rank for rank, digests in enumerate(by_rank) if len(set(digests)) > 1), None)


def _name(member: Member) -> str:
    return f"trainer-{member.replica_id}"
