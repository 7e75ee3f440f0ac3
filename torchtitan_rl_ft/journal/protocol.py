"""The exactly-once commit protocol, as pure functions that `ledger.py` applies.

Each sealed batch is trained exactly once in the history that leads to the current weights. torchft
alone cannot guarantee this. Each replica group votes on a step by itself, so groups can disagree,
and torchft heals towards the largest step number, whichever weights it stands for. The ledger is
therefore the authority on history.

Terms:

* A `Version` names weights by their step and history id, a hash over all commits up to that step.
* The *chain* is the sequence of commits that the ledger has accepted. The *tip* is its last
  version.
* The *plan* assigns a sealed batch to each step. The *head* is the batch of the step after the tip.
* A *member* is a trainer process. It keeps its last commit record, the *tail*, with its weights;
  healing and checkpoints copy both.
* A *duty* is work that one group does for all: to publish or to save a version. It is leased, so
  another group takes it over if its holder dies.

A new trainer calls `attach` to learn what to load. Then, in every step, each group

1. waits in `next` until the head is sealed,
2. joins torchft's quorum, which heals groups that are behind (attendance.py keeps it complete),
3. presents its version and tail to `begin`, and trains only if the answer is GO,
4. all-reduces, votes, steps the optimizer and derives the new history id; the ledger then compares
   the groups' checksums (replicas.py),
5. reports the commit. The first report extends the chain, an equal one confirms it, and any other
   is refused.

`begin` resolves every failure by comparing the caller's version with the chain:

* One step past the tip, with a tail that continues it: the report was lost. Adopt the tail; GO.
* At the tip: GO.
* Behind, and a live member is ahead: WAIT until the quorum heals the caller.
* Behind, and all later weights died with their trainers: rewind the chain to the caller; GO. The
  later commits are superseded but the plan stays, so the same batches are trained again. A caller
  with the initial weights, or whose next batch was freed, gets RESTORE of the newest checkpoint.
* Not on the chain (a fork): HEAL from a live member that is, or else RESTORE.

Liveness decides only who waits for whom. Safety rests on history ids alone; quorum ids cannot
provide it, because they start over when the lighthouse restarts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from torchtitan_rl_ft.journal.records import GENESIS, CommitRecord, Decision
from torchtitan_rl_ft.version import Version

PUBLISH, SAVE = "publish", "save"
COPY = "copy"
"""Write a version for the engines on the group's own node. It has no lease: nobody takes over."""


@dataclass(frozen=True, slots=True)
class BatchRef:
    batch_id: int
    digest: str


@dataclass(frozen=True)
class CheckpointRef:
    step: int
    token: str
    path: str

    @property
    def version(self) -> Version:
        return Version(self.step, self.token)


@dataclass(frozen=True)
class MemberView:
    """A trainer process. `state` is None until it reports to this incarnation of the ledger."""

    uuid: str
    alive: bool
    state: Version | None = None


OutcomeKind = Literal["done", "failed", "drained", "requeue", "left"]


@dataclass(frozen=True)
class Outcome:
    kind: OutcomeKind
    reason: str


@dataclass(frozen=True)
class LedgerView:
    """The state of the ledger that the decisions depend on."""

    history_ids: Sequence[str] = (GENESIS,)  # of the chain, by step
    plan: Mapping[int, BatchRef] = field(default_factory=dict)  # by step, also after the tip
    members: Iterable[MemberView] = ()
    checkpoints: Sequence[CheckpointRef] = ()  # newest first
    why_incomplete: Callable[[CheckpointRef], str | None] = lambda checkpoint: None  # reads files
    freed_through: int = 0  # the batches up to this step are freed
    known_history: bool = False  # a step was committed, even if it was superseded later
    outcome: Outcome | None = None

    @property
    def tip(self) -> Version:
        return Version(len(self.history_ids) - 1, self.history_ids[-1])

    @property
    def head(self) -> BatchRef | None:
        """The batch to train next, once it is sealed."""
        return self.plan.get(len(self.history_ids))

    def on_chain(self, version: Version) -> bool:
        return (
            version.step < len(self.history_ids)
            and self.history_ids[version.step] == version.history_id
        )

    def others(self, uuid: str) -> list[MemberView]:
        return [m for m in self.members if m.alive and m.uuid != uuid]


@dataclass(frozen=True)
class Adopt:
    """Append a commit whose report was lost."""

    record: CommitRecord


@dataclass(frozen=True)
class Rewind:
    """Supersede all commits after `to_step`; their batches stay planned."""

    to_step: int


Effect = Adopt | Rewind


@dataclass(frozen=True)
class BeginAnswer:
    decision: Decision
    reason: str
    batch: BatchRef | None = None  # GO
    checkpoint: CheckpointRef | None = None  # RESTORE; None: the initial weights
    outcome: OutcomeKind | None = None  # STOP
    effects: tuple[Effect, ...] = ()  # the ledger writes these to the journal before it answers


def _stop(outcome: OutcomeKind, reason: str, effects: tuple[Effect, ...] = ()) -> BeginAnswer:
    return BeginAnswer(Decision.STOP, reason, outcome=outcome, effects=effects)


# begin --------------------------------------------------------------------------------------


def decide_begin(
    view: LedgerView, uuid: str, version: Version, tail: CommitRecord | None
) -> BeginAnswer:
    """Decide whether the member `uuid`, which holds `version`, may train the next batch."""
    if tail is not None and tail.version == version and continues_tip(view, tail):
        return _go(view, version.step + 1, "a lost report was adopted", (Adopt(tail),))
    if view.outcome is not None:
        return _stop(view.outcome.kind, view.outcome.reason)
    if not view.on_chain(version):
        return _off_chain(view, uuid, version)
    if version.step == view.tip.step:
        return _go(view, version.step + 1, "at the tip")
    if ahead := members_ahead(view, uuid, version.step):
        return BeginAnswer(
            Decision.WAIT,
            f"{ahead[0].uuid} is alive and ahead of step {version.step}: heal from it",
        )
    if version.fresh:
        return _fresh_and_alone(view)
    return _behind_and_alone(view, version)


def continues_tip(view: LedgerView, record: CommitRecord) -> bool:
    """Whether `record` commits the head batch on top of the tip."""
    return record.parent == view.tip and view.head == BatchRef(record.batch_id, record.digest)


def members_ahead(view: LedgerView, uuid: str, step: int) -> list[MemberView]:
    """Other live members that hold, or may hold, a version of this history after `step`.

    This includes a member that has not reported since the ledger started, and one just past the
    tip, whose report may be in flight.
    """

    def ahead(version: Version) -> bool:
        return version.step > step and (view.on_chain(version) or version.step == view.tip.step + 1)

    return [m for m in view.others(uuid) if m.state is None or ahead(m.state)]


def donors(view: LedgerView, uuid: str) -> list[MemberView]:
    """Other live members from which a trainer of another history can heal. torchft sends no state
    of step 0."""

    def usable(version: Version) -> bool:
        return view.on_chain(version) and not version.fresh

    return [m for m in view.others(uuid) if m.state is None or usable(m.state)]


SUPERSEDED = "step {step} of a superseded history"


def newest_complete(view: LedgerView) -> tuple[CheckpointRef | None, list[str]]:
    """The newest loadable checkpoint of this history, and why each newer one was skipped."""
    skipped = []
    for checkpoint in view.checkpoints:
        if not view.on_chain(checkpoint.version):
            skipped.append(f"{checkpoint.path}: {SUPERSEDED.format(step=checkpoint.step)}")
        elif checkpoint.step < view.freed_through:
            skipped.append(f"{checkpoint.path}: the batches after step {checkpoint.step} are freed")
        elif why := view.why_incomplete(checkpoint):
            skipped.append(f"{checkpoint.path}: {why}")
        else:
            return checkpoint, skipped
    return None, skipped


def _go(view: LedgerView, step: int, reason: str, effects: tuple[Effect, ...] = ()) -> BeginAnswer:
    if view.outcome is not None:
        return _stop(view.outcome.kind, view.outcome.reason, effects)
    batch = view.plan.get(step)
    if batch is None:
        return BeginAnswer(
            Decision.WAIT, f"the batch of step {step} is not sealed yet", effects=effects
        )
    return BeginAnswer(Decision.GO, reason, batch, effects=effects)


def _off_chain(view: LedgerView, uuid: str, version: Version) -> BeginAnswer:
    what = f"{version} is not in the ledger's history"
    if candidates := donors(view, uuid):
        return BeginAnswer(Decision.HEAL, f"{what}: heal from {candidates[0].uuid}")
    if not view.known_history and not any(m.state == view.tip for m in view.others(uuid)):
        return _stop(
            "failed",
            f"{what}, which is empty: this trainer belongs to another run, or this run's journal "
            "was lost",
        )
    return _restore(view, what)


def _fresh_and_alone(view: LedgerView) -> BeginAnswer:
    """Rewind to the initial weights only if no checkpoint can be loaded."""
    answer = _restore(view, "no live trainer holds this history")
    if answer.decision is Decision.RESTORE and answer.checkpoint is None:
        why = "no live trainer holds this history and no checkpoint is complete: replaying the run"
        return _go(view, 1, why, (Rewind(0),))
    return answer


def _behind_and_alone(view: LedgerView, version: Version) -> BeginAnswer:
    why = f"no live trainer holds a step after {version.step}"
    if version.step < view.freed_through:
        return _restore(view, f"{why}, and the batches after it are freed")
    return _go(view, version.step + 1, why, (Rewind(version.step),))


def _restore(view: LedgerView, why: str) -> BeginAnswer:
    checkpoint, skipped = newest_complete(view)
    if checkpoint is not None:
        reason = f"{why}: load {checkpoint.path}"
        return BeginAnswer(Decision.RESTORE, "; ".join([reason, *skipped]), checkpoint=checkpoint)
    if view.freed_through > 0:
        text = (
            f"{why}, no checkpoint can be loaded, and the batches up to step "
            f"{view.freed_through} are freed, so the run cannot be replayed"
        )
        return _stop("failed", "; ".join([text, *skipped]))
    return BeginAnswer(Decision.RESTORE, "; ".join([f"{why}: load the initial weights", *skipped]))


# attach -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class AttachAnswer:
    """What a new trainer loads. With "fresh" it loads the initial weights and heals in a quorum.

    `skipped` says why newer checkpoints were not chosen. With `heals`, a live member holds trained
    weights, so the initial ones are needed only if that member is lost.
    """

    start: Literal["fresh", "restore"]
    checkpoint: CheckpointRef | None = None
    skipped: tuple[str, ...] = ()
    heals: bool = False


def decide_attach(view: LedgerView, uuid: str) -> AttachAnswer:
    """Name a checkpoint only if no live member holds a trained version of this history."""
    if view.tip.step == 0 or members_ahead(view, uuid, 0):
        return AttachAnswer("fresh")
    checkpoint, skipped = newest_complete(view)
    if checkpoint is None:
        return AttachAnswer("fresh", None, tuple(skipped))
    return AttachAnswer("restore", checkpoint, tuple(skipped))


def why_not_restorable(view: LedgerView, version: Version) -> str:
    """Empty if a trainer can continue from a memory snapshot of `version`."""
    if not view.on_chain(version):
        return "it is not in the ledger's history"
    if version.step < view.freed_through:
        return "the batches after it are freed"
    return ""


# committed ----------------------------------------------------------------------------------

CommitStatus = Literal["committed", "confirmed", "refused"]


def decide_commit(view: LedgerView, record: CommitRecord) -> tuple[CommitStatus, str]:
    """The first report of the next step commits it, and an equal report confirms it."""
    if view.on_chain(record.version):
        return "confirmed", "already committed"
    if continues_tip(view, record):
        return "committed", "continues the tip"
    if record.step != view.tip.step + 1:
        return "refused", f"the ledger is at step {view.tip.step}, but this is step {record.step}"
    if record.prev_token != view.tip.history_id:
        return "refused", f"it continues {record.parent}, but the tip is {view.tip}"
    return "refused", f"batch {record.batch_id} is not the batch of step {record.step}"


# next ---------------------------------------------------------------------------------------


def decide_next(view: LedgerView, step: int) -> BatchRef | None:
    """The batch that a trainer at `step` may prefetch; None if it must keep waiting.

    A trainer that is behind waits for the head too, because it will heal. In two cases the trainer
    must proceed to `begin` although the head is not sealed. If it is past the tip, `begin` adopts
    its lost report. If all members at the tip died before they published it, no batch will be
    sealed for that policy, so `begin` must rewind or restore.
    """
    if step > view.tip.step:
        return view.plan.get(step + 1) or view.head
    if view.head is None and view.tip.step > 0 and not tip_is_held(view):
        return view.plan[view.tip.step]
    return view.head


def tip_is_held(view: LedgerView) -> bool:
    """Whether a live member holds, or may hold, the tip or the step after it."""
    return any(
        m.state is None or m.state == view.tip or m.state.step == view.tip.step + 1
        for m in view.members
        if m.alive
    )


def must_heal(view: LedgerView, version: Version) -> bool:
    """Whether `version` is of another history, so that peers must not heal from it.

    torchft heals towards the largest step, so a trainer that missed a rewind would spread its
    superseded weights. A version just past the tip is left to `begin`, which checks its tail.
    """
    return not view.on_chain(version) and version.step != view.tip.step + 1


# duties -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class DutyView:
    """A duty that was granted before."""

    holder: str
    holder_alive: bool
    lease_left_s: float
    done: bool

    @property
    def free(self) -> bool:
        return not self.done and (not self.holder_alive or self.lease_left_s <= 0)


def decide_duty(
    view: LedgerView, kind: str, version: Version, uuid: str, duty: DutyView | None
) -> tuple[bool, str]:
    """Grant a duty to one member at a time, until it finishes, dies or its lease expires."""
    if kind not in (PUBLISH, SAVE):
        return False, f"no such duty: {kind}"
    if not view.on_chain(version):
        return False, f"{version} is not in the ledger's history"
    if kind == PUBLISH and version != view.tip:
        return False, f"outdated: the ledger is at step {view.tip.step}"
    if kind == SAVE and view.outcome is not None and version != view.tip and tip_is_held(view):
        return False, f"the run ends at step {view.tip.step}, which another group holds"
    if duty is None:
        return True, "granted"
    if duty.done:
        return False, "done"
    if duty.holder == uuid:
        return True, "held by the caller"
    if duty.free:
        why = "its lease expired" if duty.holder_alive else "it is dead"
        return True, f"taken over from {duty.holder}: {why}"
    return False, f"held by {duty.holder}"


def publish_due(view: LedgerView, version: Version, uuid: str, duty: DutyView | None) -> bool:
    """Whether to offer the publish duty to the waiting member `uuid`, which holds `version`.

    The duty's own holder gets the offer too: if it waits for a batch, its publish has failed.
    """
    if version != view.tip or (duty is not None and duty.done):
        return False
    return duty is None or duty.free or duty.holder == uuid


# refused ------------------------------------------------------------------------------------

RefusedAction = Literal["retry", "drop", "stop"]


@dataclass(frozen=True)
class Refusals:
    """How often each member refused one batch on numeric grounds while `members` was unchanged."""

    batch_id: int = 0
    members: frozenset[str] = frozenset()
    counts: Mapping[str, int] = field(default_factory=dict)


def decide_refused(
    before: Refusals,
    *,
    batch_id: int,
    uuid: str,
    members: frozenset[str],
    numeric: bool,
    limit: int,
    at_limit: Literal["drop", "stop"],
) -> tuple[Refusals, RefusedAction, str]:
    """Decide what follows when a group did not commit `batch_id`.

    Only numeric causes count towards `limit`. The count restarts when the live members change, so
    that a group that keeps joining and failing cannot end the healthy ones.
    """
    if before.batch_id != batch_id or before.members != members:
        before = Refusals(batch_id, members)
    if not numeric:
        return before, "retry", "not a numeric cause"
    count = before.counts.get(uuid, 0) + 1
    after = Refusals(batch_id, members, {**before.counts, uuid: count})
    if count < limit:
        return after, "retry", f"numeric refusal {count} of {limit}"
    return after, at_limit, f"batch {batch_id} was refused {count} times on numeric grounds"


def State(step: int, token: str) -> Version:
    """The released spelling of `Version`, for callers of `LedgerClient`."""
    return Version(step, token)
