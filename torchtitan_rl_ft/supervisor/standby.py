"""Promotes a standby trainer to replace a lost trainer group.

A standby registers in the run folder once it is ready. `POST /v1/promote` with `replica_id`,
`attempt` and `devices` turns its process into that group. If the promotion fails, the standby is
killed and the group restarts normally.

With a tiny model, a standby committed 0.4 s after the kill, and a new process that imports
everything after 9 s (`python -m benchmarks.trainer_recovery`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.base.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.supervisor.borrowing import BorrowedSlots, NoSlot
from torchtitan_rl_ft.supervisor.launchers.base import Process
from torchtitan_rl_ft.supervisor.progress import FirstCommit
from torchtitan_rl_ft.supervisor.role_spec import replica_id

PROMOTE_TIMEOUT_S = 5.0
"""A standby is idle, so one that has not answered by then is stuck."""

SETTLE_TIMEOUT_S = 60.0
"""How long the next standby's start waits for the promoted group's first commit."""

KILL_TIMEOUT_S = 5.0


@dataclass
class Standby:
    """One incarnation of a standby. It is `taken` from the start of its promotion."""

    name: str
    start_number: int
    process: Process
    taken: bool = False
    promoted: asyncio.Future[str] = field(default_factory=asyncio.Future)
    """Resolves to the name of the group that it has become."""

    borrowed: Sequence[int] = ()
    """The positions of the GPUs that it has taken from an engine."""


def choose(standbys: Iterable[Standby], ready: Callable[[Standby], bool]) -> Standby | None:
    """Pick the ready, free standby with the lowest name."""
    free = [s for s in standbys if not s.taken and ready(s)]
    return min(free, key=lambda s: s.name, default=None)


class Standbys:
    """The standbys of one run. They count neither as workers nor in the quorum."""

    def __init__(
        self,
        folder: RunFolder,
        events: EventSink,
        slots: BorrowedSlots | None = None,
        settle_timeout_s: float = SETTLE_TIMEOUT_S,
    ) -> None:
        self._folder, self._events = folder, events
        self._slots = slots
        """Where promoted standbys get their devices. None: they have their own."""
        self._settle_timeout_s = settle_timeout_s
        self._up: dict[str, Standby] = {}

    def started(self, name: str, start_number: int, process: Process) -> Standby:
        """Record a new standby. It can be promoted once it has registered."""
        self._up[name] = Standby(name, start_number, process)
        return self._up[name]

    def ended(self, standby: Standby) -> None:
        """Record that a standby exited without being promoted."""
        standby.taken = True
        self._forget(standby)
        self._folder.unregister(standby.name)

    def _forget(self, standby: Standby) -> None:
        if self._up.get(standby.name) is standby:  # and not its successor
            del self._up[standby.name]

    async def promote(
        self, group: str, cause: str, only: str | None = None
    ) -> tuple[int, Standby] | None:
        """Turn a standby into `group`; if given, the one named `only`. Returns the group's new
        start number and the standby, or None if the group must restart instead."""
        noticed = time.monotonic()
        eligible = [s for s in self._up.values() if only in (None, s.name)]
        standby = choose(eligible, self._ready)
        if standby is None:
            waiting = sorted(s.name for s in eligible if not s.taken)
            if waiting:
                cause = f"{', '.join(waiting)} not ready: restarting {group}"
                ev.emit(self._events, ev.Warn, cause=cause, subject=group)
            return None
        try:
            start_number = self._folder.next_start_number(group)
        except OSError:  # the restart waits for the storage
            return None
        standby.taken = True
        try:
            devices = await self._slots.borrow(group) if self._slots else None
        except NoSlot as e:
            standby.taken = False
            ev.emit(
                self._events, ev.Warn, cause=f"no devices for {standby.name}: {e}", subject=group
            )
            return None
        placed, standby.borrowed = time.monotonic(), devices or ()
        body = {"replica_id": replica_id(group), "attempt": start_number, "devices": devices}
        try:
            await asyncio.to_thread(self._ask, standby, body)
        except (RoleRefused, RoleUnreachable, OSError) as e:
            ev.emit(self._events, ev.Fault, cause=f"not promoted: {e}", subject=standby.name)
            # Otherwise it might still become the group, beside the restarted one.
            await standby.process.end(KILL_TIMEOUT_S)
            self._forget(standby)
        else:
            await pause.patiently_async(
                self._folder.path / "logs", lambda: self._link_logs(standby, group, start_number)
            )
        if self._up.get(standby.name) is not standby:  # it has ended meanwhile
            if self._slots:
                await self._slots.give_back(group)
            return None
        ev.emit(
            self._events,
            ev.Promote,
            cause=cause,
            subject=group,
            standby=standby.name,
            attempt=start_number,
            pid=standby.process.id.pid,
            place_s=round(placed - noticed, 3),
            promote_s=round(time.monotonic() - placed, 3),
        )
        self._folder.unregister(standby.name)
        standby.promoted.set_result(group)
        return start_number, standby

    async def wait_for_commit(self, group: str = "") -> None:
        """Wait a bounded time for a commit of the promoted `group`, or of any group if it is empty.
        A standby that started earlier would compete with the group for CPU time."""
        await wait_up_to(FirstCommit(self._folder.events, group).wait(), self._settle_timeout_s)
        if group and self._slots:
            await self._slots.on_first_commit(group)

    def _ready(self, standby: Standby) -> bool:
        address = self._folder.role(standby.name)
        return address is not None and address.attempt == standby.start_number and address.alive()

    def _ask(self, standby: Standby, body: dict[str, Any]) -> None:
        url = self._folder.role_url(standby.name)
        client = RoleClient(standby.name, lambda: url, self._folder.secret())
        try:
            client.post("/v1/promote", body, deadline_s=PROMOTE_TIMEOUT_S)
        finally:
            client.close()

    async def _link_logs(self, standby: Standby, group: str, start_number: int) -> None:
        """Link the standby's logs under the name of its group."""
        pattern = f"logs/{standby.name}*/attempt_{standby.start_number}.log"
        for log in glob(self._folder.path, pattern):
            rank = log.parent.name.removeprefix(standby.name)  # ".1", or nothing
            if not rank or rank.startswith("."):
                self._folder.link_log(group + rank, start_number, log)
