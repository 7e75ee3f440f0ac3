"""Detects huge pages in a tmpfs (Linux, admin-guide/mm/transhuge.rst).

A copy between processes looks up each page, which with 4 KiB pages takes as long as the copy.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

import psutil

SHMEM = Path("/sys/kernel/mm/transparent_hugepage/shmem_enabled")
IN_USE = ("always", "within_size")
"""The values of the mount option `huge` that give huge pages to a file of known size."""


@dataclass(frozen=True)
class MemoryMount:
    """The type and the options of a file system."""

    kind: str
    options: str


def mount_of(folder: Path) -> MemoryMount:
    """The innermost mount that contains `folder`."""
    resolved = folder.resolve()
    over = [m for m in psutil.disk_partitions(all=True) if resolved.is_relative_to(m.mountpoint)]
    # Of several mounts on one folder, the last one is visible.
    best = max(enumerate(over), key=lambda m: (len(m[1].mountpoint), m[0]), default=None)
    return MemoryMount(best[1].fstype, best[1].opts) if best else MemoryMount("unknown", "")


def has_huge_pages(mount: MemoryMount, shmem: Path = SHMEM) -> bool:
    """The mount option decides, unless the kernel forces or denies huge pages globally."""
    try:
        chosen = re.search(r"\[(\w+)\]", shmem.read_text())
    except OSError:
        return False  # this kernel has none
    if chosen is not None and chosen[1] in ("force", "deny"):
        return chosen[1] == "force"
    asked = re.search(r"(?:^|,)huge=(\w+)", mount.options)
    return asked is not None and asked[1] in IN_USE
