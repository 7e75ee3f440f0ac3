"""The place of an engine becomes a trainer's for a while.

A lent is durable before its engine is touched, and its end before an engine is started there
again: whatever dies in between, no two processes get one place. It ends with the job that has it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass

from torchtitan_rl_ft.engines.lent_slots import LentSlot, LentSlots
from torchtitan_rl_ft.engines.roles import TAKES_VERSIONS, EngineRole
from torchtitan_rl_ft.engines.shared import Shared
from torchtitan_rl_ft.engines.slot import Slot
from torchtitan_rl_ft.events.log import Kind


class NotLent(Exception):
    """No place can be lent; the message says why."""


@dataclass(frozen=True)
class Candidate:
    """A slot, as the choice sees it."""

    index: int
    role: EngineRole
    lendable: bool
    """Its engine is ours, answers alone, and takes the policy's versions; the slot is in use, not
    lent, and has the devices that are wanted."""

    live: bool
    """It has an engine that is up."""

    in_flight: int = 0


def choose(candidates: Sequence[Candidate], floor: int) -> int:
    """Whose place to lend: a standby's, then that of an active slot whose engine is not up, then
    the one with the fewest samples in flight; the highest slot among equals. At least `floor`
    engines that are up stay active. Raises NotLent."""
    fit = [c for c in candidates if c.lendable]
    if not fit:
        raise NotLent("no engine of this pool has a place that can be lent")
    up = {c.index for c in candidates if c.live and c.role in TAKES_VERSIONS}
    spared = [c for c in fit if c.role is EngineRole.STANDBY or len(up - {c.index}) >= floor]
    if not spared:
        raise NotLent(f"{len(up)} engines are up, and rollout.min_engines is {floor}")
    chosen = min(spared, key=lambda c: (c.role is EngineRole.ACTIVE, c.live, c.in_flight, -c.index))
    return chosen.index


class Lending:
    """The lent_slots of one pool, in its event loop."""

    def __init__(self, slots: Sequence[Slot], shared: Shared, lent_slots: LentSlots) -> None:
        self._slots, self._shared, self._lent_slots = slots, shared, lent_slots

    async def lend(self, job_id: str, borrower: str, timeout_s: float, devices: int = 0) -> int:
        """The slot whose place, of at least so many `devices` where there are any, is the
        borrower's from now on: its engine has ended. What it was doing for at most `timeout_s`
        more goes on at the others. Raises NotLent, OSError."""
        slot = self._lent_to(job_id, borrower)
        if slot is None:
            slot = self._choose(devices)
            await self._grant(slot, LentSlot(slot.index, job_id, borrower), timeout_s)
        lent = slot.lent
        await self._shared.changes.wait_until(
            lambda: slot.engine is None or slot.lent is not lent, math.inf
        )
        if slot.lent is not lent:
            raise NotLent(f"{slot.name} was taken back meanwhile")
        return slot.index

    async def _grant(self, slot: Slot, lent: LentSlot, timeout_s: float) -> None:
        slot.lent = lent  # nobody else gets it meanwhile
        try:
            await asyncio.to_thread(self._lent_slots.put, lent)
        except OSError:
            slot.take_back()
            raise
        cause = f"the slot is lent to {lent}"
        self._shared.events.emit(Kind.LEND, phase="lend", cause=cause, subject=slot.name)
        slot.preempt(cause, timeout_s)

    def _lent_to(self, job_id: str, borrower: str) -> Slot | None:
        """What a repeated request has been granted before."""
        held = (s for s in self._slots if s.lent is not None and borrower)
        return next((s for s in held if s.lent == LentSlot(s.index, job_id, borrower)), None)

    def _choose(self, devices: int) -> Slot:
        """Raises NotLent."""
        rollout = self._shared.rollout
        if rollout.placement == "colocated":
            raise NotLent('rollout.placement is "colocated": engines share the trainers\' devices')
        slots = {s.index: s for s in self._slots if not s.leaving}
        candidates = [self._candidate(s, devices) for s in slots.values()]
        return slots[choose(candidates, rollout.min_engines)]

    def _candidate(self, slot: Slot, devices: int) -> Candidate:
        engine, plan = slot.engine, slot.plan
        usable = slot.role in (EngineRole.ACTIVE, EngineRole.STANDBY) and slot.parked_reason is None
        alone = plan.takes_versions and plan.group.role == "regular"
        return Candidate(
            slot.index,
            slot.role,
            usable and alone and slot.lent is None and self._has(slot, devices),
            plan.takes_versions and engine is not None and engine.live,
            engine.in_flight if engine is not None else 0,
        )

    def _has(self, slot: Slot, devices: int) -> bool:
        own = self._shared.commands.devices(slot.index)
        return not own or len(own) >= devices

    async def give_back(self, index: int, cause: str = "returned") -> None:
        """Have an engine started in the slot again; nothing when it is not lent. Raises NotLent
        when there is no such slot, OSError."""
        slot = next((s for s in self._slots if s.index == index), None)
        if slot is None:
            raise NotLent(f"there is no slot {index}")
        lent = slot.lent
        if lent is None:
            return
        await asyncio.to_thread(self._lent_slots.remove, lent)
        if slot.lent is not lent:  # somebody else was as quick
            return
        self._shared.events.emit(Kind.LEND, phase="return", cause=cause, subject=slot.name)
        slot.take_back()

    async def reclaim(self, job_id: str) -> None:
        """Take back what another job than `job_id` has. Its trainers have ended."""
        for slot in list(self._slots):
            if slot.lent is not None and slot.lent.attempt != job_id:
                await self.give_back(slot.index, "the job that had it is gone")
