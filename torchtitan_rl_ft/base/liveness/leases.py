"""Lease files, which distinguish a replica group that has ended from one that is only silent.

The first rank of a group writes one file, named after the group's id in torchft, and touches it
with each heartbeat. The lease has ended once the group releases it or its process has exited. A
missing or unreadable file proves nothing, and neither does a pid on another host.

An empty file beside the leases says that the supervisor has set a group aside (stalls.py). While it
exists, the group has no heartbeat at the lighthouse, and the other groups do not wait for it.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.base.files import if_offered, write_atomic
from torchtitan_rl_ft.base.host.local_folder import synced_folder
from torchtitan_rl_ft.base.host.process import can_run
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.base.storage.polling import names_in, read_small

REPLICA_PREFIX = "torchtitan_ft_"
_ASIDE = ".aside"


def replica_name(replica_id: int) -> str:
    """Return a group's name in torchft, which appends ":" and a random id for each process."""
    return f"{REPLICA_PREFIX}{replica_id:05d}"


@dataclass(frozen=True)
class Lease:
    ended: bool
    renewed_ns: int
    """The file's modification time. Compare it only with earlier values: clocks may differ."""


class Leases:
    """The leases of one run. Methods that write raise OSError."""

    def __init__(self, run: RunFolder) -> None:
        self._folder = synced_folder(run.live) / "leases"

    def acquire(self, member: str) -> None:
        me = ProcessId.current()
        owner = {"host": socket.gethostname(), "pid": me.pid, "start_time": me.start_time}
        write_atomic(self._path(member), json.dumps(owner).encode())

    def renew(self, member: str) -> None:
        # The lighthouse removes the lease of a long-silent group.
        with contextlib.suppress(FileNotFoundError), if_offered():
            return os.utime(self._path(member))
        self.acquire(member)

    def release(self, member: str) -> None:
        """Empty the file, which also works on a full disk."""
        os.truncate(self._path(member), 0)

    def store_remote(self, member: str, *, ended: bool) -> None:
        """Renew or end the copy of a lease that is held on another node."""
        self._folder.mkdir(parents=True, exist_ok=True)
        if ended:
            self._path(member).write_bytes(b"")
        elif self._path(member).exists():
            self.renew(member)
        else:
            self.acquire(member)

    def remove(self, member: str) -> None:
        self._path(member).unlink(missing_ok=True)

    def members(self) -> list[str]:
        return [n.removesuffix(".lease") for n in names_in(self._folder) if n.endswith(".lease")]

    def read(self, member: str) -> Lease | None:
        path = self._path(member)
        try:
            owner = read_small(path)
            return Lease(not owner or _has_exited(**json.loads(owner)), path.stat().st_mtime_ns)
        except (OSError, ValueError, TypeError):
            return None

    def has_ended(self, member: str) -> bool:
        lease = self.read(member)
        return lease is not None and lease.ended

    def set_aside(self, names: Collection[str]) -> None:
        """Set aside the groups with these names in torchft, and no others."""
        for name in set(self.names_set_aside()).symmetric_difference(names):
            path = self._folder / f"{name}{_ASIDE}"
            if name in names:
                self._folder.mkdir(parents=True, exist_ok=True)
                path.touch()
            else:
                path.unlink(missing_ok=True)

    def names_set_aside(self) -> list[str]:
        return [n.removesuffix(_ASIDE) for n in names_in(self._folder) if n.endswith(_ASIDE)]

    def is_set_aside(self, member: str) -> bool:
        """`member` is a group's name, or the id of one of its processes."""
        return os.path.exists(self._folder / f"{member.partition(':')[0]}{_ASIDE}")

    def _path(self, member: str) -> Path:
        return self._folder / f"{member}.lease"


def _has_exited(host: str, pid: int, start_time: float) -> bool:
    return host == socket.gethostname() and not can_run(ProcessId(pid, start_time))
