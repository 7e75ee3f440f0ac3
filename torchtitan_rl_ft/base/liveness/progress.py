"""Counts the pieces of a model that this process moves or computes, so that a time limit can tell
slow work from stuck work."""

from __future__ import annotations

import io
import os
from typing import Any

SYNC_BYTES = 256 * 2**20

_count = 0


def advance() -> None:
    global _count
    _count += 1


def count() -> int:
    """Grows while any thread advances."""
    return _count


class SyncingWriter(io.RawIOBase):
    """Reports its writes to `file`, and syncs as it goes. Otherwise the page cache would take a
    whole checkpoint at once, and one `fsync` would then show no progress for minutes."""

    def __init__(self, file: Any) -> None:
        self._file, self._unsynced = file, 0

    def write(self, data: Any) -> int:
        view = memoryview(data)
        for start in range(0, view.nbytes, SYNC_BYTES):
            self._unsynced += self._file.write(view.cast("B")[start : start + SYNC_BYTES])
            if self._unsynced >= SYNC_BYTES:
                self.flush()
                os.fsync(self.fileno())
                self._unsynced = 0
            advance()
        return view.nbytes

    def flush(self) -> None:
        if not self._file.closed:
            self._file.flush()

    def fileno(self) -> int:
        return self._file.fileno()

    def tell(self) -> int:
        return self._file.tell()
