"""Files in a memory file system: mapped by a weight server and by the ranks that write them."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

import psutil

from torchtitan_rl_ft.base.host.syscalls import free_pages
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE, Range, total

_BLOCK_BYTES = 512  # the unit of st_blocks


def free_bytes(folder: str | Path) -> int:
    """A tmpfs may promise more memory than the machine has, and the kernel then kills processes.
    Raises OSError."""
    return min(shutil.disk_usage(folder).free, psutil.virtual_memory().available)


def stored_bytes(folder: Path) -> int:
    """The size of the buffers in a server's folder, which may change meanwhile."""
    nbytes = 0
    with contextlib.suppress(OSError):
        for file in folder.glob(f"*/{WEIGHTS_FILE}"):
            nbytes += file.stat().st_size
    return nbytes


class MappedFile:
    """A shared, writable mapping of a sparse file. It survives renames, and is unmapped when the
    last reference is gone. Raises OSError."""

    def __init__(self, path: Path) -> None:
        self._folder = path.parents[1]
        self.file = open(path, "r+b", buffering=0)  # noqa: SIM115
        self.nbytes = self.stat().st_size
        self._map = mmap.mmap(self.file.fileno(), self.nbytes)
        self.data = memoryview(self._map)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self._map))

    def __del__(self) -> None:
        if hasattr(self, "file"):
            self.file.close()

    def stat(self) -> os.stat_result:
        return os.fstat(self.file.fileno())

    @property
    def removed(self) -> bool:
        return self.stat().st_nlink == 0

    @property
    def unallocated_bytes(self) -> int:
        return max(0, self.nbytes - self.stat().st_blocks * _BLOCK_BYTES)

    def allocate(self, ranges: Sequence[Range]) -> None:
        """Call this before writing `ranges`: a write to a full tmpfs kills the process with SIGBUS.
        Raises OSError."""
        missing = self.unallocated_bytes
        if not missing:
            return
        needed = min(missing, total(ranges))
        if needed > (free := free_bytes(self._folder)):
            raise OSError(
                errno.ENOSPC,
                f"{self._folder} needs {needed / 1e9:.2f} GB for the weights and has "
                f"{free / 1e9:.2f} GB free; see weights.memory_folder",
            )
        for start, end in ranges:
            os.posix_fallocate(self.file.fileno(), start, end - start)

    def free(self) -> None:
        """Release the pages now, even if other processes still map the file. They read zeros."""
        free_pages(self._map)
