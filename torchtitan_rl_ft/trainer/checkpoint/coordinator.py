"""Connects the checkpoint manager to the ledger, which picks the group that saves each step."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.checkpoints import Marker
from torchtitan_rl_ft.journal.protocol import SAVE
from torchtitan_rl_ft.models.hf_config import config_digest, read_hf_config
from torchtitan_rl_ft.trainer.guards.state_check import StateCheck
from torchtitan_rl_ft.trainer.replica.shards import all_finite
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger
from torchtitan_rl_ft.trainer.titan import ParallelDims, Trainer

logger = logging.getLogger(__name__)


@dataclass(kw_only=True)
class LedgerCoordinator:
    """Implements `SaveCoordinator` of trainer/checkpoint/manager.py."""

    ledger: GroupLedger
    parameters: Sequence[torch.nn.Parameter]
    state_check: StateCheck
    reseed: Callable[[], None]
    model: str  # from model_id
    layout: Mapping[str, int]  # from layout_of
    policy_version: int | None = None  # the newest one when this group last began to save

    def flaw(self) -> str:
        return self.state_check.flaw()

    def may_save(self, step: int) -> bool:
        # An optimizer step can overflow although its gradients were finite.
        if not self.ledger.link.all_agree(all_finite(self.parameters)):
            self.save_failed(step, "parameters are not finite")
            return False
        self.ledger.phases.enter("checkpoint")
        return self.claim()

    def claim(self) -> bool:
        """Whether this group is the one that saves the current version."""
        granted = self.ledger.claim_duty(SAVE)
        if granted:
            self.policy_version = self.ledger.policy_version()
        return granted

    def marker(self) -> Marker:
        state, tail = self.ledger.state, self.ledger.state.tail
        return Marker(
            step=state.step,
            token=state.version.history_id,
            model=self.model,
            batch=None if tail is None else {"id": tail.batch_id, "digest": tail.digest},
            policy_version=self.policy_version,
            torchft={"step": state.step, "batches_committed": state.batches_committed},
            layout=self.layout,
        )

    def saved(self, marker: Marker, path: str) -> list[str]:
        return self.ledger.finish_duty(SAVE, Version(marker.step, marker.token), {"path": path})

    def save_failed(self, step: int, reason: str) -> None:
        cause = f"checkpoint of step {step} not written; the run continues: {reason}"
        logger.error("%s", cause)
        ev.emit(self.ledger.events, ev.Fault, cause=cause, step=step, subject="checkpoint")

    def restored(self, marker: Marker, path: str, changed: list[str]) -> None:
        random_numbers = "as saved"
        if changed:
            random_numbers = f"seeded anew for step {marker.step}: {', '.join(changed)} changed"
            self.reseed()
        logger.info("restored %s; random numbers: %s", path, random_numbers)
        ev.emit(
            self.ledger.events,
            ev.Restore,
            step=marker.step,
            path=path,
            random_numbers=random_numbers,
            batch=marker.batch,
            torchft=dict(marker.torchft),
        )


def layout_of(config: Trainer.Config, dims: ParallelDims, replica_groups: int) -> dict[str, int]:
    """The settings that decide which samples each rank computes."""
    names = ("dp_replicate", "dp_shard", "cp", "tp", "pp", "ep")
    return {name: getattr(dims, name) for name in names} | {
        "replica_groups": replica_groups,
        "local_batch_size": config.training.local_batch_size,
    }


def model_id(config: Trainer.Config) -> str:
    """A digest of the model's architecture. Raises ModelConfigError."""
    assert config.model_spec is not None
    return config_digest(read_hf_config(config.hf_assets_path), config.model_spec.flavor)
