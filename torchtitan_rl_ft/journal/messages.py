"""Requests and responses of the ledger's HTTP routes, shared by `client.py` and `service.py`.

A client repeats a request until it gets a response, so every route is idempotent.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Struct

from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.batch_records import Place
from torchtitan_rl_ft.journal.protocol import (
    CheckpointRef,
    CommitStatus,
    OutcomeKind,
    RefusedAction,
)
from torchtitan_rl_ft.journal.records import CommitRecord, Decision, Member
from torchtitan_rl_ft.journal.specimens import Question, Scores, Specimen

Step = Annotated[int, msgspec.Meta(ge=0)]


class MemberRequest(Struct):
    member: Member


class VersionRequest(MemberRequest):
    """A request about the version that the member holds."""

    step: Step
    history_id: str = msgspec.field(name="token")

    @property
    def version(self) -> Version:
        return Version(self.step, self.history_id)


class AttachResponse(Struct, omit_defaults=True):
    """`protocol.AttachAnswer`, and the tip."""

    start: Literal["fresh", "restore"]
    checkpoint: CheckpointRef | None
    skipped: tuple[str, ...]
    tip: Version
    heals: bool = False


class RestorableRequest(Struct):
    versions: list[Version]  # of memory snapshots


class RestorableResponse(Struct):
    objections: list[str]  # for each version; empty if it can be loaded
    tip: Version


class NextQuery(Struct):
    step: Step
    timeout_s: float = 0.0
    uuid: str = ""
    history_id: str = msgspec.field(name="token", default="")


class AbsentQuery(Struct):
    replica_id: int


class NextBatch(Struct, frozen=True, tag_field="status", tag="ready"):
    """The wire form of `client.Ready`."""

    step: int
    batch_id: int
    digest: str
    heal: bool


class Donor(Struct, frozen=True):
    """An idle group that holds the tip."""

    replica_id: int
    step: int
    addresses: tuple[str, ...]  # by rank


class ExportOrder(Struct, frozen=True):
    """Write the files of an export into this empty folder."""

    folder: str
    adapter: bool = False  # only the LoRA adapter


class Offer(Struct, frozen=True, omit_defaults=True, tag_field="status", tag="waiting"):
    """These duties are due before the next batch. Ask `duty` for one, do it, and wait again.
    `progressed` says that rollout received samples since the caller was last told so. With a
    `donor`, the caller should heal now; no batch is handed out until it asks again. The same
    holds for a `question`, which it should answer with `scored`."""

    duties: tuple[str, ...]
    progressed: bool = False
    donor: Donor | None = None
    question: Question | None = None
    export: ExportOrder | None = None  # only if the query has `exports`


class Stop(Struct, frozen=True, tag_field="status", tag="stop"):
    """The run is over, or the caller's replica group must leave it."""

    outcome: OutcomeKind
    reason: str


NextResponse = NextBatch | Offer | Stop


class QuorumRequest(MemberRequest):
    key: str  # names this quorum, and is equal in all of its members
    replica_ids: list[int]


class QuorumResponse(Struct):
    complete: bool


class BeginRequest(VersionRequest):
    participants: int
    quorum_id: int
    tail: CommitRecord | None = None
    keeps_gradients: bool = False  # for the retry, if this attempt loses a member


class BeginResponse(Struct):
    """The wire form of `protocol.BeginAnswer`."""

    decision: Decision
    reason: str
    batch_id: int | None
    digest: str | None
    checkpoint: CheckpointRef | None
    outcome: OutcomeKind | None


class CommitRequest(MemberRequest):
    record: CommitRecord
    metrics: dict[str, Any]


class CommitAnswer(Struct, frozen=True, omit_defaults=True):
    status: CommitStatus
    reason: str
    duties: tuple[str, ...]  # granted to the caller
    save_due: bool = False  # by recovery.checkpoint_interval_in_mins


class CompareRequest(VersionRequest):
    """A group's checksums after an update (replicas.py)."""

    checksums: dict[str, int]  # by tensor
    parent: str  # a digest of the weights that gave all of its gradients; empty if none did
    doubted: bool  # the update has failed the group's own check
    platform: str
    participants: int
    patience_s: float  # how long to wait for the other participants
    rehearsed: bool = False  # the group has computed the update twice
    at_exit: bool = False  # a second comparison of this version, for a save off the interval
    rank_digests: list[str] = []  # of each rank's own checksums


class CorruptRequest(MemberRequest):
    step: Step
    tensor: str
    rank: int
    cause: str
    inherited: bool  # the state was corrupt when it arrived in a heal


class ErrorRequest(MemberRequest):
    """A group has computed a wrong result once (group_errors.py)."""

    step: Step
    cause: str
    earlier: int = 0  # errors that the same guard has found in this process and step


NOT_FINITE = 1e300  # stands for such a norm in JSON
INNER_NORM = "rerun/inner_grad_norm"  # a metric of semi-sync training


class OpinionRequest(MemberRequest):
    """A lone group has computed an absurd gradient twice (group_errors.py)."""

    digest: str  # of the batch
    norm: float
    cause: str


class Answer(Struct):
    yes: bool


class Ruling(Struct, frozen=True):
    """What a group does with its state."""

    drop: bool = False
    leave: bool = False  # the fault is persistent
    cause: str = ""
    careful_until: int = 0  # up to this step, the group computes each update twice


class CompareResponse(Struct):
    ruling: Ruling | None  # None: ask again


class DutyRequest(VersionRequest):
    kind: str


class DutyResponse(Struct):
    granted: bool
    reason: str


class DutyDoneRequest(DutyRequest):
    result: dict[str, Any]  # PublishResult or SaveResult, by `kind`


class PublishResult(Struct):
    version: int


class SaveResult(Struct):
    path: str


class DutyDoneResponse(Struct):
    removable: list[str]  # checkpoint folders that the caller may remove


class UnusableRequest(MemberRequest):
    path: str
    reason: str


HEARTBEAT_S = 2.0


class HeartbeatRequest(VersionRequest):
    phase: str
    addresses: tuple[str, ...] = ()  # at which its ranks serve their state while it is idle


class HeartbeatResponse(Struct, omit_defaults=True):
    recalled: bool = False  # from its current attempt (late_shares.py)


class RefusedRequest(MemberRequest):
    batch_id: int
    cause: str
    numeric: bool
    attempt: str = ""  # unique per refusal, so that a repeated request counts once
    step: int | None = None


class RefusedResponse(Struct):
    action: RefusedAction


class OriginsRequest(Struct):
    batch_id: int


class ObjectionRequest(OriginsRequest):
    specimens: list[Specimen]
    excess: str


class ScoredRequest(MemberRequest):
    question_id: str
    scores: Scores


class ExportResult(Struct, frozen=True):
    error: str = ""  # empty if all files are durable
    engine_dtype: str | None = None  # as serving has told the trainers


class ExportedRequest(MemberRequest):
    order: ExportOrder
    result: ExportResult


class RecordsRequest(Struct):
    places: list[Place]


class ExitRequest(Struct):
    reason: str
    replica_id: int | None = None  # of the group that was told to end; None: the whole job


class ExitResponse(Struct):
    action: Literal["exit", "leave"]


NOTICE_POLL_S = 3.0


class ExitNotice(Struct):
    reason: str  # why the whole job was asked to exit; empty if it was not


class Epochs(Struct):
    epochs: list[str]


class LeaveRequest(Struct):
    route = "/v1/ledger/leave"
    answer = object

    replica_id: int
    reason: str
