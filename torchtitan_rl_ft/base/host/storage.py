"""What the file system of a folder offers to several hosts."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

NETWORK_TYPES = frozenset(
    {"nfs", "nfs4", "lustre", "gpfs", "ceph", "cifs", "smb3", "beegfs", "wekafs", "fuse.glusterfs"}
)

GLOBAL_LOCK_TYPES = frozenset(
    {"btrfs", "ceph", "ext4", "lustre", "nfs", "nfs4", "overlay", "tmpfs", "xfs", "zfs"}
)
LOCAL_LOCKS = frozenset(
    {"nolock", "local_lock=all", "local_lock=flock", "local_lock=posix", "localflock", "nobrl"}
)
"""Mount options of NFS, Lustre and SMB with which a lock does not exclude other hosts."""

OBJECT_STORES = frozenset(
    {"gcsfuse", "s3fs", "mountpoint-s3", "goofys", "geesefs", "rclone", "blobfuse", "blobfuse2"}
)
"""FUSE programs that present a bucket as a folder."""


@dataclass(frozen=True)
class Mount:
    type: str = ""
    options: frozenset[str] = frozenset()

    @property
    def on_network(self) -> bool:
        return self.type in NETWORK_TYPES

    @property
    def is_object_store(self) -> bool:
        return self.type.removeprefix("fuse.") in OBJECT_STORES

    @property
    def shows_all_locks(self) -> bool:
        """Whether a free lock is known to be free for every host and container that mounts it."""
        return self.type in GLOBAL_LOCK_TYPES and not self.local_locks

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
    kind = f"fuse.{found.device}" if found.fstype == "fuse" else found.fstype
    return Mount(kind, frozenset(found.opts.split(",")))


def refresh(*folders: Path) -> None:
    """Call this before looking for a file that another host has just created. An NFS client
    remembers for up to a minute that a name was missing, unless its folder is opened again."""
    for folder in folders:
        with contextlib.suppress(OSError):
            os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))


def sharing_problem(folder: Path) -> str | None:
    """Why a cluster cannot use this run folder, as far as its mount tells."""
    option = mount_of(folder).local_locks
    if option:
        return without_locks(folder, f"it is mounted with {option}")
    return journal_problem(folder)


def journal_problem(folder: Path) -> str | None:
    """Why this run folder is unsafe even for one host, as far as its mount tells."""
    mount = mount_of(folder)
    if not mount.is_object_store:
        return None
    return (
        f"{folder} is on an object store ({mount.type}), which lacks the locks and the durable "
        "small writes that the journal needs: set job.dump_folder to a folder on a file system, "
        "and copy an earlier run there"
    )


def without_locks(folder: Path, why: str | None) -> str:
    """The error message for a run folder whose locks do not work."""
    return (
        f"{folder} is on a file system without working locks ({why}), so two jobs could write its "
        "journal at once: mount it with locks (NFS: lock,local_lock=none; Lustre: flock), or set "
        "job.dump_folder to a folder elsewhere"
    )
