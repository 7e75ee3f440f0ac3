"""Decides which engines of an earlier serving role are adopted."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import aiohttp

from torchtitan_rl_ft.serving.engines.client import EngineClient, EngineRefused, EngineUnreachable
from torchtitan_rl_ft.serving.engines.groups import SlotPlan
from torchtitan_rl_ft.serving.engines.records import EngineRecord, MemoryState
from torchtitan_rl_ft.serving.engines.roles import STANDS_BY, EngineRole
from torchtitan_rl_ft.serving.engines.samples import AnswerInvalid
from torchtitan_rl_ft.supervisor.launchers.base import Place

LENT = "its slot is lent"

ASK_TIMEOUT_S = 2.0


@dataclass
class Inheritance:
    """The `adopted` engines by slot, and the `rejected` ones with the reason to stop them."""

    adopted: dict[int, EngineRecord] = field(default_factory=dict)
    places: dict[int, list[Place]] = field(default_factory=dict)
    """Those of the adopted engines on other nodes, by slot."""

    rejected: list[tuple[EngineRecord, str]] = field(default_factory=list)
    memory_lent: bool = False
    """The trainer may have the memory of colocated engines."""


def inherit(
    records: Iterable[EngineRecord],
    fingerprints: Mapping[int, str],
    lent: Container[int] = (),
    kept: Iterable[Place] = (),
) -> Inheritance:
    """Adopt each living engine whose slot is not `lent`, and whose fingerprint equals that of the
    engine that the slot would start now. An engine on other nodes counts as living if all of its
    places were `kept`."""
    found, places = Inheritance(), {place.id: place for place in kept}
    for record in records:
        reason = LENT if record.slot in lent else _objection(record, fingerprints, places)
        found.memory_lent |= record.memory is not MemoryState.HELD
        if reason is None:
            found.adopted[record.slot] = record
            found.places[record.slot] = [places[p.place] for p in record.processes if p.place]
        else:
            found.rejected.append((record, reason))
    return found


def _objection(
    record: EngineRecord, fingerprints: Mapping[int, str], kept: Container[str]
) -> str | None:
    gone = [p.node for p in record.processes if p.place and p.place not in kept]
    if gone:
        return f"its place on node {gone[0]} is gone"
    if not (record.node or record.alive):
        return "it has ended meanwhile"
    if record.slot not in fingerprints:
        return "there is no such slot any more"
    if record.fingerprint != fingerprints[record.slot]:
        return "it would be started with another command line now"
    if record.memory is MemoryState.RELEASING:
        return "it was releasing its memory, and the result is unknown"
    return None


def inherited_roles(
    plans: Sequence[SlotPlan], adopted: Mapping[int, EngineRecord]
) -> dict[int, EngineRole]:
    """The role of each slot. Each group gets its planned numbers of active and standby slots, and
    adopted engines keep their roles where that is possible."""
    found = {p.slot: p.role for p in plans}
    movable = [p for p in plans if p.role in (EngineRole.ACTIVE, EngineRole.STANDBY)]

    def standby_order(plan: SlotPlan) -> tuple[int, bool, int]:
        record = adopted.get(plan.slot)
        priority = 1 if record is None else 0 if record.duty in STANDS_BY else 2
        return priority, plan.role is not EngineRole.STANDBY, plan.slot

    for group in {p.group.name for p in movable}:
        own = sorted((p for p in movable if p.group.name == group), key=standby_order)
        standby = sum(p.role is EngineRole.STANDBY for p in own)
        found |= {
            p.slot: EngineRole.STANDBY if i < standby else EngineRole.ACTIVE
            for i, p in enumerate(own)
        }
    return found


async def highest_held(http: aiohttp.ClientSession, records: Iterable[EngineRecord]) -> int:
    """The highest version number that an engine reports, or 0. Engines with their start weights
    ("default") and engines that do not answer are ignored. Numbering continues above it, even if
    the stored numbers were lost."""
    return max(await asyncio.gather(*(_held(http, r) for r in records)), default=0)


async def _held(http: aiohttp.ClientSession, record: EngineRecord) -> int:
    client = EngineClient(http, record.url, f"engine-{record.slot}", api_key=record.api_key)
    try:
        return await client.held_version(ASK_TIMEOUT_S) or 0
    except (EngineUnreachable, EngineRefused, AnswerInvalid):
        return 0
