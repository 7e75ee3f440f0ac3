"""A group that must exit with its state intact first saves its last commit."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.base.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.journal.checkpoints import MARKER, Marker, folder_name
from torchtitan_rl_ft.trainer.checkpoint.coordinator import LedgerCoordinator
from torchtitan_rl_ft.trainer.checkpoint.folder import LOCK_FILE, WriteLock
from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager
from torchtitan_rl_ft.trainer.checkpoint.storage import save_progress
from torchtitan_rl_ft.trainer.group_link import PeerRankFailed

POLL_S = 0.1


def save_after_failure(
    checkpointer: RLCheckpointManager, usual: LedgerCoordinator, replica_id: int, wait_s: float
) -> None:
    """Save without the ledger, which may be down. Collective over the group.

    The next ledger finds the checkpoint by its marker. If another group is writing the same
    version, this one takes over if that group dies or writes nothing for `wait_s`. A process that
    is stuck in a failed GPU's driver keeps its lock. A group that is cut off from the head of its
    cluster does not save, because it may have been replaced.
    """
    version = usual.ledger.state.version
    if not checkpointer.enable or version.fresh:
        return
    coordinator = _LockCoordinator(
        **vars(usual),
        lock=checkpointer.write_lock,
        path=Path(checkpointer.folder) / folder_name(version.step, version.history_id),
        replica_id=replica_id,
        wait_s=wait_s,
    )
    try:
        if checkpointer.fence is not None:
            usual.ledger.link.ask(checkpointer.fence.confirm)
        checkpointer.save_for_exit(version.step, coordinator)
        usual.ledger.link.gather(None)  # a barrier: the first rank that exits ends the others
    except (RuntimeError, OSError, PeerRankFailed, RoleUnreachable, RoleRefused) as e:
        coordinator.save_failed(version.step, str(e))
    finally:
        checkpointer.write_lock.release()


class _Progress(NamedTuple):
    written: int
    takeovers: int


@dataclass(kw_only=True)
class _LockCoordinator(LedgerCoordinator):
    """The group that locks an incomplete checkpoint writes it."""

    lock: WriteLock
    path: Path
    replica_id: int
    wait_s: float

    def claim(self) -> bool:
        self._seen, self._deadline = self._look(), Deadline(self.wait_s)
        while (granted := self.ledger.link.ask(self._try_claim)) is None:
            self.ledger.phases.enter("checkpoint")  # this wait has its own limit
            time.sleep(POLL_S)
        return granted

    def _try_claim(self) -> bool | None:
        """None while another group is writing."""
        try:
            locked = self.lock.acquire(self.path)
        except FileNotFoundError:  # the other group gave up and removed the folder
            locked = False
        if any(glob(self.path.parent, f"{self.path.name}*/{MARKER}")):
            return False
        if locked:
            return True
        seen = self._look()
        if seen != self._seen:
            self._seen = seen
            self._deadline.restart()
        elif self._deadline.expired():
            # Of several waiting groups, the one that creates this file takes over.
            with contextlib.suppress(FileExistsError, FileNotFoundError):
                (self.path / f"{LOCK_FILE}.{seen.takeovers}").touch(exist_ok=False)
                return True
        return None

    def _look(self) -> _Progress:
        """How much of this version is written, and how many groups have taken over. Such a group
        writes to a folder with a suffix, and holds no lock."""
        written = sum(map(save_progress, glob(self.path.parent, f"{self.path.name}*")))
        return _Progress(written, takeovers=len(list(glob(self.path, f"{LOCK_FILE}.*"))))

    def saved(self, marker: Marker, path: str) -> list[str]:
        events = self.ledger.events
        ev.emit(events, ev.Checkpoint, step=marker.step, path=path, saved_by=self.replica_id)
        return []
