"""Borrows engine slots from serving for lost trainer groups (`recovery.standby = "from_rollout"`).
Serving decides which slot it can spare."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable, call
from torchtitan_rl_ft.base.rpc.serving import Lend, Lent, Return, Vacate
from torchtitan_rl_ft.supervisor.launchers.base import Needs

logger = logging.getLogger(__name__)

LEND_TIMEOUT_S = 30.0
RETURN_TIMEOUT_S = 60.0
VACATE_TIMEOUT_S = 15.0
_ANSWER_S = 5.0


class NoSlot(Exception):
    """No engine slot can be borrowed."""


class EngineDevices:
    """On a cluster, serving stops engines and the group reserves their devices like any others.
    Nothing is returned: those engines wait for room in the group's stead."""

    def __init__(
        self,
        serving: RoleClient,
        job_id: str,
        nodes_for: Callable[[str], Iterable[str]],
        events: EventSink,
    ) -> None:
        """`nodes_for` names the nodes on which a role may start, best first."""
        self._serving, self._job_id, self._nodes_for = serving, job_id, nodes_for
        self._events = events
        self._once = Once()

    async def ask_for(self, needs: Needs, start_number: int) -> None:
        """Call it repeatedly while the group has no room. Warns of a refusal once per start."""
        among = list(self._nodes_for(needs.role))
        request = Vacate(needs.role, needs.nodes, needs.devices, among, self._job_id)
        try:
            await asyncio.to_thread(call, self._serving, request, VACATE_TIMEOUT_S)
        except RoleUnreachable as e:
            logger.warning("cannot ask for the devices of engines: %s", e)
        except RoleRefused as e:
            if self._once.first((needs.role, start_number)):
                cause = f"no engine gives its devices to {needs.role}: {e}"
                ev.emit(self._events, ev.Warn, cause=cause, subject=needs.role)


class BorrowedSlots:
    """Borrows a slot for each group that a standby replaces, and returns it."""

    def __init__(self, serving: RoleClient, job_id: str, ranks: int, events: EventSink) -> None:
        """`job_id` identifies the session's owner. A group needs one device for each of its
        `ranks`."""
        self._serving, self._job_id, self._ranks = serving, job_id, ranks
        self._events = events
        self._by_group: dict[str, Lent] = {}

    async def borrow(self, group: str) -> list[int] | None:
        """Return the slot's devices, or None on a CPU. Raises NoSlot."""
        if group in self._by_group:
            await self.give_back(group)
            raise NoSlot("the group failed on borrowed devices, so it restarts on its own devices")
        try:
            request = Lend(LEND_TIMEOUT_S, self._job_id, self._ranks, group)
            borrowed = await asyncio.to_thread(
                call, self._serving, request, LEND_TIMEOUT_S + _ANSWER_S
            )
        except (RoleRefused, RoleUnreachable) as e:
            raise NoSlot(f"cannot borrow an engine slot: {e}") from None
        self._by_group[group] = borrowed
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
        borrowed = self._by_group.get(group)
        if borrowed is not None and not borrowed.devices:
            await self.give_back(group)

    async def give_back(self, group: str) -> None:
        borrowed = self._by_group[group]
        try:
            request = Return(borrowed.slot, self._job_id)
            await asyncio.to_thread(call, self._serving, request, RETURN_TIMEOUT_S)
        except (RoleRefused, RoleUnreachable) as e:
            # Retried when the group is lost again. At the latest, the end of the job returns it.
            cause = f"could not return engine-{borrowed.slot}: {e}"
            ev.emit(self._events, ev.Warn, cause=cause, subject=group)
        else:
            del self._by_group[group]
