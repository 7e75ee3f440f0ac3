"""All changes to a rank's training state: updates, restores and heals."""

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
    """The counters that checkpoints, memory snapshots and heals carry. Whatever replaces the
    tensors also loads these, so loading them forgets all that came from the old tensors."""

    state: TrainState
    guards: NumericGuards
    host_copy: HostCopy
    window: WindowState | None

    def state_dict(self) -> dict[str, Any]:
        progress = self.state.to_json() | {"usual_norm": self.guards.rerun.scale.usual}
        # One string, because DCP flattens nested values and loads only the keys that exist.
        return {"progress": json.dumps(progress)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._load(json.loads(state_dict["progress"]))

    def reset(self) -> None:
        self._load(TrainState().to_json())

    def _load(self, progress: dict[str, Any]) -> None:
        self.host_copy.changed()
        self.state.load(progress)
        self.guards.rerun.scale.usual = progress.get("usual_norm", 0.0)
        if self.window is not None:
            self.window.reset()


@dataclass(kw_only=True)
class Learner:
    model: Model
    live: LiveState
    window: WindowState | None  # in semi-synchronous training
    progress: Progress
    state_check: StateCheck
    snapshots: MemorySnapshots
    checkpointer: RLCheckpointManager
    run_folder: Path
    link: GroupLink
    client: LedgerClient  # for heartbeats while it loads

    def update(self) -> dict[str, float]:
        """Apply the last update of a step, and step the scheduler. Returns the learning rates that
        were used."""
        rates = self.live.lr_schedulers.get_metrics()
        self.progress.host_copy.changed()
        self.step_optimizer(last=True)
        self.live.lr_schedulers.step()
        self.model.discard()
        return rates

    def step_optimizer(self, *, last: bool = False) -> None:
        self.checkpointer.maybe_wait_for_staging()
        with self.state_check.around_update(last=last):
            if self.window is not None:
                self.window.outer_step()
            else:
                self.live.optimizers.step()

    def drop_state(self) -> None:
        """Forget the corrupt state, and reload the parts that no heal or checkpoint replaces."""
        self.checkpointer.finish(wait=True)
        self.model.discard()
        self.model.loss_fn.reset()
        self.progress.reset()
        with long_work(self.link):
            self.model.load_frozen()

    def restore(self, checkpoint: CheckpointRef | None) -> None:
        """Load a memory snapshot, or else the checkpoint, or the initial weights if it is None.

        Raises CheckpointDamaged, CheckpointUnusable, FileNotFoundError, or RuntimeError if the
        checkpoint belongs to another history.
        """
        loading = LiveBeats(self.client)  # the other groups wait for this one while it lives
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
        # Loading a scheduler does not update the learning rates of its optimizer.
        for scheduler in self.live.lr_schedulers:
            rates = scheduler.get_last_lr()
            for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=True):
                group["lr"] = rate

    def state_dict(self) -> dict[str, Any]:
        """What a donor sends in a heal. It is valid until the next optimizer step."""
        check = json.dumps(self.state_check.for_joiner())
        return self.live.state_dict() | self.progress.state_dict() | {"state_check": check}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Take a donor's state. Raises StateMismatch before anything has changed."""
        self.live.load_state_dict(state_dict)
        self.progress.load_state_dict(state_dict)
        self.state_check.healed(json.loads(state_dict["state_check"]))
