"""Standby trainers of a run, as the supervisor keeps them: up, and given the group of a lost group.

The contract is in docs/architecture.md, "Standby trainers".
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.rpc.client import RoleClient, RoleRefused, RoleUnreachable
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.supervisor.borrowing import BorrowedSlots, NoSlot
from torchtitan_rl_ft.supervisor.launchers.base import Process
from torchtitan_rl_ft.supervisor.progress import FirstCommit
from torchtitan_rl_ft.supervisor.role_spec import replica_id

PROMOTE_TIMEOUT_S = 5.0
"""A standby sleeps beside us: one that has not answered by then never will."""

SETTLE_TIMEOUT_S = 60.0
"""How long the start of the next standby waits for the first commit of the promoted group."""

KILL_TIMEOUT_S = 5.0


@dataclass
class Standby:
    """One life of a standby. `taken`: it is being given a group, or has one; for good."""

    name: str
    attempt: int
    process: Process
    taken: bool = False
    promoted: asyncio.Future[str] = field(default_factory=asyncio.Future)
    """The group it has, once it has it."""


def choose(standbys: Iterable[Standby], ready: Callable[[Standby], bool]) -> Standby | None:
    """The one that takes a group now: the lowest name of those that are ready and free. Pure."""
    free = [s for s in standbys if not s.taken and ready(s)]
    return min(free, key=lambda s: s.name, default=None)


class Standbys:
    """The standbys of one run. A standby counts nowhere: not as a worker, not in the quorum."""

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

    def started(self, name: str, attempt: int, process: Process) -> Standby:
        """A standby was started. It may be chosen once it has registered."""
        self._up[name] = Standby(name, attempt, process)
        return self._up[name]

    def ended(self, standby: Standby) -> None:
        """Its process is gone, and it has no group."""
        standby.taken = True
        self._forget(standby)
        self._folder.unregister(standby.name)

    def _forget(self, standby: Standby) -> None:
        if self._up.get(standby.name) is standby:  # and not its successor
            del self._up[standby.name]

    async def promote(self, group: str, cause: str) -> tuple[int, Standby] | None:
        """Give `group` to a standby, whose process is the group's from now on; with the count of
        starts of the group. None when there is none that takes it: the group is started anew."""
        noticed = time.monotonic()
        standby = choose(self._up.values(), self._ready)
        if standby is None:
            if waiting := sorted(s.name for s in self._up.values() if not s.taken):
                cause = f"{', '.join(waiting)} not ready: {group} is started anew"
                self._events.emit(Kind.WARN, cause=cause, subject=group)
            return None
        standby.taken = True
        try:
            devices = await self._slots.borrow(group) if self._slots else None
        except NoSlot as e:
            standby.taken = False
            self._events.emit(Kind.WARN, cause=f"no devices for {standby.name}: {e}", subject=group)
            return None
        placed, attempt = time.monotonic(), self._folder.next_attempt(group)
        body = {"replica_id": replica_id(group), "attempt": attempt, "devices": devices}
        try:
            await asyncio.to_thread(self._ask, standby, body)
        except (RoleRefused, RoleUnreachable) as e:
            self._events.emit(Kind.FAULT, cause=f"not promoted: {e}", subject=standby.name)
            # It might still take the group that its group is about to be started in.
            await standby.process.end(KILL_TIMEOUT_S)
            self._forget(standby)
        if self._up.get(standby.name) is not standby:  # it has ended meanwhile
            if self._slots:
                await self._slots.give_back(group)
            return None
        self._link_logs(standby, group, attempt)
        self._events.emit(
            Kind.PROMOTE,
            cause=cause,
            subject=group,
            standby=standby.name,
            attempt=attempt,
            pid=standby.process.id.pid,
            place_s=round(placed - noticed, 3),
            promote_s=round(time.monotonic() - placed, 3),
        )
        self._folder.unregister(standby.name)
        standby.promoted.set_result(group)
        return attempt, standby

    async def wait_for_commit(self, group: str = "") -> None:
        """Until the promoted group has committed, or any group of a job that starts: a start
        meanwhile would share the cores with them. Bounded."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._settle_timeout_s):
                await FirstCommit(self._folder.events, group).wait()
        if group and self._slots:
            await self._slots.on_first_commit(group)

    def _ready(self, standby: Standby) -> bool:
        address = self._folder.role(standby.name)
        return address is not None and address.attempt == standby.attempt and address.alive()

    def _ask(self, standby: Standby, body: dict[str, Any]) -> None:
        url = self._folder.role_url(standby.name)
        client = RoleClient(standby.name, lambda: url, self._folder.token())
        try:
            client.post("/v1/promote", body, deadline_s=PROMOTE_TIMEOUT_S)
        finally:
            client.close()

    def _link_logs(self, standby: Standby, group: str, attempt: int) -> None:
        """Its logs are found under the name of its group, too."""
        for log in self._folder.path.glob(f"logs/{standby.name}*/attempt_{standby.attempt}.log"):
            rank = log.parent.name.removeprefix(standby.name)  # ".1", or nothing
            if not rank or rank.startswith("."):
                self._folder.link_log(group + rank, attempt, log)
