"""DCP's stager, writer and loader, with reports of their progress (base/liveness/progress.py)."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Generator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, override

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint._state_dict_stager import StateDictStager
from torch.distributed.checkpoint.filesystem import FileSystem, _FileSystemWriter

from torchtitan_rl_ft.base.liveness import progress
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.journal.checkpoints import is_downloaded
from torchtitan_rl_ft.models.platform import dcp_reading


class Stager(StateDictStager):
    """Stages an asynchronous save. It copies only the storages that have no host copy yet."""

    should_synchronize_after_execute = False

    def __init__(self, copies: Mapping[torch.UntypedStorage, torch.UntypedStorage]) -> None:
        super().__init__()
        self._copies = copies

    @override
    def _stage_untyped_storage(
        self, storage: torch.UntypedStorage, non_blocking: bool = False
    ) -> torch.UntypedStorage:
        if storage in self._copies:
            return self._copies[storage]
        return super()._stage_untyped_storage(storage, non_blocking)


class Writer(_FileSystemWriter):
    """The public subclass would also replace the stager of an asynchronous save."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.fs = _SyncingFiles()
        self.verify: Callable[[], None] | None = None
        """Raises OSError if the tensors that were just written are corrupt."""

    # Each rank waits for the storage by itself, so the ranks need not agree on another attempt.

    @override
    def prepare_local_plan(self, plan: dcp.SavePlan) -> dcp.SavePlan:
        return patiently(str(self.path), partial(super().prepare_local_plan, plan))

    @override
    def write_data(self, plan: dcp.SavePlan, planner: dcp.SavePlanner) -> Any:
        written = patiently(str(self.path), partial(super().write_data, plan, planner))
        if self.verify is not None:
            self.verify()
        return written

    @override
    def finish(self, metadata: dcp.Metadata, results: Any) -> None:
        patiently(str(self.path), partial(super().finish, metadata, results))


class _SyncingFiles(FileSystem):
    @contextlib.contextmanager
    @override
    def create_stream(self, path: str | os.PathLike, mode: str) -> Generator[Any]:
        try:
            with super().create_stream(path, mode) as file, progress.SyncingWriter(file) as stream:
                yield stream
        except Exception:
            with contextlib.suppress(OSError):  # leave the space to the journal and the logs
                os.unlink(path)
            raise


class LoadPlanner(dcp.DefaultLoadPlanner):
    @override
    def commit_tensor(self, read_item: dcp.ReadItem, tensor: torch.Tensor) -> None:
        progress.advance()


class DataOnlyPlanner(dcp_reading.Planner, LoadPlanner):
    """Refuses the other objects that a user's own optimizer may store."""


def load(state: dict[str, Any], folder: str) -> None:
    """Fill `state` from a checkpoint. Collective. Raises CheckpointException."""
    downloaded = is_downloaded(Path(folder))
    reader = dcp_reading.Reader(folder) if downloaded else None
    planner = DataOnlyPlanner() if downloaded else LoadPlanner()
    dcp.load(state, checkpoint_id=folder, storage_reader=reader, planner=planner)


def save_progress(folder: Path) -> int:
    """Includes the size of the files, because with pinned memory another process writes them."""
    total = progress.count()
    with contextlib.suppress(OSError):  # the save reports it
        total += sum(file.stat().st_size for file in folder.glob("*.distcp"))
    return total
