"""Borrows engine slots from serving for lost trainer groups (`recovery.standby = "from_rollout"`).
Serving decides which slot it can spare."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.rpc.client import RoleClient, RoleRefused, RoleUnreachable

LEND_TIMEOUT_S = 30.0
RETURN_TIMEOUT_S = 60.0
_ANSWER_S = 5.0


class NoSlot(Exception):
    """No engine slot can be borrowed."""


@dataclass(frozen=True)
class Borrowed:
    slot: int
    devices: tuple[int, ...]  # none on a CPU


class BorrowedSlots:
    """Borrows a slot for each group that a standby replaces, and returns it."""

    def __init__(self, serving: RoleClient, job_id: str, ranks: int, events: EventSink) -> None:
        """`job_id` identifies the session's owner. A group needs one device for each of its
        `ranks`."""
        self._serving, self._job_id, self._ranks = serving, job_id, ranks
        self._events = events
        self._by_group: dict[str, Borrowed] = {}

    async def borrow(self, group: str) -> list[int] | None:
        """Return the slot's devices, or None on a CPU. Raises NoSlot."""
        if group in self._by_group:
            await self.give_back(group)
            raise NoSlot("the group failed on borrowed devices, so it restarts on its own devices")
        try:
            answer = await self._post(
                "/v1/lend",
                {"timeout_s": LEND_TIMEOUT_S, "borrower": group, "devices": self._ranks},
                LEND_TIMEOUT_S + _ANSWER_S,
            )
        except (RoleRefused, RoleUnreachable) as e:
            raise NoSlot(f"cannot borrow an engine slot: {e}") from None
        borrowed = self._by_group[group] = Borrowed(answer["slot"], tuple(answer["devices"]))
        if borrowed.devices and len(borrowed.devices) < self._ranks:
            await self.give_back(group)
            raise NoSlot(
                f"engine-{borrowed.slot} has {len(borrowed.devices)} devices, "
                f"but a group takes {self._ranks}"
            )
        return list(borrowed.devices) or None

    async def on_first_commit(self, group: str) -> None:
        """Return a slot without devices, which the group does not use. A slot with devices stays
        borrowed while the group computes on them."""
        if (borrowed := self._by_group.get(group)) is not None and not borrowed.devices:
            await self.give_back(group)

    async def give_back(self, group: str) -> None:
        borrowed = self._by_group[group]
        try:
            await self._post("/v1/return", {"slot": borrowed.slot}, RETURN_TIMEOUT_S)
        except (RoleRefused, RoleUnreachable) as e:
            # Retried when the group is lost again. At the latest, the end of the job returns it.
            cause = f"could not return engine-{borrowed.slot}: {e}"
            self._events.emit(Kind.WARN, cause=cause, subject=group)
        else:
            del self._by_group[group]

    async def _post(self, path: str, body: dict[str, Any], deadline_s: float) -> Any:
        body = {**body, "attempt": self._job_id}
        return await asyncio.to_thread(self._serving.post, path, body, deadline_s=deadline_s)
