"""Brings a replica group into step with the others, and handles its refused attempts.

`loop.py` calls this to load a state when the process starts, to join each quorum, and to catch up
by a heal or a restore when the group is behind.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.journal.checkpoints import CheckpointDamaged
from torchtitan_rl_ft.journal.client import BeginAnswer
from torchtitan_rl_ft.journal.messages import Donor
from torchtitan_rl_ft.journal.protocol import CheckpointRef
from torchtitan_rl_ft.journal.records import Decision
from torchtitan_rl_ft.trainer.diagnostics.flight_record import FlightRecord
from torchtitan_rl_ft.trainer.errors import HealFailed, JobFailed, NumericStop, TooManyRefusals
from torchtitan_rl_ft.trainer.guards.numeric import NumericGuards
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.trainer.replica.group import Heal, Quorum, ReplicaGroup, trainer_name
from torchtitan_rl_ft.trainer.replica.lost_members import LostMembers
from torchtitan_rl_ft.trainer.step.attempt import Refusal, Result, Work
from torchtitan_rl_ft.trainer.step.ledger import DEAD_GROUPS_DEADLINE_S, RETRY_DELAY_S, GroupLedger

logger = logging.getLogger(__name__)

# A heal whose transfer is shorter than this never gets a warning about its speed.
SLOW_HEAL_S = 1.0
# The guards refuse an attempt in order to compute a suspicious result again. This many such
# refusals of one batch do not count as retries, which is more than any verdict needs.
FREE_REFUSALS = 16


def _ask_briefly(groups: Callable[[float], set[int]]) -> set[int]:
    try:
        return groups(DEAD_GROUPS_DEADLINE_S)
    except (RoleUnreachable, RoleRefused, JobFailed):
        return set()


@dataclass(kw_only=True)
class Recovery:
    """Restores, heals and retries on behalf of one replica group.

    All ranks of the group make the same calls, except for `dead_groups` and `absent_groups`.
    """

    restore: Callable[[CheckpointRef | None], None]
    """Loads a checkpoint, or the initial weights if it is given None. It raises CheckpointDamaged
    if the checkpoint's files are damaged."""

    group: ReplicaGroup
    ledger: GroupLedger
    guards: NumericGuards
    flight: FlightRecord | None
    # The last refused attempt is identified by its step, its batch id and its quorum's members.
    _last_refusal: tuple[int, int, list[str]] | None = None
    # This counts the consecutive refusals of one batch by the same members, for the limit
    # `max_commit_retries`.
    _refusals: int = 0
    # This counts the refusals that the guards asked for in order to recompute a result. They do not
    # count towards `max_commit_retries`.
    _free_refusals: int = 0
    # The members of a refused attempt are kept until the next quorum, whose event names the groups
    # that have left.
    _refused_members: list[str] = field(default_factory=list)
    # This becomes True once this process has been in a quorum. A heal before that means a restart,
    # and a later heal means that the group fell behind.
    _joined: bool = False
    # This is False if `attach` has skipped loading the weights, because it expects a heal.
    _loaded: bool = True

    def __post_init__(self) -> None:
        self.state = self.ledger.state
        self.link = self.ledger.link
        self.phases = self.ledger.phases
        self.events = self.ledger.events

    def attach(self, *, may_skip: bool = False) -> None:
        """Register with the ledger, and load the checkpoint or the initial weights that it names.

        If a checkpoint turns out to be damaged, the ledger names an earlier one. With `may_skip`,
        nothing is loaded if a heal from a live group is expected to overwrite the state anyway.
        """
        self.phases.enter("attach")
        warned = Once()
        while True:
            answer = self.ledger.attach()
            for reason in answer.skipped:
                if warned.first(reason):
                    logger.info("checkpoint skipped: %s", reason)
                    ev.emit(self.events, ev.Warn, cause=f"checkpoint skipped: {reason}")
            if may_skip and answer.heals:
                self._loaded = False
                return
            if self._try_restore(answer.checkpoint):
                return

    def load_if_skipped(self) -> None:
        """Load the initial weights now, if `attach` skipped that for a heal that never came.

        Call this before the state is used. No heal comes if the run has gone back to step 0.
        """
        if not self._loaded and self.state.step == 0:
            self._try_restore(None)

    def heal_while_idle(self, donor: Donor) -> None:
        """Fetch the state of a group that is waiting for its batch, outside of any quorum.

        A failed transfer leaves the tensors undefined. This group then loads a valid state with
        `attach`, and heals in the next quorum. Raises HealFailed if the donor is lost without
        closing its connection.
        """
        assert self.group.idle_heal is not None
        self.phases.enter("quorum")

        def is_lost() -> bool:
            members = {"donor": donor.replica_id}
            own_id = self.group.replica_id
            return bool(LostMembers(None, self.dead_groups).among(members, own_id, math.inf))

        with self.group.hooks.around_heal():
            transfer = self.group.idle_heal.fetch(donor, self.link, is_lost)
        if transfer is None:
            self.attach()
        else:
            load_s = time.monotonic() - transfer.started_s - transfer.seconds
            heal = Heal(transfer.source, transfer.n_bytes, 0.0, transfer.seconds, load_s)
            self._report_heal(heal, from_step=0)
        self.group.set_step(self.state.step, self.state.batches_committed)

    def form_quorum(self, *, force_heal: bool) -> Quorum:
        """Join the next quorum, and heal from a peer if this group is behind.

        `force_heal` makes the group heal whatever its step, because its weights belong to another
        history.

        Raises:
            HealFailed: If the peer's state could not be fetched.
            Preempted: If the job is told to exit meanwhile.
        """
        if force_heal:
            self.request_heal()
        self.phases.enter("quorum")
        from_step = self.state.step
        try:
            quorum = self.group.start_quorum()
        except preemption.Preempted:
            # `check` is a collective. The ranks that did get their quorum call it below, so this
            # rank must call it too.
            preemption.check(self.link)
            raise
        if quorum.must_heal and quorum.heal is None:
            error = self.group.errored()
            raise HealFailed(f"could not fetch the state of a peer: {error}") from error
        preemption.check(self.link)
        if quorum.heal is not None:
            self._report_heal(quorum.heal, from_step)
            self._warn_if_slow(quorum.heal)
        self._joined = True
        present = {trainer_name(m) for m in quorum.members}
        left = [name for name in map(trainer_name, self._refused_members) if name not in present]
        extra: dict[str, Any] = {"left": left} if left else {}
        self._refused_members = []
        ev.emit(
            self.events,
            ev.Quorum,
            step=self.state.step + 1,
            quorum_id=quorum.quorum_id,
            participants=quorum.participants,
            rank=quorum.rank,
            members=quorum.replica_names,
            **extra,
        )
        return quorum

    def request_heal(self) -> None:
        """Tell torchft that this group is at step 0, so that the next quorum heals it, and no peer
        heals from it."""
        self.group.set_step(0)

    def catch_up(self, answer: BeginAnswer) -> None:
        """Act on the ledger's answer when it has not let this group train.

        The group requests a heal, restores a checkpoint or just waits, and then tries again.
        """
        if answer.decision is Decision.HEAL:
            self.request_heal()
        elif answer.decision is Decision.RESTORE and self._try_restore(answer.checkpoint):
            self.group.set_step(self.state.step, self.state.batches_committed)
        time.sleep(RETRY_DELAY_S)

    def handle_refusal(self, work: Work, result: Result) -> None:
        """Report a refused attempt. The loop then tries the step again, unless this method raises.

        Raises:
            WrongResult: If the guards have found that this group computes wrong results.
            SecondOpinionNeeded: If a new process must compute this step again.
            NumericStop: If the ledger stops the run, because the batch stays non-finite.
            TooManyRefusals: If the same groups have refused this batch too often.
        """
        self._report_refusal(work, result)
        if self.flight is not None and result.collective_failed:
            self.flight.write_in_background()
        self.guards.on_refusal(work.step, work.quorum, result.comparison)
        if result.kind is Refusal.RECALL:
            # The ledger interrupts a batch for a new group at most once, so this refusal need not
            # count towards the limit on retries.
            return
        pause_s = result.comparison.ruling.pause_s
        if pause_s:
            # The guards wait for a peer or the ledger to check a suspicious gradient. That wait
            # does not count as a retry.
            time.sleep(pause_s)
            return
        # The counts of refusals start over when the members change, so that a group that keeps
        # joining and failing cannot use up the healthy groups' retries. torchft's own counter
        # ignores the members.
        refusal = (work.step, work.batch.batch_id, work.quorum.members)
        if refusal != self._last_refusal:
            self._last_refusal = refusal
            self._refusals = 0
            self._free_refusals = 0
        if result.comparison.arbitrating and self._free_refusals < FREE_REFUSALS:
            self._free_refusals += 1
            return
        if self.link.broadcast(result.numeric):
            action = self.ledger.report_non_finite(work.step, work.batch.batch_id, result.cause)
            if action == "stop":
                raise NumericStop(f"step {work.step}: {result.cause}")
            # The ledger limits the refusals for non-finite values, so they are not counted here.
            return
        self._count_refusal(work.step, work.quorum.members, result.cause)

    def dead_groups(self) -> set[int]:
        """Ask the ledger for the replica ids of dead groups. Return an empty set if it does not
        answer.

        This is no collective: each rank waits for the other groups in a process group of its own,
        and so must ask for itself.
        """
        return _ask_briefly(self.ledger.client.dead_groups)

    def absent_groups(self) -> set[int]:
        """Like `dead_groups`, for all groups that a collective would wait for in vain."""
        return _ask_briefly(self.ledger.client.absent_groups)

    def _count_refusal(self, step: int, members: list[str], cause: str) -> None:
        """Count a refusal, and raise TooManyRefusals once the retries are used up."""
        self._refusals += 1
        limit = self.group.config.max_commit_retries
        if self._refusals > limit:
            raise TooManyRefusals(
                f"step {step} was refused {self._refusals} times by the same {len(members)} "
                f"group(s); last cause: {cause}. The limit is fault_tolerance.max_commit_retries = "
                f"{limit}"
            )

    def _try_restore(self, checkpoint: CheckpointRef | None) -> bool:
        """Load a checkpoint, or the initial weights if it is None. If the checkpoint is damaged,
        tell the ledger and return False."""
        self.phases.enter("attach")
        try:
            self.restore(checkpoint)
        except CheckpointDamaged as e:
            assert checkpoint is not None
            self.ledger.report_damaged(checkpoint.path, str(e))
            return False
        self._loaded = True
        return True

    def _report_refusal(self, work: Work, result: Result) -> None:
        """Emit the event of a refused attempt, which names the members that are known to be
        dead."""
        members = work.quorum.members
        self._refused_members = members
        dead = {f"trainer-{replica_id}" for replica_id in self.ledger.dead_groups()}
        failing = [name for name in map(trainer_name, members) if name in dead]
        ev.emit(
            self.events,
            ev.Refuse,
            step=work.step,
            cause=result.cause,
            batch=work.batch.batch_id,
            members=members,
            failing=failing,
        )
        who = ", ".join(failing) or "no group known to be dead"
        logger.warning("step %d refused: %s: %s", work.step, who, result.cause)

    def _report_heal(self, heal: Heal, from_step: int) -> None:
        """Emit the event of a heal, and warn if this group fell behind without a restart."""
        ev.emit(
            self.events,
            ev.Heal,
            step=self.state.step,
            from_step=from_step,
            source=heal.source,
            bytes=heal.n_bytes,
            quorum_s=round(heal.quorum_s, 4),
            transfer_s=round(heal.transfer_s, 4),
            load_s=round(heal.load_s, 4),
            restarted=not self._joined,
        )
        missed = self.state.step - from_step
        if self._joined and from_step > 0 and missed > 0:
            cause = (
                f"trainer-{self.group.config.replica_id} missed {missed} step(s) and healed "
                "without a restart; if that repeats, look for a slow host, or raise "
                "fault_tolerance.join_timeout_ms (recovery.allowed_stall_s if the group was set "
                "aside)"
            )
            ev.emit(self.events, ev.Warn, step=self.state.step, cause=cause)

    def _warn_if_slow(self, heal: Heal) -> None:
        """Warn if the transfer took more of a heal's time than `fault_tolerance.heal_warn_share`
        allows."""
        limit = self.group.config.heal_warn_share
        if heal.transfer_s > SLOW_HEAL_S and heal.transfer_share > limit:
            size_mb = heal.n_bytes / 1e6
            cause = (
                f"slow heal: the transfer of {size_mb:.1f} MB from {heal.source} took "
                f"{heal.transfer_s:.1f} s ({size_mb / heal.transfer_s:.1f} MB/s), "
                f"{heal.transfer_share:.0%} of the heal "
                f"(fault_tolerance.heal_warn_share = {limit:g})"
            )
            ev.emit(self.events, ev.Warn, step=self.state.step, cause=cause)
