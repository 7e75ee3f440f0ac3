"""A group that has to end with its state intact saves its last commit first."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft import fatal
from torchtitan_rl_ft.journal.checkpoints import Marker, folder_name
from torchtitan_rl_ft.journal.client import BatchWaitTimeout
from torchtitan_rl_ft.observability.events import Kind
from torchtitan_rl_ft.replica.group import NoQuorum
from torchtitan_rl_ft.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.run_folder import ATTEMPT_ENV, RunFolder
from torchtitan_rl_ft.trainer.addresses import role_url
from torchtitan_rl_ft.trainer.checkpoint import RLCheckpointManager
from torchtitan_rl_ft.trainer.group_link import PeerRankFailed
from torchtitan_rl_ft.trainer.refusals import TooManyRefusals
from torchtitan_rl_ft.trainer.saving import Saving
from torchtitan_rl_ft.trainer.stepper import NumericStop


class JobFailed(Exception):
    """The supervised job has failed, so what this rank waits for will not come."""


BETWEEN_STEPS = (
    JobFailed,
    NoQuorum,
    BatchWaitTimeout,
    RoleUnreachable,
    RoleRefused,
    NumericStop,
    TooManyRefusals,
)
"""Errors that leave model and optimizer as of the last commit."""


def raise_if_job_failed(folder: RunFolder) -> None:
    if ATTEMPT_ENV in os.environ and (found := fatal.declared(folder)) is not None:
        raise JobFailed(found.cause)


def url_of(folder: RunFolder, role: str) -> str | None:
    """`role_url` for a client that must not wait for a dead role of a failed job."""
    try:
        raise_if_job_failed(folder)
    except JobFailed:
        if (address := folder.role(role)) is None or not address.alive():
            raise
    return role_url(folder, role)


def leaves_state_intact(error: Exception) -> bool:
    if isinstance(error, PeerRankFailed):
        return str(error).startswith(tuple(f"{kind.__name__}:" for kind in BETWEEN_STEPS))
    return isinstance(error, BETWEEN_STEPS)


def save_after_failure(checkpointer: RLCheckpointManager, saving: Saving, replica_id: int) -> None:
    """Collective over the group. It needs no ledger: the next one finds the checkpoint by its
    marker."""
    if not checkpointer.enable or saving.lineage.step == 0:
        return
    duty = _WithoutLedger(**vars(saving), folder=Path(checkpointer.folder), replica_id=replica_id)
    try:
        checkpointer.save_for_exit(saving.lineage.step, duty)
        saving.link.gather(None)  # the first rank that exits ends the others
    except (RuntimeError, OSError, PeerRankFailed) as e:  # a lost rank, a full disk
        duty.save_failed(saving.lineage.step, str(e))


@dataclass(frozen=True)
class _WithoutLedger(Saving):
    folder: Path
    replica_id: int

    def claim(self) -> bool:
        """The group that creates the checkpoint's folder writes it."""
        self.stepper.enter("checkpoint")
        return self.link.ask(self._create_folder)

    def _create_folder(self) -> bool:
        try:
            (self.folder / folder_name(self.lineage.step, self.lineage.token)).mkdir(parents=True)
        except FileExistsError:
            return False
        return True

    def saved(self, marker: Marker, path: str) -> list[str]:
        self.events.emit(Kind.CHECKPOINT, step=marker.step, path=path, saved_by=self.replica_id)
        return []
