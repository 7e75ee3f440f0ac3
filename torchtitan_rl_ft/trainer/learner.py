"""Makes all changes to a rank's training state: optimizer updates, restores and heals.

`loop.py` and `step/recovery.py` decide when each of them happens.
"""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.journal.client import LedgerClient, LiveBeats
from torchtitan_rl_ft.journal.protocol import CheckpointRef
from torchtitan_rl_ft.trainer.checkpoint.host_copy import HostCopy
from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager
from torchtitan_rl_ft.trainer.checkpoint.memory_snapshot import MemorySnapshots
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards.numeric import NumericGuards
from torchtitan_rl_ft.trainer.guards.state_check import StateCheck
from torchtitan_rl_ft.trainer.model import Model
from torchtitan_rl_ft.trainer.process.long_work import long_work
from torchtitan_rl_ft.trainer.replica.live_state import LiveState
from torchtitan_rl_ft.trainer.semi_sync.window_state import WindowState
from torchtitan_rl_ft.trainer.train_state import TrainState

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Progress:
    """The small part of the training state that is no tensor, such as the step and the history id.

    Checkpoints, memory snapshots and heals all carry it. Whatever replaces the tensors thus also
    loads this object, so loading it is also the place to discard what was derived from the old
    tensors: their host copy, and the semi-sync window.
    """

    state: TrainState
    guards: NumericGuards
    host_copy: HostCopy
    window: WindowState | None

    def state_dict(self) -> dict[str, Any]:
        progress = self.state.to_json() | {"usual_norm": self.guards.rerun.scale.usual}
        # Store all values as one string, because torch's distributed checkpoint flattens nested
        # values, and loads only the keys that the target already has.
        return {"progress": json.dumps(progress)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._load(json.loads(state_dict["progress"]))

    def reset(self) -> None:
        """Go back to the values of step 0."""
        self._load(TrainState().to_json())

    def _load(self, progress: dict[str, Any]) -> None:
        self.host_copy.changed()
        self.state.load(progress)
        self.guards.rerun.scale.usual = progress.get("usual_norm", 0.0)
        if self.window is not None:
            self.window.reset()


@dataclass(kw_only=True)
class Learner:
    """Updates, restores and heals one rank's training state.

    torchft uses `state_dict` and `load_state_dict` to heal one group from another.

    Attributes:
        live: The trained tensors, with their optimizers and schedulers.
        window: The state of semi-synchronous training, or None in other jobs.
        client: Sends the ledger heartbeats during a restore.
    """

    model: Model
    live: LiveState
    window: WindowState | None
    progress: Progress
    state_check: StateCheck
    snapshots: MemorySnapshots
    checkpointer: RLCheckpointManager
    run_folder: Path
    link: GroupLink
    client: LedgerClient

    def update(self) -> dict[str, float]:
        """Apply a committed step's last optimizer update, advance the learning-rate schedule, and
        drop the gradients.

        Returns the learning rates that the update used.
        """
        rates = self.live.lr_schedulers.get_metrics()
        self.progress.host_copy.changed()
        self.step_optimizer(last=True)
        self.live.lr_schedulers.step()
        self.model.discard()
        return rates

    def step_optimizer(self, *, last: bool = False) -> None:
        """Step the optimizer, or the outer optimizer in semi-sync training.

        This first waits until a background save has copied the state. `last` marks the last update
        of a step, whose checksums the groups compare.
        """
        self.checkpointer.maybe_wait_for_staging()
        with self.state_check.around_update(last=last):
            if self.window is not None:
                self.window.outer_step()
            else:
                self.live.optimizers.step()

    def drop_state(self) -> None:
        """Give up a corrupt state, and reload the frozen weights, which no heal or checkpoint
        replaces.

        A restore or a heal must follow, to replace the trained weights.
        """
        self.checkpointer.finish(wait=True)
        self.model.discard()
        self.model.loss_fn.reset()
        self.progress.reset()
        with long_work(self.link):
            self.model.load_frozen()

    def restore(self, checkpoint: CheckpointRef | None) -> None:
        """Load the state from a memory snapshot if there is a usable one, or else from
        `checkpoint`. If `checkpoint` is None, the initial weights take its place.

        Raises:
            CheckpointDamaged: If the checkpoint's files are damaged, so an older one must be tried.
            CheckpointUnusable: If the checkpoint does not fit this job.
            FileNotFoundError: If a file to load is missing.
            RuntimeError: If the checkpoint belongs to another history.
        """
        # Send heartbeats during the load, because the other groups wait for a restoring group only
        # while they know that this group is alive.
        loading = LiveBeats(self.client)
        if self.link.is_leader:
            loading.start(self.progress.state.version, "attach")
        try:
            with long_work(self.link):
                self._load(checkpoint)
                self.state_check.loaded()
        finally:
            loading.stop()

    def _load(self, checkpoint: CheckpointRef | None) -> None:
        state = self.progress.state
        if self.snapshots.restore(checkpoint.step if checkpoint else 0):
            logger.info("restored the memory snapshot of step %d", state.step)
        elif checkpoint is None:
            self.model.load_initial()
            self.live.reset_optimizer()
            self.progress.reset()
        else:
            self.checkpointer.restore(self.run_folder / checkpoint.path)
            if state.version != checkpoint.version:
                raise RuntimeError(
                    f"checkpoint {checkpoint.path} holds {state.version}, but the ledger expects "
                    f"{checkpoint.version}"
                )
        # Loading a scheduler does not update the learning rates of its optimizer, so copy them.
        for scheduler in self.live.lr_schedulers:
            rates = scheduler.get_last_lr()
            for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=True):
                group["lr"] = rate

    def state_dict(self) -> dict[str, Any]:
        """Return the state that this group sends to a peer that heals from it.

        The tensors are not copies, so the result is valid only until the next optimizer step.
        """
        check = json.dumps(self.state_check.for_joiner())
        return self.live.state_dict() | self.progress.state_dict() | {"state_check": check}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state that a peer has sent in a heal.

        If that state does not fit this model, this raises StateMismatch before it changes anything.
        """
        self.live.load_state_dict(state_dict)
        self.progress.load_state_dict(state_dict)
        self.state_check.healed(json.loads(state_dict["state_check"]))
