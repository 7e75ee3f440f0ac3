"""Lets rollout have one trainer group write an export, while the groups wait for a batch.

The duty is kept in memory only. A restarted rollout role knows from the run folder whether it must
ask again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from torchtitan_rl_ft.concurrency.changes import Changes
from torchtitan_rl_ft.journal.members import Members
from torchtitan_rl_ft.journal.messages import ExportOrder, ExportResult
from torchtitan_rl_ft.version import Version

RECHECK_S = 0.1


class Unfinished(Enum):
    """Why an order has no result."""

    NOT_TAKEN = auto()
    OWN_TRAINER = auto()  # the job is trained by a user's program, which takes no orders
    GIVEN_BACK = auto()  # the writer waits for work again
    WRITER_LOST = auto()


@dataclass
class _Request:
    order: ExportOrder
    version: Version
    writer: str = ""  # a uuid
    end: ExportResult | Unfinished | None = None


class ExportDuty:
    """An order is given out once. Its writer may be frozen and come back, so the next order must
    name another folder."""

    def __init__(
        self, members: Members, any_at_work: Callable[[], bool], wake_members: Callable[[], None]
    ) -> None:
        self._members = members
        self._any_at_work = any_at_work
        self._wake_members = wake_members
        self._request: _Request | None = None
        self._changes = Changes()
        self._writers: set[str] = set()  # the uuids of the members that take orders
        self._has_own_trainer = False

    def introduce(self, uuid: str, *, writes: bool) -> None:
        """Note whether a member that asks for work writes exports."""
        if writes:
            self._writers.add(uuid)
        elif uuid in self._members:
            self._has_own_trainer = True

    @property
    def is_asking(self) -> bool:
        return self._request is not None

    async def ask(
        self, order: ExportOrder, version: Version, patience_s: float
    ) -> ExportResult | Unfinished:
        """Wait until a group that holds `version` has carried out `order`, however long it writes.
        `patience_s` limits the time in which no group is at work. Ask for one export at a time."""
        request = _Request(order, version)
        self._request = request
        self._wake_members()
        clock = self._members.clock
        idle_since_s = clock()
        try:
            while request.end is None:
                if self._has_own_trainer and not self._writers:
                    return Unfinished.OWN_TRAINER
                if request.writer and not self._members.alive(request.writer):
                    return Unfinished.WRITER_LOST
                if request.writer or self._any_at_work():
                    idle_since_s = clock()
                if clock() - idle_since_s > patience_s:
                    return Unfinished.NOT_TAKEN
                await self._changes.next(RECHECK_S)
            return request.end
        finally:
            if self._request is request:  # a cancelled call may end after the next has begun
                self._request = None

    def offer(self, uuid: str, held: Version) -> ExportOrder | None:
        """The order for a member that asks for work. None is given while another group is at work,
        which may be reading this one's state."""
        request = self._request
        if request is None:
            return None
        if request.writer == uuid:
            self._end(request, Unfinished.GIVEN_BACK)
        if request.writer or held != request.version or self._any_at_work():
            return None
        if uuid not in self._writers or not self._members.alive(uuid):
            return None
        request.writer = uuid
        self._members.set_busy(uuid, True)
        return request.order

    def finish(self, order: ExportOrder, result: ExportResult) -> None:
        """Take a writer's report. That of an earlier order is ignored."""
        request = self._request
        if request is not None and request.order == order:
            self._end(request, result)

    def _end(self, request: _Request, end: ExportResult | Unfinished) -> None:
        if request.end is None:
            request.end = end
            self._changes.notify()
