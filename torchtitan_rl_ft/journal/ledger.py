"""The ledger, which decides which batch the trainers train next, and which commits count.

`protocol.py` holds the rules as pure functions, and defines the terms: the *tip* is the newest
committed version, the *head* is the batch to train next, and a *member* is the process of one
replica group. This file applies those rules to the journal and to the live members.

The rollout role owns the only `Ledger`, and calls it on the thread of its event loop. Trainers
reach it through the HTTP routes of `service.py`.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import msgspec

from torchtitan_rl_ft.base.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness import clock, progress
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal import protocol
from torchtitan_rl_ft.journal.attendance import JOIN_TIMEOUT_S, Attendance
from torchtitan_rl_ft.journal.checkpoint_register import CheckpointRegister
from torchtitan_rl_ft.journal.checkpoints import CheckpointFolder
from torchtitan_rl_ft.journal.duties import LEASE_S, Duties
from torchtitan_rl_ft.journal.exits import LEFT, REQUEUE, Exits
from torchtitan_rl_ft.journal.export_duty import ExportDuty
from torchtitan_rl_ft.journal.group_errors import GroupErrors
from torchtitan_rl_ft.journal.group_pace import GroupPace
from torchtitan_rl_ft.journal.joiners import Joiners
from torchtitan_rl_ft.journal.late_shares import LateShares
from torchtitan_rl_ft.journal.members import LIVE_TTL_S, Members, process_gone
from torchtitan_rl_ft.journal.messages import (
    CommitAnswer,
    CompareRequest,
    NextBatch,
    NextResponse,
    Offer,
    PublishResult,
    Ruling,
    SaveResult,
    Stop,
)
from torchtitan_rl_ft.journal.protocol import (
    COPY,
    PUBLISH,
    SAVE,
    Adopt,
    AttachAnswer,
    BatchRef,
    BeginAnswer,
    CheckpointRef,
    LedgerView,
    Outcome,
    OutcomeKind,
    Refusals,
    RefusedAction,
    Rewind,
)
from torchtitan_rl_ft.journal.records import INITIAL, CommitRecord, Decision, Member
from torchtitan_rl_ft.journal.replicas import Replicas
from torchtitan_rl_ft.journal.scoring import Scoring
from torchtitan_rl_ft.journal.step_metrics import Evaluations, StepMetrics
from torchtitan_rl_ft.journal.store import Journal

# A waiting long poll looks again at this interval, so that it notices changes that wake nobody,
# such as the death of a duty's holder.
RECHECK_S = 0.1


class Ledger:
    """Decides which batch the trainers train next and which of their commits count, and records
    both in the journal.

    In each step, a replica group calls `next`, `quorum_formed`, `begin`, `compare` and `committed`,
    in that order. The ledger also chooses the group that publishes or saves a version, and tells
    all groups when the run ends.
    """

    def __init__(
        self,
        journal: Journal,
        *,
        events: EventSink,
        metrics_path: Path,
        why_incomplete: Callable[[CheckpointRef], str | None],
        find_checkpoints: Callable[[], Sequence[CheckpointFolder]] = tuple,
        keep_checkpoints: int = 0,
        lasting_interval: int = 0,
        save_interval_s: float | None = None,
        last_step: int | None = None,
        max_numeric_refusals: int = 3,
        at_numeric_limit: Literal["drop", "stop"] = "stop",
        max_drops_in_a_row: int | None = None,
        publishes: bool = True,
        copies: bool = False,
        keeps_publisher: bool = False,
        exits: Exits | None = None,
        lease_s: float = LEASE_S,
        live_ttl_s: float = LIVE_TTL_S,
        join_timeout_s: float = JOIN_TIMEOUT_S,
        of_run: Callable[[], Mapping[str, Any]] = dict,
        evaluations: Evaluations | None = None,
        mono_s: Callable[[], float] = clock.now,
        gone: Callable[[Member], bool] = process_gone,
        set_aside: Callable[[int], bool] = lambda replica_id: False,
    ) -> None:
        """Take charge of a run's history, from where its journal has left off.

        Args:
            journal: The run's open journal.
            events: Receives verdicts, warnings and stops.
            metrics_path: The metrics file. The groups' wrong results are recorded in its folder.
            why_incomplete: Returns why a checkpoint cannot be loaded, or None.
            find_checkpoints: Lists the checkpoint folders, also those that no trainer reported.
            keep_checkpoints: How many of the newest checkpoints to keep. 0 keeps all.
            lasting_interval: One checkpoint in every so many steps is never removed.
            save_interval_s: A commit is due to be saved if the last save is this old.
            last_step: The run's last step. No batch of a later step is handed out.
            max_numeric_refusals: How often a batch may be refused because its loss or gradients are
                not finite.
            at_numeric_limit: Whether to drop a batch that reaches that limit, or to stop the run.
            max_drops_in_a_row: After so many dropped batches, the next one stops the run.
            publishes: Whether trainers publish their weights. False if no engine needs them.
            copies: Whether the groups that do not publish a commit write its weights for the
                engines on their own nodes.
            keeps_publisher: Whether the group that has published last is preferred.
            exits: Decides when the job stops early.
            lease_s: How long a duty stays with a group that sends no heartbeat.
            live_ttl_s: How long a group that sends no heartbeat counts as alive.
            join_timeout_s: How long a quorum waits for a group that has been given its batch.
            of_run: Returns run-wide values for each line of metrics.
            evaluations: The job's evaluations. A step's line of metrics waits for its evaluation.
            mono_s: The clock of all time limits.
            gone: Returns whether a member's process has ended.
            set_aside: Returns whether the supervisor has set a group aside, because it stalls.
        """
        self.journal = journal
        self._events = events
        self._mono_s = mono_s
        self._last_step = last_step
        self._checkpoints = CheckpointRegister(
            journal,
            flaw=why_incomplete,
            find=find_checkpoints,
            keep=keep_checkpoints,
            lasting_interval=lasting_interval,
        )
        self._checkpoints.begin_after_newest()
        self._save_interval_s = save_interval_s or math.inf
        # This is the job's age, in seconds, when a checkpoint save last began or ended.
        self._last_save_s = 0.0
        self._due_by_time: Version | None = None
        self._max_numeric_refusals = max_numeric_refusals
        self._at_numeric_limit: Literal["drop", "stop"] = at_numeric_limit
        self._max_drops_in_a_row = max_drops_in_a_row
        # This counts, by step, the batches that were dropped for a non-finite loss or gradient.
        self._dropped_batches: dict[int, int] = {}
        self._publishes = publishes
        self._copies = copies
        self._keeps_publisher, self._last_publisher = keeps_publisher, ""
        self._members = Members(
            journal.members(), ttl_s=live_ttl_s, mono_s=mono_s, gone=gone, set_aside=set_aside
        )
        self._metrics = StepMetrics(metrics_path, journal, of_run, evaluations)
        self._metrics.flush()
        self._duties = Duties(journal, self._members, lease_s=lease_s, mono_s=self._members.clock)
        self.errors = GroupErrors(metrics_path.parent, events)
        self.replicas = Replicas(self._members, self.errors, events, self._duties.release)
        self._refusals = Refusals()
        # Each member's last refused attempt is kept with the answer that it got, by uuid, so that a
        # repeated request counts only once.
        self._refusal_answers: dict[str, tuple[str, RefusedAction]] = {}
        self._last_begin_answer: dict[str, str] = {}
        self._joiners = Joiners(self._members)
        self._pace = GroupPace(events)
        self._attendance = Attendance(self._members, join_timeout_s)
        self.scoring = Scoring(self._members, self._any_at_work, self._notify)
        self.exports = ExportDuty(self._members, self._any_at_work, self._notify)
        self._outcome: Outcome | None = None
        self._exits = exits or Exits()
        min_groups = self._exits.rules.min_replica_size
        self._late_shares = LateShares(
            self._members, min_groups, join_timeout_s, self._attendance.allow
        )
        # The newest commit is kept with its time, to measure how long its publish takes.
        self._last_commit: tuple[Version, float] | None = None
        self._on_published: Callable[[int, float], None] = lambda version, push_s: None
        self._last_publish_request: tuple[str, Version] | None = None
        # This counts the calls of `note_progress`. `next` adds `progress.count()` to it, and the
        # offset makes that sum start at 0.
        self._progress = -progress.count()
        # This holds the progress count that `next` last reported to each member, by uuid, so that a
        # member is told only of new progress.
        self._told_progress: dict[str, int] = {}
        self._wakeup = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        journal.on_change(self._notify)
        reason = self._exits.settled()
        if reason is not None:
            self.set_outcome(REQUEUE, reason)

    # Calls from the rollout role ------------------------------------------------------------

    @property
    def outcome(self) -> Outcome | None:
        return self._outcome

    def set_outcome(self, kind: OutcomeKind, reason: str) -> None:
        """End the run, so that every trainer is told to stop when it next asks for work. If the run
        has an outcome already, that one stays."""
        if self._outcome is None:
            self._outcome = Outcome(kind, reason)
        self.replicas.close_dispute()
        self._metrics.flush(final=True)
        self._notify()

    @property
    def trainers_busy(self) -> bool:
        """Whether a group is publishing, saving, exporting, restoring or healing."""
        return self._members.any_busy()

    def note_progress(self) -> None:
        """Record that rollout has made progress, such as receiving samples.

        `next` passes that on to the waiting trainers, which then restart their time limit for a
        batch.
        """
        self._progress += 1

    def flush_metrics(self) -> None:
        """Write the lines of the metrics file that were held back until their evaluation ended."""
        self._metrics.flush()

    def on_published(self, callback: Callable[[int, float], None]) -> None:
        """Register a callback to run after each publish of the newest commit.

        The callback gets the version number, and the seconds from the commit to the end of the
        publish.
        """
        self._on_published = callback

    # Early exits ----------------------------------------------------------------------------

    @property
    def exit_asked(self) -> bool:
        """Whether the job was asked to save and exit."""
        return self._exits.asked is not None

    def ask_exit(self, reason: str, replica_id: int | None = None) -> Literal["exit", "leave"]:
        """Handle a request to stop early, such as a preemption signal that a trainer received.

        If the request names a replica group, and enough other groups hold the weights, only that
        group leaves. Otherwise the whole job saves and exits. A repeated request changes nothing.

        Returns:
            "leave" if only the group `replica_id` stops, or "exit" if the whole job does.

        Raises:
            JournalError: If the journal fails.
            OSError: If the decision cannot be written to disk.
        """
        if replica_id is not None and not self.exit_asked and self.ask_leave(replica_id, reason):
            return "leave"
        self._exits.ask(reason)
        self.try_exit()
        self._notify()
        return "exit"

    async def exit_notice(self, timeout_s: float) -> str:
        """Wait until the whole job is asked to exit, and return the reason.

        Trainer ranks poll this from a thread, so that they can abandon a step. The result is empty
        if nobody has asked within `timeout_s`, or if the run has ended in another way.
        """

        async def wait() -> None:
            while self._outcome is None and not self.exit_asked:
                await self.changed(timeout_s)

        await wait_up_to(wait(), timeout_s)
        if self._outcome is not None and self._outcome.kind != REQUEUE:
            return ""
        return self._exits.asked or ""

    def give_up(self, reason: str) -> None:
        """Stop the job now, because a group has abandoned its step after an `exit_notice`.

        Unlike `ask_exit`, this does not wait for the other groups to finish the step.
        """
        self._exits.ask(reason)
        if self._outcome is None:
            self._requeue(reason)

    def ask_leave(self, replica_id: int, reason: str) -> bool:
        """Let a replica group leave the job at its next step boundary.

        Returns False, and changes nothing, if too few other groups hold the newest weights.
        """
        groups: dict[int, set[str]] = {}
        for view in self._members.views():
            # A member that is one step behind counts too: it has voted for the newest commit, and
            # its report is still in flight.
            holds_tip = view.state is not None and view.state.step >= self.journal.tip.step - 1
            group = self._members.replica_of(view.uuid)
            if view.alive and (group == replica_id or holds_tip):
                groups.setdefault(group, set()).add(view.uuid)
        leaving = groups.pop(replica_id, set())
        first_request = any(self._exits.leaves(uuid) is None for uuid in leaving)
        if not self._exits.ask_leave(leaving, groups, reason):
            return False
        if first_request:
            step = self.journal.tip.step
            ev.emit(self._events, ev.Stop, cause=reason, step=step, replica_id=replica_id)
        return True

    def try_exit(self) -> None:
        """Stop the job if it was asked to exit or has used up its time, and no group is in the
        middle of a step."""
        if self._outcome is not None:
            return
        reason = self._exits.due_between_steps(self.journal.tip.step, self._last_step)
        if reason is not None and self._exits.idle(self._members.living()):
            self._requeue(reason)

    def _exit_if_due(self) -> None:
        """Stop the job if an exit rule applies to the step that was just committed."""
        if self._outcome is None:
            reason = self._exits.due(self.journal.tip.step, self._last_step)
            if reason is not None:
                self._requeue(reason)
        elif self._outcome.kind == REQUEUE:
            # One group gave up the step, but another had finished its all-reduce and has now
            # committed. Record the stop again, with the new step.
            self._requeue(self._outcome.reason)

    def _requeue(self, reason: str) -> None:
        """Record on disk that the job stops in order to be started again, and end the run."""
        step = self.journal.tip.step
        self._exits.settle(step, reason)
        ev.emit(self._events, ev.Stop, cause=reason, step=step)
        self.set_outcome(REQUEUE, reason)

    def tip_saved(self) -> bool:
        """Return whether the newest commit has a complete checkpoint, or nothing was trained
        yet."""
        tip = self.journal.tip
        return tip.fresh or self._checkpoints.saved(tip)

    def fail(self, reason: str) -> None:
        """End the run as failed, without writing to disk, because the journal itself may be
        broken."""
        if self._outcome is None:
            self._outcome = Outcome("failed", reason)
        self._notify()

    def publish_awaited(self, by: str) -> None:
        """Have a trainer publish the newest commit again, although the journal lists it as
        published.

        A serving session that a new job has taken over accepts no request until a trainer of that
        job has published. Rollout also calls this to break a deadlock. `by` names the job or the
        cause; a repeated call with the same `by` and the same commit does nothing.
        """
        tip = self.journal.tip
        if self._last_publish_request == (by, tip):
            return
        self._last_publish_request = by, tip
        self._duties.reopen(PUBLISH, tip)

    async def changed(self, timeout_s: float) -> None:
        """Wait until the journal or the run's outcome changes, or for at most `timeout_s`."""
        self._loop = asyncio.get_running_loop()
        await wait_up_to(self._wakeup.wait(), timeout_s)

    def _notify(self) -> None:
        """Wake all tasks that wait in `changed`. Any thread may call this."""
        if self._loop is not None and self._loop.is_running():
            self._loop.call_soon_threadsafe(self._wake_waiters)

    def _wake_waiters(self) -> None:
        self._wakeup.set()
        self._wakeup = asyncio.Event()

    def _plan(self) -> Mapping[int, BatchRef]:
        """Return the sealed batch of each step, up to the run's last step.

        A run that was resumed with fewer steps may have sealed batches beyond its last step.
        """
        plan = self.journal.plan
        if self._last_step is None or len(plan) <= self._last_step:
            return plan
        return plan.through(max(self._last_step, self.journal.tip.step))

    def view(self, *, lazy: bool = False) -> LedgerView:
        """Return the ledger's state in the form that the rules of `protocol.py` take.

        Checking whether a member is alive reads files. A `lazy` view checks a member only when a
        rule looks at it. Otherwise N waiting groups would cause N * N checks every RECHECK_S.
        """
        return LedgerView(
            history_ids=self.journal.history_ids,
            plan=self._plan(),
            members=self._members if lazy else self._members.views(),
            checkpoints=self.journal.checkpoints,
            why_incomplete=self._checkpoints.why_incomplete,
            freed_through=self.journal.freed_through,
            known_history=self.journal.known_history,
            outcome=self._outcome,
        )

    # Requests from trainers -----------------------------------------------------------------

    def attach(self, member: Member) -> AttachAnswer:
        """Register a trainer that has no state yet, and tell it what to load.

        A group calls this when it starts, and after it has dropped a corrupt state. If a live
        member holds trained weights, the newcomer will heal from that member. Otherwise the answer
        names the newest loadable checkpoint, if there is one, and says why newer ones were skipped.
        """
        self._checkpoints.add_unreported()
        stale = self._members.forget_stale(member)
        self.journal.forget_members(stale)
        for by_uuid in (self._refusal_answers, self._last_begin_answer, self._told_progress):
            for uuid in stale:
                by_uuid.pop(uuid, None)
        self.journal.add_member(member)
        self._members.holds(member, INITIAL, "starting")
        answer = protocol.decide_attach(self.view(), member.uuid)
        self.replicas.attaches(member.uuid)
        is_restoring = answer.checkpoint is not None or self.replicas.is_reloading(member.uuid)
        self._members.set_busy(member.uuid, is_restoring)
        has_donor = bool(protocol.members_ahead(self.view(), member.uuid, 0))
        heals = has_donor and not self.journal.tip.fresh
        self._joiners.attach(member.uuid, heals=heals)
        if has_donor:
            return dataclasses.replace(answer, heals=heals)
        start_step = answer.checkpoint.step if answer.checkpoint else 0
        unlisted = self._checkpoints.skipped_after(start_step)
        return dataclasses.replace(answer, skipped=(*answer.skipped, *unlisted))

    def unusable(self, member: Member, path: str, reason: str) -> None:
        """Stop offering a checkpoint that a trainer found damaged while loading it."""
        if self._checkpoints.unusable(path, reason):
            ev.emit(self._events, ev.Warn, cause=f"checkpoint {path}: {reason}", uuid=member.uuid)

    def next_now(self, step: int, uuid: str, history_id: str = "") -> NextResponse | None:
        """Decide what a member that waits for work does next, without blocking.

        A replica group asks through the long poll `next` before each attempt at a step. `next`
        calls this method again after each change, and at least every RECHECK_S. The call also
        records that the member has finished its previous work.

        The first of these answers that applies is returned:

        1. `Stop`, if the run has ended or the member's group must leave.
        2. An `Offer` of work that comes before the next batch: to replace a lost checkpoint, to
           score tokens for rollout, or to write an export.
        3. `NextBatch`, if the batch is sealed and no inquiry into a wrong engine holds it back. The
           member then joins a quorum and calls `begin`. While another group is at work, or if this
           member sits out the step, the answer is None instead.
        4. While there is no such batch, an `Offer` to heal from an idle group, or to publish.

        After the work of an `Offer`, the member asks again.

        Args:
            step: The last step that the member's weights contain.
            uuid: The member's id.
            history_id: The history id of those weights. If it is empty, the member is never told
                that it is on another history.

        Returns:
            The answer, or None if the member must keep waiting.
        """
        held = Version(step, history_id)
        # This must come first: the job's exit and most offers of work wait until all members are
        # idle, and the caller would otherwise still count as working.
        self._record_waiting(uuid, held)
        self.try_exit()
        stop = self._stop_for(uuid)
        if stop is not None:
            self._attendance.leaves(uuid)
            return stop
        offer = self._offer_before_batch(uuid, held)
        if offer is not None:
            return offer
        view = self.view(lazy=True)
        batch = protocol.decide_next(view, step)
        if batch is not None and not self.scoring.reviewer.holds(batch.batch_id):
            return self._hand_out_batch(view, uuid, held, batch)
        return self._offer_without_batch(view, uuid, step)

    def _record_waiting(self, uuid: str, held: Version) -> None:
        """Record that the member has finished its previous step or duty, and is idle with the
        weights `held`."""
        was_busy = self._members.set_busy(uuid, False)
        if was_busy:
            self._notify()
        self._exits.ends_step(uuid)
        # A member that has just restored the newest commit must count as holding it. Otherwise
        # `decide_next` would name that commit's batch, which a rollback may have deleted.
        if held == self.journal.tip:
            self._members.advances(uuid, self.journal.tip)
        self._joiners.asks(uuid)
        self.replicas.waits(uuid, held)
        self._attendance.waits(uuid)

    def _offer_before_batch(self, uuid: str, held: Version) -> Offer | None:
        """Assign the member a save, a scoring request or an export, if one is waiting.

        That work needs the current weights, so it comes before the next batch changes the weights.
        """
        if self._assign_lost_save(uuid, held):
            return Offer((SAVE,))
        question = self.scoring.offer(uuid, held)
        if question:
            return Offer((), question=question)
        order = self.exports.offer(uuid, held)
        if order:
            return Offer((), export=order)
        return None

    def _hand_out_batch(
        self, view: LedgerView, uuid: str, held: Version, batch: BatchRef
    ) -> NextBatch | None:
        """Give the member the sealed batch, or return None if it must not ask for a quorum yet."""
        # The member sits out this step if the groups that have begun the step would finish sooner
        # without this member.
        if not self._late_shares.admits(uuid, batch.batch_id):
            self._attendance.leaves(uuid)
            return None
        if self._any_at_work():
            # A quorum that formed now would leave out the group that is still working.
            return None
        # All waiting groups get the batch now, so that they ask for the same quorum.
        others_wait = self._attendance.release()
        if others_wait:
            self._notify()
        self._exits.begins_step(uuid)
        heal = bool(held.history_id) and protocol.must_heal(view, held)
        planned_step = self.journal.step_of(batch.batch_id)
        assert planned_step is not None
        return NextBatch(planned_step, batch.batch_id, batch.digest, heal)

    def _offer_without_batch(self, view: LedgerView, uuid: str, step: int) -> Offer | None:
        """Use the wait for a batch: send a new member to heal from an idle group, or offer the duty
        to publish the newest commit."""
        needs_state = step == 0 and view.tip.step not in (0, self._last_step)
        # No member can heal from a group while that group scores tokens or writes an export.
        donors_have_work = self.scoring.is_asking or self.exports.is_asking
        if needs_state and not donors_have_work:
            donor = self._joiners.choose_donor(uuid, view.tip)
            if donor is not None:
                self._members.set_busy(uuid, True)
                return Offer((), donor=donor)
        if self._offer_publish(view, step, uuid):
            return Offer((PUBLISH,))
        return None

    def _stop_for(self, uuid: str) -> Stop | None:
        """Return the order to stop, if the run has ended or this member's group must leave."""
        if self._outcome is not None:
            return Stop(self._outcome.kind, self._outcome.reason)
        reason = self._exits.leaves(uuid)
        return None if reason is None else Stop(LEFT, reason)

    def _assign_lost_save(self, uuid: str, held: Version) -> bool:
        """Give this member the duty to save, if the writer of the newest checkpoint died before it
        finished. Return whether the duty was granted.

        The member must hold the newest commit, and saves that. The duty is granted only between
        steps, when all groups can wait for the save.
        """
        if held != self.journal.tip or uuid not in self._members:
            return False
        lost = self._duties.lost_save(uuid)
        if lost is None:
            return False
        if self._any_at_work() or not self._exits.idle(self._members.living()):
            return False
        # The writer may have completed the checkpoint, and died only before it reported that.
        self._checkpoints.add_unreported()
        if self._checkpoints.saved(lost) or self._checkpoints.saved(held):
            self._duties.finish(SAVE, lost, uuid)
            return False
        self._duties.grant(SAVE, held, uuid)
        return True

    def _any_at_work(self) -> bool:
        """Return whether a group is still busy with a duty, a restore, a heal or an attempt."""
        return self._members.any_busy() or self._attendance.in_attempt()

    async def next(
        self, step: int, uuid: str, timeout_s: float, history_id: str = ""
    ) -> NextResponse:
        """Wait until `next_now` has an answer for a member whose weights are at `step`.

        This is a long poll, which returns an empty `Offer` after `timeout_s`. If the job has made
        progress that the member has not been told of, it returns `Offer(progressed=True)` once half
        of that time has passed, so that the answer arrives before the caller's own timeout.
        """
        end_s = self._mono_s() + timeout_s
        while (answer := self.next_now(step, uuid, history_id)) is None:
            left_s = end_s - self._mono_s()
            if left_s <= 0:
                return Offer(())
            if self._any_at_work():
                self.note_progress()
            # `progress.count()` grows while this process verifies checkpoint files.
            total_progress = self._progress + progress.count()
            if left_s <= timeout_s / 2 and total_progress > self._told_progress.get(uuid, 0):
                self._told_progress[uuid] = total_progress
                return Offer((), progressed=True)
            await self.changed(min(left_s, RECHECK_S))
        return answer

    def _offer_publish(self, view: LedgerView, step: int, uuid: str) -> bool:
        """Return whether to offer a waiting member the duty to publish the newest commit.

        The member must be at that commit's step, and is offered the duty at most every few seconds.
        """
        tip = view.tip
        if not self._publishes or step != tip.step or uuid not in self._members:
            return False
        duty = self._duties.view(PUBLISH, tip)
        if not protocol.publish_due(view, tip, uuid, duty) or self._must_leave_publish(uuid):
            return False
        offered = self._duties.offer(uuid, tip)
        # If the duty's holder is back waiting for a batch, its publish has failed. The cause may be
        # its node, so end its lease and let another group try first.
        failed = duty is not None and duty.holder == uuid
        if failed and any(m.state == tip for m in view.others(uuid)):
            just_expired = self._duties.expire(PUBLISH, tip)
            return offered and not just_expired
        return offered

    def quorum_formed(self, member: Member, key: str, replica_ids: Sequence[int]) -> bool:
        """Return whether a quorum that torchft has just formed may be used.

        Each of its members asks with the same `key`. The answer is False if the quorum lacks a
        group that the ledger expects to join, and the members then request another quorum.
        """
        complete = self._attendance.is_complete(member.uuid, key, replica_ids)
        if complete:
            self._exits.begins_step(member.uuid)
        return complete

    def begin(
        self,
        member: Member,
        state: Version,
        tail: CommitRecord | None,
        *,
        participants: int,
        quorum_id: int,
        keeps_gradients: bool = False,
    ) -> BeginAnswer:
        """Decide whether the member may train the next batch.

        Each group calls this once per attempt, between the quorum and the forward pass. Before it
        answers, the ledger may append a commit whose report was lost, or rewind its history to the
        member's step; see `protocol.decide_begin`.

        Args:
            member: The calling group.
            state: The version of the group's weights.
            tail: The record of the last commit in those weights, if there is one.
            participants: The number of groups in the quorum.
            quorum_id: The lighthouse's id of the quorum.
            keeps_gradients: Whether the group reuses its gradients if this attempt loses a member.

        Returns:
            GO with the batch to train, or else WAIT, HEAL, RESTORE or STOP.
        """
        self._joiners.begins(member.uuid)
        self.replicas.begins(member.uuid)
        self._pace.step_begins(saving=self._duties.holders(SAVE))
        self._members.holds(member, state, "begin")
        answer = protocol.decide_begin(self.view(), member.uuid, state, tail)
        for effect in answer.effects:
            match effect:
                case Adopt(record):
                    self.journal.commit(record, reporter=member.uuid, metrics=None, adopted=True)
                    self._metrics.flush()
                    self._exit_if_due()
                case Rewind(to_step):
                    self.journal.rewind(to_step, reason=answer.reason, member=member.uuid)
        if answer.decision is Decision.GO and self._outcome is not None:
            # Appending the commit whose report was lost has made an early exit of the job due.
            # Decide again, to answer STOP.
            answer = protocol.decide_begin(self.view(), member.uuid, state, tail)
        if answer.batch is not None:
            batch_id = answer.batch.batch_id
            self._late_shares.begins(
                member.uuid, batch_id, quorum_id, participants, keeps_gradients
            )
        self._emit_begin(member, state, answer, participants, quorum_id)
        return answer

    def _emit_begin(
        self,
        member: Member,
        version: Version,
        answer: BeginAnswer,
        participants: int,
        quorum_id: int,
    ) -> None:
        """Emit an event when `begin` does not let a member train, unless the member got the same
        answer last time."""
        text = f"{answer.decision}: {answer.reason}"
        if answer.decision is Decision.GO:
            self._last_begin_answer.pop(member.uuid, None)
        elif self._last_begin_answer.get(member.uuid) != text:
            self._last_begin_answer[member.uuid] = text
            ev.emit(
                self._events,
                ev.Begin,
                cause=answer.reason,
                step=version.step,
                decision=str(answer.decision),
                replica_id=member.replica_id,
                uuid=member.uuid,
                token=version.history_id,
                participants=participants,
                quorum_id=quorum_id,
            )

    async def compare(self, report: CompareRequest, timeout_s: float) -> Ruling | None:
        """Compare a group's checksums with those of the other groups, and return whether the group
        keeps or drops its state.

        Each group calls this after its optimizer step, and before it reports the commit. The call
        waits for the other groups' checksums. It returns None after `timeout_s`, and the group then
        asks again.
        """
        end = self._mono_s() + timeout_s
        while True:
            committed = self.journal.on_chain(report.version)
            ruling = self.replicas.compare(report, committed=committed)
            if ruling is not None:
                self._notify()
                return ruling
            if self._mono_s() >= end:
                return None
            await self.changed(RECHECK_S)

    def committed(
        self, member: Member, record: CommitRecord, metrics: dict[str, Any]
    ) -> CommitAnswer:
        """Record a group's report that it has committed a step.

        Every group that took part reports. The first report extends the history, an equal one
        confirms it, and any other is refused. The answer also gives one group the duty to publish
        the new weights, and says whether a checkpoint is due by time.
        """
        state = record.version
        self._members.holds(member, state, "committed")
        self._exits.ends_step(member.uuid)
        status, reason = protocol.decide_commit(self.view(), record)
        if status == "committed":
            self.journal.commit(record, reporter=member.uuid, metrics=metrics)
            self._last_commit = state, self._mono_s()
            self._exits.step_committed()
            self._late_shares.committed(record.participants, metrics)
        elif status == "confirmed":
            self.journal.confirm(record, reporter=member.uuid, metrics=metrics)
        else:
            return CommitAnswer(status, reason, ())
        if self._joiners.commits(member.uuid):
            self._late_shares.healed(metrics)
        self.errors.committed(record, metrics)
        self._pace.committed(member, record, metrics)
        self._metrics.flush()
        if status == "committed":
            self._exit_if_due()
            # All groups get the same answer, because they compare their states for the save. Other
            # settings decide whether the last step is saved.
            since_save_s = self._exits.elapsed_s() - self._last_save_s
            if since_save_s >= self._save_interval_s and state.step != self._last_step:
                self._due_by_time = state
        requeued = self._outcome is not None and self._outcome.kind == REQUEUE
        duties: tuple[str, ...] = ()
        if self._publishes and not requeued:
            duties = self._duties_after_commit(member, state)
        return CommitAnswer(status, reason, duties, state == self._due_by_time)

    def _duties_after_commit(self, member: Member, state: Version) -> tuple[str, ...]:
        """Grant the duty to publish `state` if it is free. Otherwise, the group may have to copy
        the weights for the engines on its own node."""
        if not self._must_leave_publish(member.uuid) and self.duty(member, PUBLISH, state)[0]:
            return (PUBLISH,)
        if self._copies and state == self.journal.tip:
            self._members.set_busy(member.uuid, True)
            return (COPY,)
        return ()

    def _must_leave_publish(self, uuid: str) -> bool:
        """Return whether another member has the first claim to publish the newest commit."""
        if not self._keeps_publisher or self._last_commit is None:
            return False
        state, committed_s = self._last_commit
        if state != self.journal.tip or self._duties.view(PUBLISH, state) is not None:
            return False
        since_s = self._mono_s() - committed_s
        return protocol.left_to_last_publisher(self.view(), uuid, self._last_publisher, since_s)

    def duty(self, member: Member, kind: str, state: Version) -> tuple[bool, str]:
        """Lease the duty to publish or to save `state` to the member, unless it is done or another
        member holds it.

        Returns whether the duty was granted, and the reason.
        """
        known = self._duties.view(kind, state)
        granted, reason = protocol.decide_duty(self.view(), kind, state, member.uuid, known)
        if granted:
            self._duties.grant(kind, state, member.uuid)
            if kind == SAVE:
                self._last_save_s = self._exits.elapsed_s()
        return granted, reason

    def duty_done(
        self, member: Member, kind: str, state: Version, result: dict[str, Any]
    ) -> list[str]:
        """Record that a member has finished publishing or saving `state`.

        After a save, this also deletes the batches up to the oldest checkpoint that is kept for
        recovery, because no rewind will train them again.

        Returns:
            The checkpoint folders that are no longer needed, which the caller may remove.

        Raises:
            ValueError: If `kind` is not a duty.
            msgspec.ValidationError: If `result` is not the result of that kind of duty.
        """
        removable: list[str] = []
        if kind == PUBLISH:
            version = msgspec.convert(result, PublishResult).version
            self.journal.add_published(version, state)
            self._last_publisher = member.uuid
            if self._last_commit is not None:
                committed_state, committed_s = self._last_commit
                if committed_state == state:
                    self._on_published(version, self._mono_s() - committed_s)
        elif kind == SAVE:
            path = msgspec.convert(result, SaveResult).path
            checkpoint = CheckpointRef(state.step, state.history_id, path)
            self.journal.add_checkpoint(checkpoint, saved_by=member.replica_id)
            self._last_save_s = self._exits.elapsed_s()
            removable = self._checkpoints.removable(self._duties.leased(SAVE) - {state})
            self._checkpoints.free_covered(removable)
        else:
            raise ValueError(f"no such duty: {kind}")
        self._duties.finish(kind, state, member.uuid)
        return removable

    def live(
        self, member: Member, version: Version, phase: str, addresses: Sequence[str] = ()
    ) -> bool:
        """Record a heartbeat, which keeps the member alive and renews the leases on its duties.

        Returns whether the member should abandon its current attempt, so that a group that has just
        become ready can take a share of the step.
        """
        if member.uuid not in self._members:
            self.journal.add_member(member)
        if self.replicas.is_reloading(member.uuid):
            # This heartbeat may still name the corrupt state that the member has dropped.
            version = INITIAL
        self._members.heartbeat(member, version, phase)
        self._joiners.serves_state(member.uuid, addresses)
        self._duties.renew(member.uuid)
        return self._late_shares.is_recalled(member.uuid)

    def refused(
        self, member: Member, batch_id: int, cause: str, *, numeric: bool, attempt: str
    ) -> RefusedAction:
        """Decide what follows when a group has refused to commit a batch.

        The groups retry the batch until one of them has refused it `max_numeric_refusals` times for
        a loss or gradient that is not finite. The ledger then drops the batch, or fails the run.

        Args:
            member: The reporting group.
            batch_id: The refused batch.
            cause: Why the group refused it.
            numeric: Whether the cause is a non-finite value. Only such refusals are counted.
            attempt: A unique id of this refusal, so that a repeated request counts once.

        Returns:
            "retry", "drop" (the batch) or "stop" (the run).
        """
        head = self.journal.head()
        if self._outcome is not None:
            return "retry" if self._outcome.kind == REQUEUE else "stop"
        if head is None or head.batch_id != batch_id:
            # The batch is no longer the next one: it was dropped, or other groups have committed
            # it. If the caller is now behind, its next `begin` has it catch up.
            return "retry"
        if member.uuid in self._refusal_answers:
            last_attempt, last_action = self._refusal_answers[member.uuid]
            if last_attempt == attempt:
                return last_action
        step = self.journal.tip.step + 1
        drops = self._dropped_batches.get(step, 0)
        self._refusals, action, reason = protocol.decide_refused(
            self._refusals,
            batch_id=batch_id,
            uuid=member.uuid,
            members=self._members.living(),
            numeric=numeric,
            limit=self._max_numeric_refusals,
            at_limit="stop" if drops == self._max_drops_in_a_row else self._at_numeric_limit,
        )
        self._refusal_answers[member.uuid] = (attempt, action)
        if action == "drop":
            self.journal.drop_batch(batch_id, f"{reason}: {cause}")
            self._dropped_batches = {step: drops + 1}
            ev.emit(self._events, ev.Warn, cause=f"{reason}, and is dropped", step=step)
        elif action == "stop":
            if drops:
                cause += f". The {drops} batches before it were dropped too, so suspect the weights"
            else:
                cause += ". To skip it, resume with --recovery.drop_non_finite_batches"
            ev.emit(self._events, ev.Fault, cause=f"{reason}: {cause}", subject=f"batch {batch_id}")
            self.set_outcome("failed", f"{reason}: {cause}")
        return action

    def dead_groups(self) -> list[int]:
        """Return the replica ids of the known groups that have no live process."""
        return self._members.dead_groups()

    def absent_groups(self, asker: int) -> list[int]:
        """Return the replica ids of the groups for which a collective of the group `asker` would
        wait in vain: they are dead, are set aside, or have left its attempt.

        Ranks poll this while they wait, so it must stay cheap, and does not read the journal.
        """
        return sorted({*self.dead_groups(), *self._attendance.absent_for(asker)})

    def status(self) -> dict[str, Any]:
        """Return the state of the history, the members and the run as JSON, for the status
        route."""
        tip = self.journal.tip
        head = self.journal.head()
        published = None
        newest = self.journal.published()
        if newest is not None:
            number, state = newest
            published = {"version": number, "step": state.step}
        outcome = None
        if self._outcome is not None:
            outcome = {"outcome": self._outcome.kind, "reason": self._outcome.reason}
        return {
            "tip": tip.to_json(),
            "head": None if head is None else dataclasses.asdict(head),
            "sealed_ahead": self.journal.sealed_ahead,
            "published": published,
            "freed_through": self.journal.freed_through,
            "rewinds": self.journal.rewinds,
            "counts": self.journal.counts(),
            "members": self._members.status(),
            "outcome": outcome,
        }
