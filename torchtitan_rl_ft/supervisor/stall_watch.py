"""Follows the parts of a job over time, warns of their stalls, and reports those that hang.

base/liveness/stalls.py has the rules, and this file applies them: it fetches the kernel's counters
from each process's host, and emits the events. It has two users, which do the killing. The
supervisor watches the roles (supervisor/hang_detector.py), and serving watches the engines
(serving/engines/pulses.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness import clock, stalls
from torchtitan_rl_ft.base.liveness.activity import Activity, activity_of
from torchtitan_rl_ft.base.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.base.liveness.phase_limits import LEARNED, Observed, Overdue
from torchtitan_rl_ft.base.liveness.rank_stacks import last_position
from torchtitan_rl_ft.base.liveness.stalls import Part, StallLimits
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.supervisor.hang_limits import hang_limit_s

logger = logging.getLogger(__name__)

ANSWER_S = 2.0
"""How long to wait for a reading from another node. A node may stop answering some time before the
job declares it lost."""

RELIEF_S = 3.0
"""After a kill, this much is subtracted from the measured stall of every other part of the job,
because those parts may only have been waiting for the killed one."""

Call = Callable[..., Awaitable[Any]]
"""`call(record, function, *args)` runs the function on the host of the record's process. It returns
the function's result, or None if that host cannot be reached."""


async def keep_looking(look: Callable[[float], Awaitable[None]], interval_s: float) -> None:
    """Call `look(passed_s)` every `interval_s` until cancelled, except during a storage pause.

    `passed_s` is the time since the previous iteration, but at most twice `interval_s`. Errors are
    logged, and the loop continues.
    """
    last_s = clock.now()
    while True:
        await asyncio.sleep(interval_s)
        now_s = clock.now()
        # A call of `look` that kills a process takes long. The cap keeps that delay from counting
        # as a stall of the other processes.
        passed_s = min(now_s - last_s, 2 * interval_s)
        last_s = now_s
        try:
            if not pause.cause():
                await look(passed_s)
        except Exception:
            # An error, such as a full disk, must end neither the watch nor the role that runs it.
            logger.exception("cannot check for hangs")


class StallWatch:
    """Measures the stalls of a set of parts (processes that wait for each other), and learns how
    long a stall may last.

    Call `look` about once a second. Then ask `overdue` for each of `parts`, and call `report`
    before killing a part that is overdue.
    """

    def __init__(self, events: EventSink, call: Call, limits: StallLimits) -> None:
        self.limits = limits
        self.parts: dict[Hashable, Part] = {}
        self._events, self._call = events, call
        self._alone: dict[str, dict[str, Part]] = {}
        """For each engine whose health is being checked, its processes as separate parts (see
        `processes_of`)."""
        self._stalled_names: set[str] = set()
        """The roles or engines whose stall has been announced by an event, and has not ended yet.
        """

    async def look(
        self,
        found: Mapping[Any, Sequence[PhaseRecord]],
        step: int,
        passed_s: float,
        suspected: Collection[str] = (),
    ) -> None:
        """Update all parts from new records, and emit an event for each stall that begins or ends.

        Args:
            found: The records of each living part, under any key that identifies the part. A part
                whose processes have changed is measured from zero again.
            step: The job's current step. The limits are learned when it rises.
            passed_s: The time since the previous look.
            suspected: The names of the engines whose health is being checked. Their kernel counters
                are read even while they work, for `processes_of`.
        """
        self._alone = {name: self._alone.get(name, {}) for name in suspected}
        same = {key: part for key, part in self.parts.items() if part.has(found.get(key, ()))}
        await asyncio.gather(*(self._update(same[key], found[key], passed_s) for key in same))
        self.parts = {key: same.get(key) or Part([*map(Observed, found[key])]) for key in found}
        self.limits.advance(step, (r for records in found.values() for r in records), passed_s)
        self._excuse_hosts_that_compile()
        self._assign_limits()
        self._emit_stall_events()

    def processes_of(self, name: str) -> dict[str, Part]:
        """Return each process of a `suspected` engine as a part of its own, by rank.

        The schedulers of an engine form one part, so an idle scheduler that polls for requests
        would hide a peer that hangs. The times of the returned parts count from the first look that
        suspected the engine. A process is missing until the watch has read it twice.
        """
        alone = self._alone.get(name, {})
        return {rank: part for rank, part in alone.items() if part.asleep_s is not None}

    def clear_suspicion(self, name: str) -> None:
        """Drop what `processes_of` has measured, so that it cannot count in a later check."""
        self._alone.get(name, {}).clear()

    def overdue(self, part: Part, allowed_s: float) -> Overdue | None:
        """Return the limit that the part has exceeded, with a reason in words, or None if it does
        not hang.

        `allowed_s` is `recovery.allowed_stall_s`.
        """
        phase = part.suspects()[0].phase
        limit_s = hang_limit_s(part.limit_s, allowed_s, stopped=bool(part.stopped))
        if part.stopped_s > limit_s:
            reason = f"no sign of life for {part.stopped_s:.1f} s in phase {phase}"
            reason += f" (limit {limit_s:.0f} s): the process is stopped"
        elif part.stall_s > limit_s and not part.stopped:
            reason = f"no work for {part.stall_s:.1f} s in phase {phase} (limit {limit_s:.0f} s)"
        else:
            return None
        return Overdue(limit_s, LEARNED, reason)

    async def report(self, part: Part, guilty: Sequence[PhaseRecord], late: Overdue) -> str:
        """Report a hang just before the caller kills the part, and return the cause in words.

        Every process of the part writes its stacks to its log, and each `guilty` process gets a
        `Fault` event. The watch then forgets the part. A kill at the learned limit also raises that
        limit, unless a process was stopped.
        """
        first, *others = guilty
        if late.origin == LEARNED and not part.stopped:
            self.limits.killed(first, late.limit_s)
        # The first guilty process writes its stacks before the others do, because they may share
        # one log, from which the first one's position in the code is read back.
        where = await self._ask(first, last_position, first.id)
        rest = (self._ask(r, last_position, r.id) for r in part.records if r != first)
        await asyncio.gather(*rest)
        named = replace(first, where=where or first.where), *others
        lines = (f"{r.who} at {r.where}" if r.where else r.who for r in named)
        cause = f"{' or '.join(lines)}: {late.reason}"
        for record in guilty:
            ev.emit(
                self._events,
                ev.Fault,
                phase="wedged",
                cause=cause,
                step=record.step,
                subject=record.name,
                rank=record.rank,
                pid=record.pid,
                in_phase=record.phase,
                limit_s=late.limit_s,
                limit_of=late.origin,
            )
        self._stalled_names.discard(first.name)
        self.parts = {key: other for key, other in self.parts.items() if other is not part}
        for other in self.parts.values():
            other.stall_s = max(0.0, other.stall_s - RELIEF_S)
        return cause

    async def _update(self, part: Part, records: Sequence[PhaseRecord], passed_s: float) -> None:
        """Give a part its new records, with the kernel's counters if needed, and let a stall that
        has ended by itself inform the learned limits."""
        phases = {record.phase for record in part.records}
        activities = {}
        is_suspected = records[0].name in self._alone
        if part.needs_activities or is_suspected:
            found = await asyncio.gather(*(self._ask(r, activity_of, r.id) for r in records))
            # A process has ended, or its node does not answer. Neither is a stall: an exit is
            # noticed elsewhere, and a silent node has its own time limit.
            if None in found:
                part.seen = [o.seen(r, passed_s) for o, r in zip(part.seen, records, strict=True)]
                part.stall_s = part.stopped_s = 0.0
                return
            activities = dict(zip((r.rank for r in records), found, strict=True))
        survived_s = part.update(records, activities, passed_s)
        for phase in phases:
            self.limits.survived(phase, survived_s)
        if is_suspected:
            for record in records:
                self._update_alone(record, activities[record.rank], passed_s)

    def _update_alone(self, record: PhaseRecord, activity: Activity, passed_s: float) -> None:
        """Update the stall of one process of an engine whose health is being checked, or start
        measuring that process."""
        alone = self._alone[record.name]
        if record.rank in alone and alone[record.rank].has([record]):
            alone[record.rank].update([record], {record.rank: activity}, passed_s)
        else:
            alone[record.rank] = Part([Observed(record)], activities={record.rank: activity})

    async def _ask(self, record: PhaseRecord, *call: Any) -> Any:
        """Run a function on the record's host. Return None if the host does not answer in time."""
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(self._call(record, *call), ANSWER_S)

    def _excuse_hosts_that_compile(self) -> None:
        """End the stall of every part that shares a host with a part whose compiler is at work."""
        hosts = {r.host for part in self.parts.values() if part.builds for r in part.records}
        alone = [part for by_rank in self._alone.values() for part in by_rank.values()]
        for part in [*self.parts.values(), *alone]:
            # This part may be waiting for the lock on the kernel that the other part compiles.
            if any(record.host in hosts for record in part.records):
                part.stall_s = 0.0
                if part.asleep_s is not None:
                    part.asleep_s = 0.0

    def _assign_limits(self) -> None:
        """Give each part the largest limit and patience among its processes' phases. A stalled
        part's limit never falls."""
        for part in self.parts.values():
            learned_s = max(self.limits.of(record.phase) for record in part.records)
            part.limit_s = max(learned_s, part.limit_s) if part.stall_s else learned_s
            part.patience_s = max(self.limits.patience_s(record.phase) for record in part.records)

    def _emit_stall_events(self) -> None:
        """Emit a `Stall` event for each role or engine whose stall has just become notable, or has
        ended."""
        stalled_names = set()
        for part in filter(self._deserves_warning, self.parts.values()):
            record = part.suspects()[0]
            if record.name not in self._stalled_names | stalled_names:
                how = "is stopped" if part.stopped else f"does no work at {record.where}"
                cause = f"{record.who} {how}, in phase {record.phase}"
                ev.emit(self._events, ev.Stall, phase="begin", cause=cause, subject=record.name)
            stalled_names.add(record.name)
        for name in self._stalled_names - stalled_names:
            ev.emit(self._events, ev.Stall, phase="end", subject=name)
        self._stalled_names = stalled_names

    def _deserves_warning(self, part: Part) -> bool:
        """Return whether the part's stall is long enough to be shown to the user.

        The stall must exceed half of the part's limit. In a phase without a learned limit, it must
        exceed twice the lower bound on all limits. For a process that a signal has stopped, half of
        `stalls.SHORTEST_S` is enough.
        """
        after_s = part.limit_s / 2 if part.limit_s < math.inf else 2 * self.limits.least_s
        return part.stall_s > after_s or part.stopped_s > stalls.SHORTEST_S / 2
