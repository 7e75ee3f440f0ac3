"""What the file system of a folder offers to several hosts."""

from __future__ import annotations

import contextlib
import errno
import os
from dataclasses import dataclass
from pathlib import Path

NO_LOCKS = (errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK)
"""The errors of a file system that has no locks."""

NETWORK_TYPES = frozenset(
    {"nfs", "nfs4", "lustre", "gpfs", "ceph", "cifs", "smb3", "beegfs", "wekafs", "fuse.glusterfs"}
)

LOCAL_LOCKS = frozenset(
    {"nolock", "local_lock=all", "local_lock=flock", "local_lock=posix", "localflock", "nobrl"}
)
"""Mount options of NFS, Lustre and SMB with which a lock does not exclude other hosts."""


@dataclass(frozen=True)
class Mount:
    type: str = ""
    options: frozenset[str] = frozenset()

    @property
    def on_network(self) -> bool:
        return self.type in NETWORK_TYPES

    @property
    def local_locks(self) -> str | None:
        """The option that confines locks to this host, if there is one."""
        return min(self.options & LOCAL_LOCKS, default=None)


def mount_of(path: Path) -> Mount:
    import psutil

    resolved = path.resolve()
    above = [m for m in psutil.disk_partitions(all=True) if resolved.is_relative_to(m.mountpoint)]
    if not above:
        return Mount()
    found = max(reversed(above), key=lambda m: len(m.mountpoint))  # a later mount hides the others
    return Mount(found.fstype, frozenset(found.opts.split(",")))


def refresh(*folders: Path) -> None:
    """Call this before looking for a file that another host has just created. An NFS client
    remembers for up to a minute that a name was missing, unless its folder is opened again."""
    for folder in folders:
        with contextlib.suppress(OSError):
            os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))


def without_locks(folder: Path, why: str | None) -> str:
    """The error message for a run folder whose locks do not work."""
    return (
        f"{folder} is on a file system without working locks ({why}), so two jobs could write its "
        "journal at once: mount it with locks (NFS: lock,local_lock=none; Lustre: flock), or set "
        "job.dump_folder to a folder elsewhere"
    )
