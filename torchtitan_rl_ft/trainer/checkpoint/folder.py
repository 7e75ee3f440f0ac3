"""The checkpoint folder: a check that all ranks share it, a write lock, and removal."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import socket
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import IO

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.host.storage import refresh
from torchtitan_rl_ft.base.liveness import progress
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.journal.checkpoints import MARKER
from torchtitan_rl_ft.trainer.errors import FoldersDiffer
from torchtitan_rl_ft.trainer.group_link import GroupLink

ID_FILE = ".folder-id"
LOCK_FILE = ".commit.lock"  # not listed in the marker, like all names with this prefix


def require_same_folder(folder: Path, link: GroupLink) -> None:
    """Rank 0 puts a random id in the folder, and every rank must find it there. Collective over the
    group. Raises FoldersDiffer, OSError."""
    name, written = link.ask(lambda: patiently(folder, lambda: _folder_id(folder)))
    refresh(folder.parent, folder)
    try:
        found = patiently(folder, (folder / name).read_text)
    except OSError:
        found = ""
    seen = link.gather((f"{socket.gethostname()}:{folder}", found))
    for rank, (where, other) in enumerate(seen):
        if other != written:
            raise FoldersDiffer(
                f"rank 0 and rank {rank} of a replica group see different checkpoint folders, "
                f"{seen[0][0]} and {where}: put job.dump_folder on a shared file system"
            )


def _folder_id(folder: Path) -> tuple[str, str]:
    """The name and content of a file that never changes. Groups that start together may each
    create one."""
    path = next(iter(glob(folder, f"{ID_FILE}*")), folder / f"{ID_FILE}.{secrets.token_hex(8)}")
    if not path.exists():
        write_atomic(path, secrets.token_hex(8).encode())
    return path.name, path.read_text()


class WriteLock:
    """Shows other groups that a checkpoint is being written. The writer's death releases it."""

    def __init__(self) -> None:
        self._file: IO[str] | None = None
        self._checkpoint: Path | None = None
        self.created: Path | None = None
        """The folder that the last `acquire` has created, until `release`."""

    def acquire(self, checkpoint: Path) -> bool:
        """Create the folder if needed, and lock it without waiting. On a file system without
        locks, only the folder's creator succeeds. Raises OSError."""
        if self._file is not None and self._checkpoint == checkpoint:
            return True
        self.release()
        with contextlib.suppress(FileExistsError):
            checkpoint.mkdir(parents=True)
            self.created = checkpoint
        with contextlib.ExitStack() as stack:
            file = stack.enter_context(open(checkpoint / LOCK_FILE, "a"))
            locked = files.lock_if_supported(file)
            if locked or (locked is None and self.created):
                self._file, self._checkpoint = file, checkpoint
                stack.pop_all()
        return self._file is not None

    def release(self) -> None:
        self.created = None
        if self._file is not None:
            self._file.close()
            self._file = None


class Remover:
    """Removes checkpoints in the background. The marker goes first, so that a partly removed one
    does not look complete. A checkpoint that is being read stays until the next call."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None

    def remove(self, folders: Sequence[Path]) -> None:
        free = [folder for folder in folders if _remove_marker(folder)]
        self.wait()
        if free:
            self._thread = threading.Thread(target=_remove, args=(free,), name="checkpoint-remover")
            self._thread.start()

    def wait(self) -> None:
        if self._thread is not None:
            self._thread.join()


def _remove_marker(folder: Path) -> bool:
    """Returns False, and keeps the marker, if the checkpoint is being read."""
    try:
        fd = os.open(folder / MARKER, os.O_RDWR)  # NFS locks need it
    except FileNotFoundError:
        return True
    try:
        if files.lock_if_supported(fd) is False:
            return False
        (folder / MARKER).unlink(missing_ok=True)
    finally:
        os.close(fd)
    return True


def _remove(folders: Sequence[Path]) -> None:
    for folder in folders:
        # Leftovers have no marker, so they are removed the next time.
        shutil.rmtree(folder, ignore_errors=True)
        progress.advance()
