"""Kills the roles and ranks that hang (see base/liveness/stalls.py and
base/liveness/phase_limits.py). Until then, it sets aside a replica group that stalls in its pass.

It runs in the supervisor, or in the launcher of a group that was started by hand. It cannot run
inside a rank, where no Python code runs while the GIL is held.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import signal
import socket
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.liveness.leases import Leases, replica_name
from torchtitan_rl_ft.base.liveness.phase_file import (
    FIRST,
    TRAINER_PHASES,
    PhaseRecord,
    all_records,
)
from torchtitan_rl_ft.base.liveness.phase_limits import Overdue, judge
from torchtitan_rl_ft.base.liveness.pulse import FOR_OTHERS
from torchtitan_rl_ft.base.liveness.stalls import IDLE_PHASES, Part, StallLimits
from torchtitan_rl_ft.base.storage.errors import unless_storage_fails
from torchtitan_rl_ft.config.markers import SETS_PACE
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.supervisor.hang_limits import job_limits
from torchtitan_rl_ft.supervisor.launchers.base import Place, PlaceLost
from torchtitan_rl_ft.supervisor.role_spec import replica_id
from torchtitan_rl_ft.supervisor.stall_watch import StallWatch, keep_looking

logger = logging.getLogger(__name__)

INTERVAL_S = 0.5


class Learned(msgspec.Struct):
    """The content of phases/limits.json."""

    layout: dict[str, Any]  # the settings that affect durations
    longest_s: dict[str, float] = {}  # the longest stall of each phase
    limits_s: dict[str, float] = {}
    step_s: float = 0.0
    finished: list[str] = []  # the phases that a trainer rank has finished

    @classmethod
    def read(cls, resolved: Resolved) -> Learned:
        """Empty if the file is unreadable, or was written under other settings."""
        layout = {key: resolved.get(key) for key in load_schema().marked(SETS_PACE)}
        with contextlib.suppress(OSError, msgspec.DecodeError):
            found = msgspec.json.decode(_limits_file(resolved).read_bytes(), type=cls)
            if found.layout == layout:
                return found
        return cls(layout)


def _limits_file(resolved: Resolved) -> Path:
    return resolved.run_folder.phases / "limits.json"


class HangDetector:
    """Polls the phase files of a run's processes on this host, and their copies from other
    nodes."""

    def __init__(
        self,
        resolved: Resolved,
        events: EventSink,
        *,
        only: str | None = None,
        places: Callable[[], Iterable[Place]] = tuple,
    ) -> None:
        """`only` restricts the detector to one group. `places` are the job's places."""
        self._job, self._folder, self._limits = resolved, resolved.run_folder, job_limits(resolved)
        self._events, self._only, self._places = events, only, places
        self._stored = Learned.read(resolved)
        earlier = self._stored if resolved.sections.recovery.calc_ft_timeouts else Learned({})
        self._watch = StallWatch(events, self._call, StallLimits(earlier.longest_s, earlier.step_s))
        self._finished: set[str] = set()
        self._leases = Leases(self._folder)
        self._aside: set[str] = set()
        # A phase in `longest_s` has finished too, even if `finished` lacks it.
        self._note_finished([*earlier.finished, *earlier.longest_s])

    async def run(self) -> None:
        """Poll until cancelled."""
        await keep_looking(self.look, INTERVAL_S)

    async def look(self, passed_s: float) -> None:
        """Poll once, `passed_s` after the last poll. Raises OSError."""
        if self._watch.parts and not self._folder.phases.is_dir():
            cause = f"{self._folder.phases} was removed: hangs go undetected until a role restarts"
            ev.emit(self._events, ev.Warn, cause=cause)
        parts: dict[tuple[str, ...], list[PhaseRecord]] = defaultdict(list)
        step = 1
        for record in all_records(self._folder.phases):
            if self._only in (None, record.name):
                own = () if record.rank.isdigit() else (record.host, str(record.pid))
                parts[record.name, *own].append(record)
                step = max(step, record.step or 0) if record.settled else step
                if record.rank.isdigit():
                    self._note_finished(record.counts)
        await self._watch.look({k: self._with_excuse(v) for k, v in parts.items()}, step, passed_s)
        for part in sorted(self._watch.parts.values(), key=lambda p: -p.stall_s):
            guilty, late = self._verdict(part)
            if late is not None:
                logger.warning("killing %s", await self._watch.report(part, guilty, late))
                for record in guilty:
                    await self._call(record, process.kill, record.id, signal.SIGKILL)
                break  # the others may have been waiting for this one
        if self._only is None:
            self._set_aside()
            if parts:
                self._store()

    def _set_aside(self) -> None:
        """Tell the lighthouse, the ledger and the groups which groups are set aside now."""
        aside = self._groups_to_set_aside()
        with unless_storage_fails():
            self._leases.set_aside([replica_name(replica_id(name)) for name in aside])
        for name in aside.keys() - self._aside:
            record, stall_s = aside[name].suspects()[0], aside[name].stall_s
            cause = f"{name} is set aside: {record.who} has done no work for {stall_s:.1f} s"
            cause += f" at {record.where}"
            ev.emit(self._events, ev.Note, phase="set_aside", cause=cause, subject=name)
        self._aside = set(aside)

    def _groups_to_set_aside(self) -> dict[str, Part]:
        """Return the groups that are late in their pass, from the moment when another group waits
        for them, and as long as enough others can train.

        Only a pass counts, because no group can take over a publish or a save from a living one.
        """
        sections = self._job.sections
        groups = [part for part in self._watch.parts.values() if part.records[0].rank.isdigit()]
        late = [group for group in groups if group.is_late(sections.recovery.allowed_stall_s)]
        able = [g for g in groups if g not in late and all(r.settled for r in g.records)]
        if len(able) < sections.fault_tolerance.min_replica_size:
            return {}
        awaited = any(r.phase in ("reduce", "quorum") for group in able for r in group.records)
        return {
            record.name: group
            for group in late
            for record in group.records
            if record.phase == "forward_backward" and (awaited or record.name in self._aside)
        }

    def _note_finished(self, keys: Iterable[str]) -> None:
        """Record that a rank has finished these phases, which can lift their fixed limits."""
        phases = {key.removeprefix(FIRST) for key in keys}.intersection(TRAINER_PHASES)
        if not phases <= self._finished:
            self._finished |= phases
            self._limits = job_limits(self._job, frozenset(self._finished))

    def _verdict(self, part: Part) -> tuple[list[PhaseRecord], Overdue | None]:
        for observed in sorted(part.seen, key=lambda o: -o.silent_s):
            late = judge(observed, self._limits)
            if late:
                # The rank that expires first may only be waiting for another.
                still = (o.record for o in part.seen if o.still_s > late.limit_s / 2)
                due = [r for r in still if self._may_hold_up(r, observed.record)]
                return part.suspects(due or [observed.record]), late
        allowed_s = self._job.sections.recovery.allowed_stall_s
        return part.suspects(), self._watch.overdue(part, allowed_s)

    def _may_hold_up(self, record: PhaseRecord, late: PhaseRecord) -> bool:
        return record.phase == late.phase or record.phase not in self._limits.waiting_s

    def _with_excuse(self, found: list[PhaseRecord]) -> list[PhaseRecord]:
        """A rank that is out of sight may be working."""
        ranks = self._job.sections.fault_tolerance.ranks_per_group
        waits = found[0].rank.isdigit() and len(found) < ranks
        return [dataclasses.replace(r, waits=FOR_OTHERS) for r in found] if waits else found

    def _store(self) -> None:
        limits = self._watch.limits
        phases = sorted(limits.known.difference(IDLE_PHASES))
        learned = Learned(
            self._stored.layout,
            {phase: limits.longest_s.get(phase, 0.0) for phase in phases},
            {phase: round(limits.of(phase), 0) for phase in phases},
            round(limits.usual_step_s, 0),
            sorted(self._finished),
        )
        if learned != self._stored:
            self._stored = learned
            with unless_storage_fails():
                write_atomic(
                    _limits_file(self._job), msgspec.json.format(msgspec.json.encode(learned))
                )

    async def _call(self, record: PhaseRecord, *call: Any) -> Any:
        there = (p for p in self._places() if p.node == record.host and not p.lost)
        place = next(there, None)
        if place is not None:
            with contextlib.suppress(PlaceLost):
                return await place.call(*call)
        elif record.host == socket.gethostname():
            return await asyncio.to_thread(*call)
