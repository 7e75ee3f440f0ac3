"""Sends a replica group's requests to the ledger.

Rank 0 makes each request with `journal/client.py`, and broadcasts the answer, so that all ranks of
the group take the same decision.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Protocol

from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.base.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.batch_records import Place
from torchtitan_rl_ft.journal.client import (
    BatchWaitTimeout,
    BeginAnswer,
    CommitAnswer,
    LedgerClient,
    Offer,
    Ready,
    Stop,
)
from torchtitan_rl_ft.journal.messages import Donor, ExportOrder, ExportResult
from torchtitan_rl_ft.journal.protocol import PUBLISH, SAVE, AttachAnswer, BatchRef
from torchtitan_rl_ft.journal.records import CommitRecord, Decision, SealedBatch
from torchtitan_rl_ft.journal.specimens import Question
from torchtitan_rl_ft.trainer.errors import JobFailed, RunStopped
from torchtitan_rl_ft.trainer.group_link import GroupLink, SamplePeers
from torchtitan_rl_ft.trainer.replica.group import Quorum
from torchtitan_rl_ft.trainer.step.coverage import NONCE_BITS
from torchtitan_rl_ft.trainer.step.phases import PhaseClock
from torchtitan_rl_ft.trainer.train_state import TrainState

logger = logging.getLogger(__name__)

POLL_S = 20.0
SAVING_POLL_S = 1.0
RETRY_DELAY_S = 0.2
# A group waits only this long for the ledger to say whether its quorum includes all ready groups.
# The other members may already have that answer, and be waiting to connect to this group.
QUORUM_DEADLINE_S = 5.0
# Recovery waits for the list of dead groups, but can do without it, so the deadline is short.
DEAD_GROUPS_DEADLINE_S = 0.5


class Saves(Protocol):
    """The part of `RLCheckpointManager` that tracks a checkpoint that is saved in the
    background."""

    @property
    def is_saving(self) -> bool: ...
    def finish(self, wait: bool) -> None: ...


@dataclass(frozen=True, kw_only=True)
class GroupLedger:
    """The ledger's client for a whole replica group.

    The methods are collectives, except for `dead_groups`: all ranks of the group must make the same
    calls in the same order.
    """

    client: LedgerClient
    link: GroupLink
    state: TrainState
    phases: PhaseClock
    events: EventSink
    batch_wait_timeout_s: float
    saves: Saves | None = None
    peers: SamplePeers | None = None
    """They divide the download of their samples' records."""

    poll_s: float = POLL_S
    """How long rank 0 waits for the ledger in one request. The other ranks wait for rank 0 in a
    collective meanwhile, so this must be shorter than that collective's timeout."""

    def attach(self) -> AttachAnswer:
        """Register this group with the ledger, and return what it should load.

        The ledger starts once rollout has loaded and checked the user's rewards, which can take
        minutes. That counts as a wait for the first batch.
        """
        deadline = Deadline(self.batch_wait_timeout_s)

        def ask() -> AttachAnswer | None:
            try:
                return self.client.attach()[0]
            except RoleUnreachable:
                if deadline.expired():
                    raise
                return None

        while (answer := self.link.ask(ask)) is None:
            self.phases.enter("attach")  # This tells the hang detector that the group is alive.
        return answer

    def report_damaged(self, path: str, reason: str) -> None:
        """Tell the ledger that a checkpoint cannot be loaded, so that it names an earlier one."""
        self.link.ask(lambda: self.client.unusable(path, reason))

    def wait_for_batch(
        self, on_publish: Callable[[], None], on_save: Callable[[], None] = lambda: None
    ) -> Ready | Donor | Question | ExportOrder:
        """Wait until the ledger has work for this group, and return that work.

        Rollout may be waiting for weights that nobody has published, for example because a group
        died after its commit. The ledger can therefore assign duties during the wait, which the
        callbacks carry out.

        Args:
            on_publish: Is called when this group must publish its weights.
            on_save: Is called when this group must replace a checkpoint whose writer has died.

        Returns:
            The next batch, a group to heal from, tokens to score, or an export to write.

        Raises:
            RunStopped: If the ledger has ended the run, or this group's part in it.
            BatchWaitTimeout: If nothing has advanced for `batch_wait_timeout_s`.
        """
        deadline = Deadline(self.batch_wait_timeout_s)
        published = False
        self.phases.enter("waiting_for_batch")
        while True:
            self._report_finished_save()
            match self.link.ask(self._poll):
                case Stop(outcome=outcome, reason=reason):
                    raise RunStopped(outcome, reason)
                case Ready() as ready:
                    return ready
                case Offer(donor=Donor() as donor):
                    return donor
                case Offer(question=Question() as question):
                    return question
                case Offer(export=ExportOrder() as order):
                    return order
                case Offer(progressed=True):
                    deadline.restart()
                    # Entering the same phase again tells the hang detector of the progress.
                    self.phases.enter("waiting_for_batch")
                case Offer(duties=duties) if SAVE in duties:
                    on_save()
                    deadline.restart()
                    self.phases.enter("waiting_for_batch")
                case Offer(duties=duties) if PUBLISH in duties:
                    if self.claim_duty(PUBLISH):
                        on_publish()
                        # The first publish restarts the time limit, because it may be slow. Later
                        # ones do not, or this group would wait forever while publishing keeps
                        # failing.
                        if not published:
                            deadline.restart()
                        published = True
                    else:
                        time.sleep(RETRY_DELAY_S)
                    self.phases.enter("waiting_for_batch")
            if self.link.ask(deadline.expired):
                raise BatchWaitTimeout(
                    f"no batch was sealed for step {self.state.step + 1}, and rollout received no "
                    f"samples for recovery.batch_wait_timeout_s = {self.batch_wait_timeout_s:g}"
                )

    def _report_finished_save(self) -> None:
        """Tell the ledger about a background save that has ended. If the ledger is unreachable,
        leave that to a later call."""
        if self.saves and self.saves.is_saving and self.link.ask(self._is_reachable):
            self.saves.finish(wait=False)

    def _is_reachable(self) -> bool:
        try:
            self.client.dead_groups(SAVING_POLL_S)
        except RoleUnreachable:
            return False
        return True

    def _poll(self) -> Ready | Offer | Stop | None:
        """Ask the ledger for work with one long poll, and return None if it times out.

        The poll is short during a background save, so that the end of the save is reported soon.
        """
        version = self.state.version
        saving = self.saves is not None and self.saves.is_saving
        poll_s = min(self.poll_s, SAVING_POLL_S) if saving else self.poll_s
        try:
            return self.client.next_batch(version.step, poll_s, version.history_id)
        except BatchWaitTimeout as e:
            logger.log(logging.DEBUG if saving else logging.INFO, "%s", e)
            return None

    def is_complete(self, key: str, replica_ids: list[int]) -> bool:
        """Ask whether a new quorum includes every group that is ready to train.

        If the ledger does not answer, the quorum counts as complete.
        """

        def request() -> bool:
            try:
                return self.client.quorum_formed(key, replica_ids, QUORUM_DEADLINE_S)
            except (RoleUnreachable, RoleRefused, JobFailed):
                # Go on with this quorum. If the error lasts, the call of `begin` raises it.
                return True

        return self.link.ask(request)

    def begin(self, quorum: Quorum, keeps_gradients: bool) -> tuple[BeginAnswer, int]:
        """Ask whether this group may train, and on which batch.

        Returns:
            The ledger's answer, and this group's nonce. The nonce is a random number that goes into
            the commit's history id, and makes that id unique.

        Raises:
            RunStopped: If the ledger has ended the run.
        """

        def request() -> tuple[BeginAnswer, int]:
            answer = self.client.begin(
                self.state.version,
                self.state.tail,
                participants=quorum.participants,
                quorum_id=quorum.quorum_id,
                keeps_gradients=keeps_gradients,
            )
            return answer, secrets.randbits(NONCE_BITS)

        answer, nonce = self.link.ask(request)
        if answer.decision is Decision.STOP:
            raise RunStopped(answer.outcome or "failed", answer.reason)
        if answer.decision is not Decision.GO:
            logger.info("skipping this attempt (%s): %s", answer.decision, answer.reason)
        return answer, nonce

    def give_up(self, reason: str) -> None:
        """Report that this group has abandoned its step, because the job exits."""
        self.link.ask(lambda: self.client.give_up(reason))

    def batch(self, ref: BatchRef) -> SealedBatch | None:
        """Download a batch on rank 0, and broadcast it to all ranks. Each rank downloads the
        records of its own samples when it needs them.

        Returns None if the run has gone on without this group, and the journal has freed the batch.
        """

        def request() -> SealedBatch | None:
            try:
                return self.client.batch(ref)
            except RoleRefused as e:
                if e.status != HTTPStatus.CONFLICT:
                    raise
                return None

        batch = self.link.ask_large(request)

        def read(places: Sequence[Place]) -> memoryview:
            return self.client.records(ref.batch_id, places)

        return batch and batch.reading_records(read, self.peers)

    def report(self, record: CommitRecord, metrics: dict[str, float]) -> CommitAnswer | None:
        """Report a commit, and return the ledger's answer, or None if the ledger is unreachable."""

        def request() -> CommitAnswer | None:
            try:
                return self.client.committed(record, metrics)
            except RoleUnreachable as e:
                logger.info("step %d is reported with the next request: %s", record.step, e)
                return None

        self.phases.enter("report")
        reply = self.link.ask(request)
        if reply is not None and reply.status == "refused":
            logger.info("the ledger refused step %d: %s", record.step, reply.reason)
        return reply

    def report_non_finite(self, step: int, batch_id: int, cause: str) -> str:
        """Report that a batch gave a non-finite loss or gradient.

        Returns the ledger's decision: "retry", "drop" (the batch) or "stop" (the run).
        """
        return self.link.ask(lambda: self.client.refused(step, batch_id, cause, numeric=True))

    def dead_groups(self) -> set[int]:
        """Return the replica ids of the groups that are known to be dead.

        Only rank 0 asks the ledger, and nothing is broadcast, so the other ranks get an empty set.
        """
        if not self.link.is_leader:
            return set()
        try:
            return self.client.dead_groups(DEAD_GROUPS_DEADLINE_S)
        except (RoleUnreachable, RoleRefused):
            return set()

    def claim_duty(self, duty: str) -> bool:
        """Ask to be the one group that publishes, or saves, the current version. Return whether the
        ledger agrees."""
        granted, reason = self.link.ask(lambda: self.client.duty(duty, self.state.version))
        if not granted:
            logger.info("this group does not %s step %d: %s", duty, self.state.step, reason)
        return granted

    def finish_duty(self, duty: str, version: Version, result: dict[str, Any]) -> list[str]:
        """Report a finished publish or save, and return the paths of the checkpoints that may now
        be removed."""
        return self.link.ask(lambda: self.client.duty_done(duty, version, result))

    def report_export(self, order: ExportOrder, result: ExportResult) -> None:
        """Report the result of an export.

        If the ledger is unreachable, the report is left out: the restarted rollout role orders the
        export again.
        """

        def request() -> None:
            try:
                self.client.exported(order, result)
            except RoleUnreachable as e:
                logger.warning("the export of step %d was not reported: %s", self.state.step, e)

        self.link.ask(request)

    def policy_version(self) -> int | None:
        """Return the version number of the newest published weights, or None before the first
        publish."""
        return self.link.ask(self.client.policy_version)
