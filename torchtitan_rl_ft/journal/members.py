"""Tracks which trainer processes are alive and which version each holds."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from torchtitan_rl_ft.base.host.process import can_run
from torchtitan_rl_ft.base.liveness import clock, epochs
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.journal.protocol import MemberView
from torchtitan_rl_ft.journal.records import Member

LIVE_TTL_S = 10.0
BUSY_TTL_S = 5.0
"""The others stop waiting for a busy member that has missed two heartbeats."""


def process_gone(member: Member) -> bool:
    """Whether the member's epoch is revoked, or it ran on this host and its process has exited."""
    if member.epoch:
        return not epochs.is_valid(member.epoch)
    if member.host != socket.gethostname():
        return False
    return not can_run(ProcessId(member.pid, member.start_time))


@dataclass
class _Entry:
    member: Member
    seen_mono_s: float
    state: Version | None = None
    phase: str = ""
    busy: bool = False


class Members:
    """A member is alive if it was heard from within `ttl_s` and its process is not known to be
    gone. Time in which the ledger's own process was stalled does not count."""

    def __init__(
        self,
        known: Sequence[Member] = (),
        *,
        ttl_s: float = LIVE_TTL_S,
        mono_s: Callable[[], float] = clock.now,
        gone: Callable[[Member], bool] = process_gone,
        set_aside: Callable[[int], bool] = lambda replica_id: False,
    ) -> None:
        """`known` are the members from before a restart. Each gets `ttl_s` to report."""
        self._ttl_s, self.clock, self._gone = ttl_s, mono_s, gone
        self._set_aside = set_aside
        self._entries = {m.uuid: _Entry(m, self.clock()) for m in known}

    def __contains__(self, uuid: str) -> bool:
        return uuid in self._entries

    def holds(self, member: Member, version: Version, phase: str = "") -> None:
        """Set the member's version from a request of its training loop."""
        self._entries[member.uuid] = _Entry(member, self.clock(), version, phase)

    def heartbeat(self, member: Member, version: Version, phase: str) -> None:
        """A heartbeat can arrive late, so it never lowers the member's step."""
        entry = self._entries.get(member.uuid)
        if entry is None or entry.state is None:  # it may have taken a duty from an earlier ledger
            busy = phase in ("publish", "memory_snapshot", "checkpoint", "export")
            self._entries[member.uuid] = _Entry(member, self.clock(), version, phase, busy)
            return
        self.advances(member.uuid, version)
        entry.seen_mono_s, entry.phase = self.clock(), phase

    def advances(self, uuid: str, version: Version) -> None:
        """Note that a member holds a later step than it has reported, as after a restore."""
        entry = self._entries.get(uuid)
        if entry is not None and entry.state is not None and version.step > entry.state.step:
            entry.state = version

    def set_busy(self, uuid: str, busy: bool) -> bool:
        """A member is busy from the start of a publish, save, export, restore or heal until it asks
        for its next batch. Returns whether that has changed."""
        entry = self._entries.get(uuid)
        if entry is None or entry.busy == busy:
            return False
        entry.busy = busy
        return True

    def any_busy(self) -> bool:
        """Whether a quorum would now leave out a busy member. One that hangs is killed."""
        return any(entry.busy and self.responsive(uuid) for uuid, entry in self._entries.items())

    def responsive(self, uuid: str) -> bool:
        """Whether others should wait for it: it was heard from recently, and is not set aside."""
        if not self.alive(uuid) or self._set_aside(self.replica_of(uuid)):
            return False
        return self.clock() - self._entries[uuid].seen_mono_s <= BUSY_TTL_S

    def alive(self, uuid: str) -> bool:
        entry = self._entries.get(uuid)
        if entry is None or self.clock() - entry.seen_mono_s > self._ttl_s:
            return False
        return not self._gone(entry.member)

    def living(self) -> frozenset[str]:
        return frozenset(u for u in self._entries if self.alive(u))

    def dead_groups(self) -> list[int]:
        known = {entry.member.replica_id for entry in self._entries.values()}
        return sorted(known - {self.replica_of(uuid) for uuid in self.living()})

    def groups_set_aside(self) -> set[int]:
        return set(filter(self._set_aside, map(self.replica_of, self._entries)))

    def replica_of(self, uuid: str) -> int:
        return self._entries[uuid].member.replica_id

    def views(self) -> list[MemberView]:
        return list(self)

    def __iter__(self) -> Iterator[MemberView]:
        """Each view reads files to find out whether its member is alive."""
        return (MemberView(u, self.alive(u), e.state) for u, e in self._entries.items())

    def forget_stale(self, newcomer: Member) -> list[str]:
        """Remove dead members, and those that `newcomer` replaces by a restart within the same
        process. Returns their uuids."""
        stale = [
            uuid
            for uuid, entry in self._entries.items()
            if not self.alive(uuid)
            or (uuid != newcomer.uuid and entry.member == replace(newcomer, uuid=uuid))
        ]
        for uuid in stale:
            del self._entries[uuid]
        return stale

    def status(self) -> list[dict[str, object]]:
        return [
            {
                "uuid": uuid,
                "replica_id": e.member.replica_id,
                "pid": e.member.pid,
                "host": e.member.host,
                "step": e.state.step if e.state else None,
                "token": e.state.history_id if e.state else None,
                "phase": e.phase,
                "alive": self.alive(uuid),
                "set_aside": self._set_aside(e.member.replica_id),
            }
            for uuid, e in self._entries.items()
        ]
