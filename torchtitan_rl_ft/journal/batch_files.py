"""Stores each sealed batch as one file, in a folder beside the journal's database.

A file is made durable before the database lists its batch, and is removed only after the database
says that the batch is no longer needed. A kill in between thus leaves only a surplus file, which
the next process that opens the journal removes.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
from collections import deque
from collections.abc import Callable, Generator, Iterable
from pathlib import Path

from torchtitan_rl_ft.base.files import fsync_dir
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.journal.errors import JournalCorrupt, JournalWriteError
from torchtitan_rl_ft.journal.protocol import BatchRef

FOLDER_NAME = "batches"

SYNC_BYTES = 32 << 20
"""`write` calls fsync each time it has written this many bytes, because the database's own fsync
calls could otherwise wait behind one large fsync of the whole file."""

_REMEDY = "restore the file from a copy, or start a new run from a checkpoint"


class BatchFiles:
    """Writes, verifies and removes the files of sealed batches. Any thread may call its methods."""

    def __init__(self, folder: Path, durable: bool = True) -> None:
        self.folder = folder
        self.durable = durable
        # The files that were written or verified last are listed with their size and modification
        # time, so that `verified` need not hash them again.
        self._intact: deque[tuple[Path, int, int]] = deque(maxlen=16)

    def path(self, ref: BatchRef) -> Path:
        """Return the path of a batch's file.

        The name includes the digest. A rollout process that has been replaced, but still runs,
        therefore cannot overwrite its successor's batch of the same id.
        """
        return self.folder / f"{ref.batch_id}-{ref.digest[:16]}.safetensors"

    def write(self, batch_id: int, chunks: Iterable[bytes | memoryview]) -> BatchRef:
        """Write a batch's file atomically from `chunks`, and return the batch's id and digest.

        Raises JournalWriteError if the file cannot be written.
        """
        temp = self.folder / f"{batch_id}-{secrets.token_hex(4)}.tmp"
        sha256 = hashlib.sha256()
        try:
            with open(temp, "wb") as file:
                synced = 0
                for chunk in chunks:
                    sha256.update(chunk)
                    file.write(chunk)
                    if self.durable and file.tell() - synced >= SYNC_BYTES:
                        os.fsync(file)
                        synced = file.tell()
                if self.durable:
                    file.flush()
                    os.fsync(file)
            ref = BatchRef(batch_id, sha256.hexdigest())
            path = temp.replace(self.path(ref))
            self._intact.append(_identity(path))
            if self.durable:
                fsync_dir(self.folder)
        except OSError as e:
            # If the cleanup fails too, the error of the write is still the one to report.
            with contextlib.suppress(OSError):
                temp.unlink()
            raise JournalWriteError(
                f"cannot write batch {batch_id} to {self.folder}: {e.strerror}. Nothing was "
                "changed; free space or repair the disk, then start the job again"
            ) from e
        return ref

    def verified(self, ref: BatchRef) -> Path:
        """Return the path of a batch's file, after checking the file against its digest.

        A file that was checked recently, and has not changed since, is not hashed again. Raises
        JournalCorrupt if the file is missing or does not match.
        """
        with self._reading(ref) as path:
            identity = _identity(path)
            if identity not in self._intact:
                with open(path, "rb") as file:
                    self._compare(ref, hashlib.file_digest(file, "sha256").hexdigest())
                self._intact.append(identity)
        return path

    def read(self, ref: BatchRef) -> bytes:
        """Return the bytes of a batch. Raises JournalCorrupt if its file is missing or does not
        match its digest."""
        with self._reading(ref) as path:
            data = path.read_bytes()
        self._compare(ref, hashlib.sha256(data).hexdigest())
        return data

    def remove(self, unwanted: Callable[[int, Path], bool]) -> None:
        """Remove each batch file for which `unwanted(batch_id, path)` is true.

        Raises JournalWriteError if a file cannot be removed.
        """

        def remove() -> None:
            for path in self.folder.iterdir():
                number = path.name.partition("-")[0]
                if number.isdecimal() and unwanted(int(number), path):
                    path.unlink(missing_ok=True)

        try:
            patiently(self.folder, remove)
        except OSError as e:
            raise JournalWriteError(f"cannot remove {e.filename}: {e.strerror}") from e

    @contextlib.contextmanager
    def _reading(self, ref: BatchRef) -> Generator[Path]:
        """Yield the path of a batch's file, and turn an OSError in the block into
        JournalCorrupt."""
        path = self.path(ref)
        try:
            yield path
        except OSError as e:
            raise JournalCorrupt(
                f"{path}: batch {ref.batch_id} has lost its data ({e.strerror}): {_REMEDY}"
            ) from e

    def _compare(self, ref: BatchRef, digest: str) -> None:
        if digest != ref.digest:
            raise JournalCorrupt(
                f"{self.path(ref)}: batch {ref.batch_id} does not match its digest: {_REMEDY}"
            )


def _identity(path: Path) -> tuple[Path, int, int]:
    stat = path.stat()
    return path, stat.st_size, stat.st_mtime_ns
