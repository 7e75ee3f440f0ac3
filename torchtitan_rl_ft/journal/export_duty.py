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
class _Asked:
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
        self._members, self._any_at_work, self._wake_members = members, any_at_work, wake_members
        self._asked: _Asked | None = None
        self._changes = Changes()
        self._writers: set[str] = set()  # the uuids of the members that take orders
        self._has_others = False

    def introduce(self, uuid: str, *, writes: bool) -> None:
        """Note whether a member that asks for work writes exports."""
        if writes:
            self._writers.add(uuid)
        elif uuid in self._members:
            self._has_others = True

    @property
    def is_asking(self) -> bool:
        return self._asked is not None

    async def ask(
        self, order: ExportOrder, version: Version, patience_s: float
    ) -> ExportResult | Unfinished:
        """Wait until a group that holds `version` has carried out `order`, however long it writes.
        `patience_s` limits the time in which no group is at work. Ask for one export at a time."""
        asked = self._asked = _Asked(order, version)
        self._wake_members()
        clock = self._members.clock
        idle_since_s = clock()
        try:
            while asked.end is None:
                if self._has_others and not self._writers:
                    return Unfinished.OWN_TRAINER
                if asked.writer and not self._members.alive(asked.writer):
                    return Unfinished.WRITER_LOST
                if asked.writer or self._any_at_work():
                    idle_since_s = clock()
                if clock() - idle_since_s > patience_s:
                    return Unfinished.NOT_TAKEN
                await self._changes.next(RECHECK_S)
            return asked.end
        finally:
            if self._asked is asked:  # a cancelled call may end after the next has begun
                self._asked = None

    def offer(self, uuid: str, held: Version) -> ExportOrder | None:
        """The order for a member that asks for work. None is given while another group is at work,
        which may be reading this one's state."""
        if (asked := self._asked) is None:
            return None
        if asked.writer == uuid:
            self._end(asked, Unfinished.GIVEN_BACK)
        if asked.writer or held != asked.version or self._any_at_work():
            return None
        if uuid not in self._writers or not self._members.alive(uuid):
            return None
        asked.writer = uuid
        self._members.set_busy(uuid, True)
        return asked.order

    def finish(self, order: ExportOrder, result: ExportResult) -> None:
        """Take a writer's report. That of an earlier order is ignored."""
        if (asked := self._asked) is not None and asked.order == order:
            self._end(asked, result)

    def _end(self, asked: _Asked, end: ExportResult | Unfinished) -> None:
        if asked.end is None:
            asked.end = end
            self._changes.notify()
