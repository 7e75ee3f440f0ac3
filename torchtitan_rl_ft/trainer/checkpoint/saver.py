"""When a group saves: after a commit, and as it leaves the run. All calls are collective."""

from __future__ import annotations

import logging
import os
from dataclasses import dataclass

from torchtitan_rl_ft.base.run_folder import SAVE_STEPS_ENV
from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.journal.exits import LEFT, REQUEUE
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.trainer.checkpoint.coordinator import LedgerCoordinator
from torchtitan_rl_ft.trainer.checkpoint.last_save import save_after_failure
from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager
from torchtitan_rl_ft.trainer.colocation.device_turns import Turns
from torchtitan_rl_ft.trainer.errors import PassTooLarge, leaves_state_intact
from torchtitan_rl_ft.trainer.guards.state_check import StateCheck
from torchtitan_rl_ft.trainer.memory import alarm
from torchtitan_rl_ft.trainer.memory.advice import lacks_memory
from torchtitan_rl_ft.trainer.model import Model
from torchtitan_rl_ft.trainer.replica.group import ReplicaGroup
from torchtitan_rl_ft.trainer.replica.shards import reshard
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger

logger = logging.getLogger(__name__)

PHASES_THAT_OVERWRITE = ("attach", "quorum", "optimizer")


@dataclass(frozen=True, kw_only=True)
class Saver:
    config: RecoverySection
    last_step: int
    model: Model
    group: ReplicaGroup
    ledger: GroupLedger
    checkpointer: RLCheckpointManager
    coordinator: LedgerCoordinator
    state_check: StateCheck
    turns: Turns

    def make_due(self) -> None:
        """Have `save_if_due` save this step, although it is off the interval."""
        self.state_check.compare_for_save()
        self.checkpointer.due_step = self._step

    def save_if_due(self) -> None:
        self.checkpointer.save(self._step, last_step=self._step == self.last_step)
        if str(self._step) in os.environ.get(SAVE_STEPS_ENV, "").split():
            self._save_for_successor()

    def save_now(self) -> None:
        self.checkpointer.save_now(self._step, last_step=self._step == self.last_step)

    def after_stop(self, outcome: str) -> None:
        """Leave the quorum, and save the last commit if the run will be resumed."""
        self._leave_quorum()
        reshard(self.model.model_parts)
        if outcome == "failed":
            self._save_without_ledger()
        self.checkpointer.finish(wait=True)
        early = outcome == REQUEUE or self._step < self.last_step
        if early and outcome not in ("failed", LEFT) and self._can_save:
            self.turns.take_for_exit()
            self.state_check.compare_for_save()
            self.checkpointer.save_for_exit(self._step)

    def after_error(self, error: Exception, instead: PassTooLarge | None = None) -> None:
        """Save the last commit if `error` has left it intact. If any rank has met PassTooLarge
        or ImageLost, or has one to raise `instead` of a lack of memory, all raise that."""
        if lacks_memory(error) or isinstance(error, ImageLost) or alarm.has_sounded():
            self._after_alarm(error, instead)
        elif leaves_state_intact(error):
            self._leave_quorum()
            self._save_without_ledger()

    @property
    def _step(self) -> int:
        return self.ledger.state.step

    @property
    def _can_save(self) -> bool:
        return self.checkpointer.enable and self._step > 0

    def _leave_quorum(self) -> None:
        self.group.leave()  # first, or peers would wait for this group's heartbeat to time out
        if self.checkpointer.is_saving:  # the job's end waits for this phase
            self.ledger.phases.enter("checkpoint")

    def _save_without_ledger(self) -> None:
        if self._can_save:
            self.turns.take_for_exit()
            wait_s = self.config.batch_wait_timeout_s
            save_after_failure(self.checkpointer, self.coordinator, self.group.replica_id, wait_s)

    def _after_alarm(self, error: Exception, instead: PassTooLarge | None) -> None:
        """The same batch may end all groups, so none can count on a heal."""
        link = self.ledger.link
        errors = [error if isinstance(error, (PassTooLarge, ImageLost)) else None]
        intact = self.ledger.phases.phase not in PHASES_THAT_OVERWRITE
        if self.group.config.semi_sync_method and lacks_memory(error) and not errors[0]:
            intact = False  # putting the window's base back takes memory too
        errors = [errors[0] or instead]
        try:
            self._leave_quorum()
            alarm.reconnect(link)
            errors = link.gather(errors[0])
            if link.all_agree(intact):
                self.model.abandon_pass()
                self.state_check.refused()
                self._save_for_successor()
        except Exception:  # it must not hide the cause
            logger.exception("step %d was not saved", self._step)
        errors = [e for e in errors if e is not None]
        if errors:
            raise max(errors, key=lambda e: isinstance(e, ImageLost) or e.adapted) from None

    def _save_for_successor(self) -> None:
        if self._can_save and self.config.save_optimizer:  # or it could not load the checkpoint
            self.turns.take_for_exit()
            self.checkpointer.save_for_exit(self._step)
