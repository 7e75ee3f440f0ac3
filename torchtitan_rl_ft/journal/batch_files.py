"""The sealed batches' bytes, one file each, beside the database.

A file is durable before its row commits, and is removed only after the database says that it is
freed. A kill in between leaves a file too many, which the next owner removes.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
from collections import deque
from collections.abc import Callable, Generator, Iterable
from pathlib import Path

from torchtitan_rl_ft.files import fsync_dir
from torchtitan_rl_ft.journal.errors import JournalCorrupt, JournalWriteError
from torchtitan_rl_ft.journal.protocol import BatchRef
from torchtitan_rl_ft.storage.pause import patiently

FOLDER_NAME = "batches"

SYNC_BYTES = 32 << 20
"""A file is synced in parts, because the database's own syncs can queue behind a large one."""

_REMEDY = "restore the file from a copy, or start a new run from a checkpoint"


class BatchFiles:
    """Any thread may call the methods."""

    def __init__(self, folder: Path, durable: bool = True) -> None:
        self.folder = folder
        self._durable = durable
        self._intact: deque[tuple[Path, int, int]] = deque(maxlen=16)

    def path(self, ref: BatchRef) -> Path:
        """With the digest in the name, a replaced owner cannot overwrite its successor's file."""
        return self.folder / f"{ref.batch_id}-{ref.digest[:16]}.safetensors"

    def write(self, batch_id: int, chunks: Iterable[bytes | memoryview]) -> BatchRef:
        """Raises JournalWriteError."""
        temp = self.folder / f"{batch_id}-{secrets.token_hex(4)}.tmp"
        sha256 = hashlib.sha256()
        try:
            with open(temp, "wb") as file:
                synced = 0
                for chunk in chunks:
                    sha256.update(chunk)
                    file.write(chunk)
                    if self._durable and file.tell() - synced >= SYNC_BYTES:
                        os.fsync(file)
                        synced = file.tell()
                if self._durable:
                    file.flush()
                    os.fsync(file)
            ref = BatchRef(batch_id, sha256.hexdigest())
            path = temp.replace(self.path(ref))
            self._intact.append(_identity(path))
            if self._durable:
                fsync_dir(self.folder)
        except OSError as e:
            with contextlib.suppress(OSError):  # report the first error
                temp.unlink()
            raise JournalWriteError(
                f"cannot write batch {batch_id} to {self.folder}: {e.strerror}. Nothing was "
                "changed; free space or repair the disk, then start the job again"
            ) from e
        return ref

    def verified(self, ref: BatchRef) -> Path:
        """The batch's file. It is hashed, unless that was done recently. Raises JournalCorrupt."""
        with self._reading(ref) as path:
            identity = _identity(path)
            if identity not in self._intact:
                with open(path, "rb") as file:
                    self._compare(ref, hashlib.file_digest(file, "sha256").hexdigest())
                self._intact.append(identity)
        return path

    def read(self, ref: BatchRef) -> bytes:
        """Raises JournalCorrupt."""
        with self._reading(ref) as path:
            data = path.read_bytes()
        self._compare(ref, hashlib.sha256(data).hexdigest())
        return data

    def remove(self, unwanted: Callable[[int, Path], bool]) -> None:
        """Remove the files for which `unwanted(batch id, path)` holds. Raises JournalWriteError."""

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
