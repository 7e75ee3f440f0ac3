"""Judge every moment of every slot: did it count, and if not, which role and cause lost it?"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from torchtitan_rl_ft.base.events.bounded import Durations, round_up
from torchtitan_rl_ft.base.events.outage import PHASES, Outage
from torchtitan_rl_ft.base.events.outages import SERVING_HELPERS
from torchtitan_rl_ft.base.events.slots import EngineWork, SlotRecord, Slots
from torchtitan_rl_ft.base.events.tracks import (
    Interval,
    Track,
    difference,
    intersection,
    newest,
    overlay,
    union,
)

CAUSES = (*PHASES, "wait")

PARTIAL_FAULTS = frozenset({"slow", "fail", "fill"})
"""Injected faults under which a process can still get work done."""

HOLDS_REQUESTS = frozenset({"serving", "draining", "suspect"})
"""The states in which an engine can be generating."""

USUAL_PAUSES = 0.95
"""A pause of the whole job is a stall if it exceeds this quantile of undisturbed pauses."""


class TimeUse(NamedTuple):
    """Whether time counts by each definition. If not, the role and cause that it is charged to."""

    strict: bool
    paper: bool
    role: str = ""
    cause: str = ""


IN_TOOLS = TimeUse(True, True, "environment")
"""An engine has nothing to generate, because its episodes are in their environment."""

REPLAYS = TimeUse(False, False, "environment", "redo")


class Entry(NamedTuple):
    """A stretch of a slot's time with one verdict."""

    start_s: float
    end_s: float
    weight: float
    verdict: TimeUse

    @property
    def slot_s(self) -> float:
        return self.weight * (self.end_s - self.start_s)


class _Down(NamedTuple):
    """One phase of an outage."""

    outage: Outage
    phase: str


class _Moment(NamedTuple):
    """What holds for a slot at one time."""

    absent: bool | None
    useful: bool | None  # working, and the output is in the committed history
    lost: bool | None  # working, but the output was refused, superseded or dropped
    in_tools: bool | None  # holds an episode whose call is in the committed history
    replays: bool | None  # holds an episode whose call was lost or is repeated
    phase: str | None
    own: _Down | None
    undetected: _Down | None  # the loss of another trainer group
    startup: bool | None
    stalled: bool | None
    any_replays: bool | None
    newest: _Down | None  # of any process
    trainer: _Down | None
    rollout: _Down | None
    serving: _Down | None
    lighthouse: _Down | None


def judge(
    slots: Slots,
    outages: Sequence[Outage],
    period: Interval,
    startup_end_s: float,
    undisturbed: Track,
    earlier_pauses: Durations,
    until_s: float,
) -> tuple[list[Entry], list[Interval]]:
    """Judge `period`. Returns the entries up to `until_s`, and the pauses in undisturbed steps."""
    start_s, end_s, _ = period
    outages = [o for o in outages if o.until_s >= start_s]
    unobserved = union(  # nobody could have reported a finished prompt group
        Interval(o.began_s, o.until_s)
        for o in outages
        if o.role in ("rollout", "serving") and o.injected not in PARTIAL_FAULTS
    )
    generated = [
        _by_engine(generations, unobserved)
        for generations in (
            [g for g in slots.accepted if g.kept and not g.in_tool],
            slots.lost,
            [g for g in slots.accepted if g.kept and g.in_tool],
            slots.replays,
            [*slots.accepted, *slots.lost],
        )
    ]
    work = {name: _work(slots, slot, generated, end_s) for name, slot in slots.slots.items()}
    calls = (Interval(g.start_s, g.end_s) for g in slots.accepted if g.in_tool)  # need no engine
    progress = union([*calls, *(interval for tracks in work.values() for interval in tracks[-1])])
    pauses = difference(union([Interval(max(start_s, startup_end_s), end_s)]), progress)
    whole_pauses = set(pauses)
    usual = [p for p in intersection(pauses, union(undisturbed)) if p in whole_pauses]
    lengths = earlier_pauses.plus(p.end_s - p.start_s for p in usual)
    usual_s = round_up(lengths.quantile(USUAL_PAUSES)) if lengths.count else 0.0
    job_tracks = [
        union([Interval(start_s, startup_end_s)]),
        [p for p in pauses if p.end_s - p.start_s > usual_s],
        union(Interval(g.start_s, g.end_s) for g in slots.replays),
        _downs(outages),
        *(
            _downs(o for o in outages if o.role in roles)
            for roles in (["trainer"], ["rollout"], ["serving", *SERVING_HELPERS], ["lighthouse"])
        ),
    ]
    entries: dict[str, list[Entry]] = {"trainer": [], "engine": []}
    for slot in slots.slots.values():
        own = _downs(o for o in outages if _is_own(slot, o))
        tracks = [slot.absences_until(end_s), *work[slot.name][:-1], slot.phases_until(end_s), own]
        tracks += [_undetected(outages, slot), *job_tracks]
        for a_s, b_s, values in overlay(max(start_s, slot.since_s), min(end_s, until_s), tracks):
            moment = _Moment(*values)
            if not (moment.absent or (slots.colocated and _needs_no_device(slot, moment))):
                entries[slot.role].append(Entry(a_s, b_s, slot.weight, _verdict(slot, moment)))
    return list((_share_devices if slots.colocated else itertools.chain)(*entries.values())), usual


def _needs_no_device(slot: SlotRecord, now: _Moment) -> bool:
    return slot.role == "trainer" and now.own is None and now.phase in (None, "waiting_for_batch")


def _share_devices(*sides: Iterable[Entry]) -> Iterator[Entry]:
    """Count each device once, where all `sides` use the same ones. At each moment, the devices go
    to useful work, then to losses by faults, and then to waits, each in the order of the sides."""
    changes: dict[float, list[tuple[int, TimeUse, float]]] = defaultdict(list)
    for side, entries in enumerate(sides):
        for start_s, end_s, weight, verdict in entries:
            changes[start_s].append((side, verdict, weight))
            changes[end_s].append((side, verdict, -weight))
    ranks = [0.0] * len(sides)
    claims: dict[tuple[bool, bool, int, TimeUse], float] = defaultdict(float)
    for start_s, end_s in itertools.pairwise(sorted(changes)):
        for side, verdict, weight in changes[start_s]:
            ranks[side] += weight
            claims[not verdict.strict, verdict.cause == "wait", side, verdict] += weight
        left = max(ranks)
        for (_, _, _, verdict), weight in sorted(claim for claim in claims.items() if claim[1]):
            if left > 0:
                yield Entry(start_s, end_s, min(weight, left), verdict)
            left -= weight


def _verdict(slot: SlotRecord, now: _Moment) -> TimeUse:
    own = now.own
    if now.startup:
        return TimeUse(False, False, slot.role, "wait")
    if own is not None and own.outage.injected not in PARTIAL_FAULTS and own.phase != "redo":
        return _charge(own)
    blocker = _blocks_step(now)
    if blocker is not None:
        return _charge(blocker)
    if now.useful:
        return TimeUse(True, True)
    if now.in_tools:
        return IN_TOOLS
    if now.lost:
        down = own or now.newest
        return TimeUse(
            False, slot.role == "engine", down.outage.role if down else slot.role, "redo"
        )
    down = own or _keeps_idle(slot, now)
    if down is not None:
        return _charge(down)
    if now.replays or (now.stalled and now.any_replays):
        return REPLAYS
    return TimeUse(False, True, slot.role, "wait")


def _charge(down: _Down) -> TimeUse:
    return TimeUse(False, False, down.outage.role, down.phase)


def _blocks_step(now: _Moment) -> _Down | None:
    """The outage that blocks a trainer group in the middle of its step."""
    down = None
    if now.phase in ("reduce", "commit"):
        down = now.undetected
    elif now.phase in ("report", "checkpoint"):
        down = now.rollout
    elif now.phase == "publish":
        down = now.serving or now.rollout
    return None if down is None or down.outage.injected in PARTIAL_FAULTS else down


def _keeps_idle(slot: SlotRecord, now: _Moment) -> _Down | None:
    """The outage of a role that an idle slot depends on, or any outage while the job is stalled."""
    down = now.rollout
    if slot.role == "engine":
        down = down or now.serving
    elif now.phase == "quorum":
        down = down or now.lighthouse or now.trainer
    return down or (now.newest if now.stalled else None)


def _downs(outages: Iterable[Outage]) -> list[Interval]:
    """At each time, the current phase of the outage that began last."""
    found = []
    for start_s, end_s, outage in newest(Interval(o.began_s, o.until_s, o) for o in outages):
        for since_s, until_s, phase in outage.intervals:
            since_s, until_s = max(since_s, start_s), min(until_s, end_s)
            if until_s > since_s:
                found.append(Interval(since_s, until_s, _Down(outage, phase)))
    return found


def _undetected(outages: Iterable[Outage], slot: SlotRecord) -> list[Interval]:
    """When another trainer group was lost and nobody had noticed yet."""
    return newest(
        Interval(o.began_s, o.began_s + o.phase_s["detect"], _Down(o, "detect"))
        for o in outages
        if o.role == "trainer" and o.name != slot.name
    )


def _is_own(slot: SlotRecord, outage: Outage) -> bool:
    """A promoted engine inherits the outage of the engine that it replaces."""
    return outage.name == slot.name or any(
        name == outage.name and outage.began_s <= at_s <= outage.until_s
        for name, at_s in slot.took_over
    )


_ByEngine = defaultdict[str | None, list[Interval]]


def _by_engine(generations: Iterable[EngineWork], unobserved: Track) -> _ByEngine:
    found: _ByEngine = defaultdict(list)
    for generation in generations:
        found[generation.engine].append(Interval(generation.start_s, generation.end_s))
    found[None] = difference(union(found[None]), unobserved)
    return found


def _work(
    slots: Slots, slot: SlotRecord, generated: Sequence[_ByEngine], end_s: float
) -> list[Track]:
    """The tracks of `_Moment` from `useful` to `replays`, and any work that advances the job."""
    if slot.role == "engine":
        active = [p for p in slot.phases_until(end_s) if p.value in HOLDS_REQUESTS]
        return [intersection(active, union(g[slot.name] + g[None])) for g in generated]
    useful, lost = [], []
    for attempt in slot.attempts:
        if slots.kept(slot, attempt):
            useful.append(Interval(attempt.start_s, min(attempt.end_s, end_s)))
        elif attempt.end_s <= end_s:
            lost.append(Interval(attempt.start_s, attempt.end_s))
    return [union(useful), union(lost), [], [], union(useful)]
