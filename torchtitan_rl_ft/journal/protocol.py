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
* A batch is *freed*, or deleted, once a checkpoint covers it. The chain cannot be rewound past it.

A new trainer calls `attach` to learn what to load. Then, in every step, each group

1. waits in `next` until the head is sealed,
2. joins torchft's quorum, which heals groups that are behind (attendance.py keeps it complete),
3. presents its version and tail to `begin`, and trains only if the answer is GO,
4. all-reduces, votes, steps the optimizer and derives the new history id; the ledger then compares
   the groups' checksums (replicas.py),
5. reports the commit. The first report extends the chain, an equal one confirms it, and any other
   is refused.

`begin` resolves every failure by comparing the caller's version with the chain:

* If the caller is one step past the tip, and its tail continues the tip, its report was lost. The
  ledger *adopts* the tail as the next commit, and answers GO.
* If the caller is at the tip, the answer is GO.
* If the caller is behind and a live member is ahead, it must WAIT until the quorum heals it.
* If the caller is behind, and all later weights died with their trainers, the ledger *rewinds* the
  chain to the caller, and answers GO. The later commits are superseded but the plan stays, so the
  same batches are trained again. A caller that has the initial weights, or whose next batch was
  freed, must RESTORE the newest checkpoint instead.
* If the caller is not on the chain, it must HEAL from a live member that is, or else RESTORE.

Liveness decides only who waits for whom. Safety rests on history ids alone; quorum ids cannot
provide it, because they start over when the lighthouse restarts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.records import GENESIS, CommitRecord, Decision

PUBLISH, SAVE = "publish", "save"
COPY = "copy"
"""The duty to write a version that another group publishes, for the engines on this group's own
node. No other group takes this duty over if its holder dies."""


@dataclass(frozen=True, slots=True)
class BatchRef:
    """Names a sealed batch by its id and the SHA-256 digest of its bytes."""

    batch_id: int
    digest: str


@dataclass(frozen=True)
class CheckpointRef:
    """Names a checkpoint folder and the weights in it. `token` is their history id."""

    step: int
    token: str
    path: str

    @property
    def version(self) -> Version:
        return Version(self.step, self.token)


@dataclass(frozen=True)
class MemberView:
    """What the ledger knows about one trainer process.

    `state` is the version of its weights. It is None if the ledger has restarted, and has not heard
    from the process since.
    """

    uuid: str
    alive: bool
    state: Version | None = None


OutcomeKind = Literal["done", "failed", "drained", "requeue", "left"]


@dataclass(frozen=True)
class Outcome:
    """How and why the run has ended."""

    kind: OutcomeKind
    reason: str


@dataclass(frozen=True)
class LedgerView:
    """The state of the ledger that the decisions of this module depend on.

    Attributes:
        history_ids: The history id of each step of the chain, starting at step 0.
        plan: The sealed batch of each step, including the steps that are not trained yet.
        members: The known trainer processes, dead or alive.
        checkpoints: The reported checkpoints, newest first.
        why_incomplete: Reads a checkpoint's files, and returns why it cannot be loaded, or None.
        freed_through: The batches of all steps up to this one are deleted.
        known_history: Whether any step was ever committed, even if a rewind superseded it later.
        outcome: How the run has ended, or None while it continues.
    """

    history_ids: Sequence[str] = (GENESIS,)
    plan: Mapping[int, BatchRef] = field(default_factory=dict)
    members: Iterable[MemberView] = ()
    checkpoints: Sequence[CheckpointRef] = ()
    why_incomplete: Callable[[CheckpointRef], str | None] = lambda checkpoint: None
    freed_through: int = 0
    known_history: bool = False
    outcome: Outcome | None = None

    @property
    def tip(self) -> Version:
        return Version(len(self.history_ids) - 1, self.history_ids[-1])

    @property
    def head(self) -> BatchRef | None:
        """The batch to train next, once it is sealed."""
        return self.plan.get(len(self.history_ids))

    def on_chain(self, version: Version) -> bool:
        """Return whether `version` is one of the accepted commits, or the initial weights."""
        return (
            version.step < len(self.history_ids)
            and self.history_ids[version.step] == version.history_id
        )

    def others(self, uuid: str) -> list[MemberView]:
        """Return the live members other than `uuid`."""
        return [m for m in self.members if m.alive and m.uuid != uuid]


@dataclass(frozen=True)
class Adopt:
    """Tells the ledger to append a commit that a group has made, but whose report was lost."""

    record: CommitRecord


@dataclass(frozen=True)
class Rewind:
    """Tells the ledger to supersede all commits after `to_step`. Their batches stay in the plan,
    and are trained again."""

    to_step: int


Effect = Adopt | Rewind


@dataclass(frozen=True)
class BeginAnswer:
    """The ledger's answer to a group that asks whether it may train.

    Attributes:
        decision: What the group must do.
        reason: Why, for logs and events.
        batch: With GO, the batch to train.
        checkpoint: With RESTORE, the checkpoint to load. None stands for the initial weights.
        outcome: With STOP, how the run has ended.
        effects: The changes that the ledger writes to the journal before it answers.
    """

    decision: Decision
    reason: str
    batch: BatchRef | None = None
    checkpoint: CheckpointRef | None = None
    outcome: OutcomeKind | None = None
    effects: tuple[Effect, ...] = ()


def _stop(outcome: OutcomeKind, reason: str, effects: tuple[Effect, ...] = ()) -> BeginAnswer:
    return BeginAnswer(Decision.STOP, reason, outcome=outcome, effects=effects)


# Rules for `begin`: whether a group may train -----------------------------------------------


def decide_begin(
    view: LedgerView, uuid: str, version: Version, tail: CommitRecord | None
) -> BeginAnswer:
    """Decide whether the member `uuid`, which holds `version`, may train the next batch.

    `tail` is the record of the member's last commit. The module's docstring lists the cases.
    """
    if tail is not None and tail.version == version and continues_tip(view, tail):
        return _go(view, version.step + 1, "a lost report was adopted", (Adopt(tail),))
    if view.outcome is not None:
        return _stop(view.outcome.kind, view.outcome.reason)
    if not view.on_chain(version):
        return _off_chain(view, uuid, version)
    if version.step == view.tip.step:
        return _go(view, version.step + 1, "at the tip")
    ahead = members_ahead(view, uuid, version.step)
    if ahead:
        return BeginAnswer(
            Decision.WAIT,
            f"{ahead[0].uuid} is alive and ahead of step {version.step}: heal from it",
        )
    if version.fresh:
        return _fresh_and_alone(view)
    return _behind_and_alone(view, version)


def continues_tip(view: LedgerView, record: CommitRecord) -> bool:
    """Return whether `record` is the commit that comes next: it trains the next planned batch on
    the weights of the newest commit."""
    return record.parent == view.tip and view.head == BatchRef(record.batch_id, record.digest)


def members_ahead(view: LedgerView, uuid: str, step: int) -> list[MemberView]:
    """Return the other live members that hold, or may hold, this history's weights of a step after
    `step`.

    Two kinds of member count although their weights are uncertain: one that has not reported since
    the ledger started, and one that is one step past the newest commit, whose report may still be
    in flight.
    """

    def ahead(version: Version) -> bool:
        return version.step > step and (view.on_chain(version) or version.step == view.tip.step + 1)

    return [m for m in view.others(uuid) if m.state is None or ahead(m.state)]


def donors(view: LedgerView, uuid: str) -> list[MemberView]:
    """Return the other live members from which a trainer with weights of another history can heal.

    A member at step 0 does not count, because torchft sends no state of that step.
    """

    def usable(version: Version) -> bool:
        return view.on_chain(version) and not version.fresh

    return [m for m in view.others(uuid) if m.state is None or usable(m.state)]


SUPERSEDED = "step {step} of a superseded history"


def newest_complete(view: LedgerView) -> tuple[CheckpointRef | None, list[str]]:
    """Return the newest loadable checkpoint of this history, or None, and the reason why each newer
    checkpoint was skipped."""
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
    """Answer GO with the batch of `step`, unless the run has ended or that batch is not sealed."""
    if view.outcome is not None:
        return _stop(view.outcome.kind, view.outcome.reason, effects)
    batch = view.plan.get(step)
    if batch is None:
        return BeginAnswer(
            Decision.WAIT, f"the batch of step {step} is not sealed yet", effects=effects
        )
    return BeginAnswer(Decision.GO, reason, batch, effects=effects)


def _off_chain(view: LedgerView, uuid: str, version: Version) -> BeginAnswer:
    """Answer a member whose weights are not in the ledger's history.

    The member heals from a peer if it can, and loads a checkpoint otherwise. If the ledger has no
    history at all, and no peer has the initial weights, the answer is STOP: the member belongs to
    another run, or this run's journal was lost.
    """
    what = f"{version} is not in the ledger's history"
    candidates = donors(view, uuid)
    if candidates:
        return BeginAnswer(Decision.HEAL, f"{what}: heal from {candidates[0].uuid}")
    if not view.known_history and not any(m.state == view.tip for m in view.others(uuid)):
        return _stop(
            "failed",
            f"{what}, which is empty: this trainer belongs to another run, or this run's journal "
            "was lost",
        )
    return _restore(view, what)


def _fresh_and_alone(view: LedgerView) -> BeginAnswer:
    """Answer a member that has the initial weights, when no live member has trained ones.

    The member loads the newest checkpoint. Only if no checkpoint can be loaded does the ledger
    rewind to step 0.
    """
    answer = _restore(view, "no live trainer holds this history")
    if answer.decision is Decision.RESTORE and answer.checkpoint is None:
        why = "no live trainer holds this history and no checkpoint is complete: rewind to step 0"
        return _go(view, 1, why, (Rewind(0),))
    return answer


def _behind_and_alone(view: LedgerView, version: Version) -> BeginAnswer:
    """Answer a member that is behind, when no live member holds a later step.

    The ledger rewinds to the member's step. If the batches after that step are deleted, they cannot
    be trained again, and the member must load a checkpoint instead.
    """
    why = f"no live trainer holds a step after {version.step}"
    if version.step < view.freed_through:
        return _restore(view, f"{why}, and the batches after it are freed")
    return _go(view, version.step + 1, why, (Rewind(version.step),))


def _restore(view: LedgerView, why: str) -> BeginAnswer:
    """Tell a member to load the newest checkpoint, or else the initial weights.

    The answer is STOP if neither works: no checkpoint can be loaded, and the first batches are
    deleted, so training cannot start over.
    """
    checkpoint, skipped = newest_complete(view)
    if checkpoint is not None:
        reason = f"{why}: load {checkpoint.path}"
        return BeginAnswer(Decision.RESTORE, "; ".join([reason, *skipped]), checkpoint=checkpoint)
    if view.freed_through > 0:
        text = (
            f"{why}, no checkpoint can be loaded, and the batches up to step "
            f"{view.freed_through} are freed, so they cannot be trained again"
        )
        return _stop("failed", "; ".join([text, *skipped]))
    return BeginAnswer(Decision.RESTORE, "; ".join([f"{why}: load the initial weights", *skipped]))


# Rules for `attach`: what a new trainer loads -----------------------------------------------


@dataclass(frozen=True)
class AttachAnswer:
    """Tells a new trainer what to load.

    Attributes:
        start: With "restore", the trainer loads `checkpoint`. With "fresh", it loads the initial
            weights, and a quorum heals it if it is behind.
        checkpoint: The checkpoint to load, with "restore".
        skipped: Why each newer checkpoint was not chosen.
        heals: Whether a live member holds trained weights. The trainer then needs the initial
            weights only if that member is lost before the heal.
    """

    start: Literal["fresh", "restore"]
    checkpoint: CheckpointRef | None = None
    skipped: tuple[str, ...] = ()
    heals: bool = False


def decide_attach(view: LedgerView, uuid: str) -> AttachAnswer:
    """Decide what the new trainer `uuid` loads.

    It loads a checkpoint only if no live member holds trained weights of this history to heal from.
    """
    if view.tip.step == 0 or members_ahead(view, uuid, 0):
        return AttachAnswer("fresh")
    checkpoint, skipped = newest_complete(view)
    if checkpoint is None:
        return AttachAnswer("fresh", None, tuple(skipped))
    return AttachAnswer("restore", checkpoint, tuple(skipped))


def why_not_restorable(view: LedgerView, version: Version) -> str:
    """Return why a trainer cannot continue from a memory snapshot of `version`, or an empty string
    if it can."""
    if not view.on_chain(version):
        return "it is not in the ledger's history"
    if version.step < view.freed_through:
        return "the batches after it are freed"
    return ""


# Rules for `committed`: whether a reported commit counts ------------------------------------

CommitStatus = Literal["committed", "confirmed", "refused"]


def decide_commit(view: LedgerView, record: CommitRecord) -> tuple[CommitStatus, str]:
    """Decide whether a reported commit counts, and return the status with its reason.

    The first report of the next step commits it, an equal report confirms it, and any other report
    is refused.
    """
    if view.on_chain(record.version):
        return "confirmed", "already committed"
    if continues_tip(view, record):
        return "committed", "continues the tip"
    if record.step != view.tip.step + 1:
        return "refused", f"the ledger is at step {view.tip.step}, but this is step {record.step}"
    if record.prev_token != view.tip.history_id:
        return "refused", f"it continues {record.parent}, but the tip is {view.tip}"
    return "refused", f"batch {record.batch_id} is not the batch of step {record.step}"


# Rules for `next`: which batch a waiting trainer gets ---------------------------------------


def decide_next(view: LedgerView, step: int) -> BatchRef | None:
    """Return the batch that a trainer at `step` may prefetch, or None if it must keep waiting.

    That is normally the head, the batch of the step after the newest commit. A trainer that is
    behind waits for the head too, because it will heal. In two cases the trainer gets another batch
    although the head is not sealed, so that it proceeds to `begin`:

    * The trainer is past the newest commit. `begin` then adopts its lost report.
    * All members with the newest weights have died. If those weights were never published, no batch
      will be sampled with them, so `begin` must rewind or restore.
    """
    if step > view.tip.step:
        return view.plan.get(step + 1) or view.head
    if view.head is None and view.tip.step > 0 and not tip_is_held(view):
        return view.plan[view.tip.step]
    return view.head


def tip_is_held(view: LedgerView) -> bool:
    """Return whether a live member holds, or may hold, the weights of the newest commit or of the
    step after it."""
    return any(
        m.state is None or m.state == view.tip or m.state.step == view.tip.step + 1
        for m in view.members
        if m.alive
    )


def must_heal(view: LedgerView, version: Version) -> bool:
    """Return whether `version` belongs to another history, so that its holder must heal, and no
    peer may heal from it.

    torchft heals towards the largest step, so a trainer that missed a rewind would spread its
    superseded weights. A version that is one step past the newest commit may only have a lost
    report; `begin` checks that case.
    """
    return not view.on_chain(version) and version.step != view.tip.step + 1


# Rules for duties: which group publishes or saves -------------------------------------------


@dataclass(frozen=True)
class DutyView:
    """The state of a duty that has been granted: who holds it, and whether it is done."""

    holder: str
    holder_alive: bool
    lease_left_s: float
    done: bool

    @property
    def free(self) -> bool:
        """Whether another member may take over the unfinished duty, because its holder has died or
        its lease has expired."""
        return not self.done and (not self.holder_alive or self.lease_left_s <= 0)


def decide_duty(
    view: LedgerView, kind: str, version: Version, uuid: str, duty: DutyView | None
) -> tuple[bool, str]:
    """Decide whether the member `uuid` gets the duty to publish or to save `version`.

    One member holds a duty at a time, until it finishes, dies, or lets its lease expire. `duty` is
    None if nobody has held this duty yet. Returns whether it is granted, and the reason.
    """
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


FIRST_CLAIM_S = 2.0
"""How far apart the groups may report a commit. One lost packet can delay a request by 1 s."""


def left_to_last_publisher(view: LedgerView, uuid: str, last: str, since_commit_s: float) -> bool:
    """Return whether the member `uuid` must leave the newest commit's publish, which nobody has
    been granted yet, to the member `last` that has published before.

    Only that group's nodes hold the version on which patches are based. It has the first claim for
    a moment, if it can have taken part in the step.
    """
    return since_commit_s < FIRST_CLAIM_S and any(
        m.uuid == last and m.state and view.on_chain(m.state) and m.state.step >= view.tip.step - 1
        for m in view.others(uuid)
    )


def publish_due(view: LedgerView, version: Version, uuid: str, duty: DutyView | None) -> bool:
    """Return whether to offer the publish duty to the waiting member `uuid`, which holds `version`.

    The duty's own holder gets the offer too: if it is waiting for a batch, its publish has failed.
    """
    if version != view.tip or (duty is not None and duty.done):
        return False
    return duty is None or duty.free or duty.holder == uuid


# Rules for `refused`: what follows an attempt that did not commit ---------------------------

RefusedAction = Literal["retry", "drop", "stop"]


@dataclass(frozen=True)
class Refusals:
    """Counts how often each member has refused one batch for a non-finite loss or gradient.

    The counts are valid only while the set of live members equals `members`.
    """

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
    """Decide what follows when the member `uuid` did not commit `batch_id`.

    Only numeric causes, such as a NaN, count towards `limit`. The count restarts when the live
    members change, so that a group that keeps joining and failing cannot make the healthy groups
    reach the limit.

    Returns:
        The new counts, the action ("retry", or `at_limit` once the limit is reached), and the
        reason.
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
