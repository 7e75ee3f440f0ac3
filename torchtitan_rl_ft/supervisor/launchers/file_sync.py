"""Carries the files that change during a step between the head and a trainer's node.

Network file systems cache directory listings and lose concurrent appends. So a trainer on another
node keeps these files in a private folder (`RunFolder.live`), and each poll of its place exchanges
them:

    notice, to the node     addresses of the head's roles, ended leases, groups that are set aside,
                            the fatal error, a pause
    report, to the head     events, phases, leases, device claims, a standby's URL, a storage error

Both carry the whole state, so a lost message needs no repair. The head keeps its copies of phases,
leases and claims on its own disk (base/host/local_folder.py).
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection
from dataclasses import dataclass, replace

from torchtitan_rl_ft.base.events.jsonl import whole_lines
from torchtitan_rl_ft.base.events.log import EventLog, parse_event
from torchtitan_rl_ft.base.host.local_folder import synced_folder
from torchtitan_rl_ft.base.liveness import phase_file
from torchtitan_rl_ft.base.liveness.device_claims import Claim, copy_claims, held_claims
from torchtitan_rl_ft.base.liveness.leases import Lease, Leases
from torchtitan_rl_ft.base.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.base.run_folder import RoleAddress, RunFolder
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.base.storage.board import Board
from torchtitan_rl_ft.supervisor import fatal

HEAD_ROLES = ("lighthouse", "serving", "rollout")

NOTICE_AGE_S = 0.1
"""All places get the same notice for this long, so that its cost does not grow with them."""

RUN_FOLDER_AGE_S = 1.0
"""How often the notice reads shared storage, apart from the address of a role that is down."""


@dataclass(frozen=True)
class Notice:
    roles: dict[str, RoleAddress | None]
    """None for a role that is down."""

    ended_leases: list[str]
    fatal: fatal.Fatal | None
    events_offset: int = 0
    """The bytes of the node's event log that the head already has."""

    paused: str | None = None
    """Why the job waits for its storage. Empty if it does not, and None if it never does."""

    set_aside: Collection[str] = ()


@dataclass(frozen=True)
class Report:
    events: bytes
    roles: list[RoleAddress]
    phases: list[PhaseRecord]
    leases: dict[str, Lease]
    complaint: str = ""  # about the storage
    claims: Collection[Claim] = ()


# On the node --------------------------------------------------------------------------------


def receive_notice(live: RunFolder, notice: Notice) -> None:
    if notice.paused is not None:
        board = Board.of(live.path)
        with contextlib.suppress(OSError):  # without a board, a storage error ends the trainer
            state = board.state() or board.open("")
            if state.cause != notice.paused:
                board.publish(state.with_cause(notice.paused))
    for name, address in notice.roles.items():
        if address is None:
            live.unregister(name)
        elif live.role(name) != address:
            live.announce(address)
    leases = Leases(live)
    for member in set(notice.ended_leases) - set(leases.members()):
        leases.store_remote(member, ended=True)
    if notice.fatal is not None:
        fatal.declare(live, notice.fatal.exit_code, notice.fatal.cause)
    leases.set_aside(notice.set_aside)


def report(live: RunFolder, events_offset: int) -> Report:
    leases, claims = Leases(live), held_claims(live)  # first, so the event of a release comes along
    return Report(
        b"".join(whole_lines(live.events, events_offset)),
        [r for r in live.roles() if r.name not in HEAD_ROLES and r.alive()],
        list(phase_file.records(live.phases)),
        {m: lease for m in leases.members() if (lease := leases.read(m)) and not lease.ended},
        min(Board.of(live.path).complaints(), default=""),
        claims,
    )


# On the head --------------------------------------------------------------------------------


class RunSync:
    """The run folder, as all places of one job see it."""

    def __init__(self, folder: RunFolder, events: EventLog) -> None:
        self.folder, self.events, self.leases = folder, events, Leases(folder)
        self._notice, self._read_s = Notice({}, [], None), float("-inf")
        self._folder_read_s = float("-inf")
        self.claims: set[Claim] = set()
        self._copied_claims: set[Claim] = set()
        phase_file.clear_remote(folder.phases)

    def copy_claims(self) -> None:
        """Show the claims to serving. Raises OSError, and the next report then tries again."""
        if self.claims != self._copied_claims:
            copy_claims(synced_folder(self.folder.path), sorted(self.claims))
            self._copied_claims = set(self.claims)

    def notice(self) -> Notice:
        if time.monotonic() - self._read_s >= NOTICE_AGE_S:
            self._read_s = time.monotonic()
            known, error = self._notice.roles, self._notice.fatal
            if self._read_s - self._folder_read_s >= RUN_FOLDER_AGE_S:
                known, error, self._folder_read_s = {}, fatal.declared(self.folder), self._read_s
            roles = {name: known.get(name) or self.folder.role(name) for name in HEAD_ROLES}
            self._notice = Notice(
                {name: role if role and role.alive() else None for name, role in roles.items()},
                [member for member in self.leases.members() if self.leases.has_ended(member)],
                error,
                paused=pause.cause() if pause.board_for(self.folder.path) else None,
                set_aside=self.leases.names_set_aside(),
            )
        return self._notice


class PlaceSync:
    """Stores the reports of one place on the head. Methods raise OSError."""

    def __init__(self, run: RunSync, node: str) -> None:
        self._run, self._node = run, node
        self._events_offset, self._last_event_s = 0, float("-inf")
        self._last = Report(b"", [], [], {})
        self._complaint = contextlib.ExitStack()

    def notice(self) -> Notice:
        return replace(self._run.notice(), events_offset=self._events_offset)

    def receive(self, report: Report, clock_offset_s: float) -> None:
        """`clock_offset_s` is the node's monotonic clock minus this host's."""
        run, last, self._last = self._run, self._last, report
        self._events_offset += len(report.events)
        run.claims = run.claims.difference(last.claims).union(report.claims)
        if report.complaint != last.complaint:
            self._complaint.close()
            if report.complaint and (board := pause.board_for(run.folder.path)):
                self._complaint.enter_context(board.complaint(f"{self._node}:{report.complaint}"))
        for member in last.leases.keys() - report.leases.keys():
            run.leases.store_remote(member, ended=True)
        for member, lease in report.leases.items():
            if lease != last.leases.get(member):
                run.leases.store_remote(member, ended=False)
        self._append(report.events.splitlines(), clock_offset_s)
        for address in report.roles:
            if address not in last.roles:
                run.folder.announce(address)
        living = {record.id for record in report.phases}
        for record in last.phases:
            if record.id not in living:
                phase_file.remove_remote(run.folder.phases, record)
        for record in report.phases:
            if record not in last.phases:
                since_s = record.since_mono_s - clock_offset_s
                phase_file.store_remote(run.folder.phases, replace(record, since_mono_s=since_s))
        run.copy_claims()

    def close(self) -> None:
        """The place is gone, and so are its processes."""
        self.receive(Report(b"", [], [], {}), 0.0)

    def _append(self, lines: Collection[bytes], clock_offset_s: float) -> None:
        """Neither clock of the node is trusted: both times become this host's."""
        now_s, wall_s = time.monotonic(), time.time()
        for event in filter(None, map(parse_event, lines)):
            # A new estimate of the offset must not reorder events.
            mono_s = max(self._last_event_s, min(event.mono_s - clock_offset_s, now_s))
            self._last_event_s = mono_s
            moved = replace(event, mono_s=mono_s, wall_s=wall_s + mono_s - now_s, node=self._node)
            self._run.events.append(moved)
