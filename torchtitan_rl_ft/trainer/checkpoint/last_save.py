"""A group that has to end with its state intact saves its last commit first."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass, field
from pathlib import Path

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.journal.checkpoints import MARKER, Marker, folder_name
from torchtitan_rl_ft.journal.client import BatchWaitTimeout
from torchtitan_rl_ft.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.run_folder import ATTEMPT_ENV, RunFolder
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.trainer.checkpoint.folder import WriteLock
from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager
from torchtitan_rl_ft.trainer.checkpoint.saving import Saving
from torchtitan_rl_ft.trainer.group_link import PeerRankFailed
from torchtitan_rl_ft.trainer.loop import NumericStop
from torchtitan_rl_ft.trainer.process.addresses import role_url
from torchtitan_rl_ft.trainer.replica.group import NoQuorum
from torchtitan_rl_ft.trainer.step.recovery import TooManyRefusals

POLL_S = 0.1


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


def save_after_failure(
    checkpointer: RLCheckpointManager, saving: Saving, replica_id: int, wait_s: float
) -> None:
    """Collective over the group. It needs no ledger: the next one finds the checkpoint by its
    marker. If another group is writing the same state, this one waits up to `wait_s` and takes
    over should that group die."""
    at = saving.lineage
    if not checkpointer.enable or at.step == 0:
        return
    duty = _WithoutLedger(
        **vars(saving),
        path=Path(checkpointer.folder) / folder_name(at.step, at.token),
        replica_id=replica_id,
        wait_s=wait_s,
    )
    try:
        checkpointer.save_for_exit(at.step, duty)
        saving.link.gather(None)  # the first rank that exits ends the others
    except (RuntimeError, OSError, PeerRankFailed) as e:  # a lost rank, a full disk
        duty.save_failed(at.step, str(e))
    finally:
        duty.lock.release()


@dataclass(frozen=True)
class _WithoutLedger(Saving):
    path: Path
    replica_id: int
    wait_s: float
    lock: WriteLock = field(default_factory=WriteLock)

    def claim(self) -> bool:
        """The group that locks an incomplete checkpoint writes it."""
        self.stepper.enter("checkpoint")
        deadline_s = time.monotonic() + self.wait_s
        while (granted := self.link.ask(lambda: self._try_claim(deadline_s))) is None:
            time.sleep(POLL_S)
        return granted

    def _try_claim(self, deadline_s: float) -> bool | None:
        """None while another group is writing."""
        try:
            locked = self.lock.acquire(self.path)
        except FileNotFoundError:  # the other group gave up and removed the folder
            locked = False
        if (self.path / MARKER).exists():
            return False
        return locked if locked or time.monotonic() > deadline_s else None

    def saved(self, marker: Marker, path: str) -> list[str]:
        self.events.emit(Kind.CHECKPOINT, step=marker.step, path=path, saved_by=self.replica_id)
        return []
