"""Tells a part that hangs from one that works or waits.

A *part* is a set of processes that wait for each other, such as the ranks of a replica group. It
*pauses* while none of them reports progress, runs new code, waits for another part (pulse.py),
moves data or has a child at work (activity.py). A long kernel is a pause too, and looks like a
hang. So the limit on a pause comes from what the job has survived.

A wait for storage does not end a pause, because a library's thread may write now and then while its
process hangs. Instead that time does not count, and it excuses as much time between such waits.
"""

from __future__ import annotations

import math
import re
import statistics
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from torchtitan_rl_ft.liveness import pulse
from torchtitan_rl_ft.liveness.activity import Activity
from torchtitan_rl_ft.liveness.phase_file import FIRST, PhaseRecord
from torchtitan_rl_ft.liveness.phase_limits import Observed

SHORTEST_S = 15.0
"""The shortest limit, which leaves 15 s for the restart. A stopped process always has it."""

STALL_FACTOR = 3.0
STEP_SHARE = 0.5
"""A limit is at least these multiples of the phase's longest pause, and of the usual step."""

AFTER_KILL_S = 60.0
"""A kill doubles the limit, to at least this."""

QUIET_S = 2.5
"""A pause or silence of this length is more than the time between two beats."""

IDLE_PHASES = ("starting", "standby", "restarting", "Profile")
"""A process waits in them without saying so, as an engine does while its profiler ends. Only a
stopped one counts as stalled."""

_RUN_THE_MODEL = ("warm_up", "forward_backward", "waiting_for_batch")
"""They share their pauses. A group that waits may be asked to check an engine's log-probs."""

_COMPILER_LOCKS = re.compile(
    r"filelock/|torch/utils/file_baton\.py|tvm_ffi/utils/lockfile\.py"
    r"|.*sglang/kernels/jit/utils/compile/loader\.py:\d+ in _build_lock"
)
_COLLECTIVES = ("torch/distributed/", "torchft/", "sglang/srt/distributed/")


@dataclass
class _Usage:
    moved_data: bool = False
    compiled: bool = False
    was_runnable: bool = False
    awaits_storage: bool = False
    queued_s: float = 0.0

    @property
    def is_active(self) -> bool:
        return self.was_runnable or self.moved_data or self.compiled or self.awaits_storage


@dataclass(eq=False)
class Part:
    """The processes of one part, and its current pause."""

    seen: list[Observed]
    stall_s: float = 0.0
    excused_s: float = 0.0  # what waits for storage have earned in this pause
    stopped_s: float = 0.0
    asleep_s: float | None = None
    limit_s: float = 0.0  # it never falls during a pause
    builds: bool = False  # a child is at work
    activities: dict[str, Activity] = field(default_factory=dict)  # by rank

    @property
    def records(self) -> list[PhaseRecord]:
        return [observed.record for observed in self.seen]

    @property
    def silent(self) -> list[PhaseRecord]:
        return [observed.record for observed in self.seen if observed.silent_s > QUIET_S]

    @property
    def stopped(self) -> list[PhaseRecord]:
        stopped_ranks = {rank for rank, activity in self.activities.items() if activity.stopped}
        return [record for record in self.silent if record.rank in stopped_ranks]

    @property
    def needs_activities(self) -> bool:
        """They cost a walk through /proc, which a part that works is spared."""
        if self.silent:
            return True
        no_progress = all(observed.still_s > 1.5 * pulse.BEAT_S for observed in self.seen)
        return no_progress and not self.waits

    @property
    def waits(self) -> bool:
        records = self.records
        if any(r.waits == pulse.FOR_OTHERS or r.phase in IDLE_PHASES for r in records):
            return True
        return self._waits_for_compiler or all(r.waits for r in records)

    @property
    def _waits_for_compiler(self) -> bool:
        return any(_COMPILER_LOCKS.match(record.where) for record in self.records)

    def has(self, records: Sequence[PhaseRecord]) -> bool:
        return [r.id for r in records] == [r.id for r in self.records]

    def update(
        self, records: Sequence[PhaseRecord], activities: Mapping[str, Activity], passed_s: float
    ) -> float:
        """Add readings of the same processes, `passed_s` after the last ones. `activities` may be
        empty while the part works. Returns the length of the pause that has ended, or 0."""
        reported_work = self._take_records(records, passed_s)
        has_two_readings = bool(self.activities and activities)
        usage = self._take_activities(activities, passed_s)
        self.builds = usage.compiled

        if not has_two_readings:
            self.asleep_s = None
        elif usage.is_active or self._waits_for_compiler:
            self.asleep_s = 0.0
        else:
            self.asleep_s = (self.asleep_s or 0.0) + passed_s

        was_stopped = self.stopped_s > 0
        if self.stopped:
            self.stopped_s = max(self.stopped_s, QUIET_S) + passed_s
        else:
            self.stopped_s = 0.0

        if reported_work or usage.moved_data or usage.compiled or self.waits:
            survived_s = 0.0 if was_stopped else self.stall_s
            self.stall_s = self.limit_s = self.excused_s = 0.0
            return survived_s
        self._extend_stall(usage, passed_s)
        return 0.0

    def suspects(self, among: Sequence[PhaseRecord] = ()) -> list[PhaseRecord]:
        """The processes that the others wait for: those that are stopped or silent, or else are
        outside every collective, and at the rarest line."""
        candidates = list(among or self.records)
        outside_collectives = [
            r for r in candidates if not r.waits and not r.where.startswith(_COLLECTIVES)
        ]
        for likelier in (self.stopped, self.silent, outside_collectives):
            if narrowed := [record for record in candidates if record in likelier]:
                candidates = narrowed
        processes_at = Counter(record.where for record in candidates)
        fewest = min(processes_at.values(), default=0)
        return [record for record in candidates if processes_at[record.where] == fewest]

    def _take_records(self, records: Sequence[PhaseRecord], passed_s: float) -> bool:
        counters_before = [(record.marks, record.works) for record in self.records]
        self.seen = [o.seen(record, passed_s) for o, record in zip(self.seen, records, strict=True)]
        return [(record.marks, record.works) for record in records] != counters_before

    def _take_activities(self, activities: Mapping[str, Activity], passed_s: float) -> _Usage:
        earlier = self.activities
        self.activities = {}
        usage = _Usage()
        for rank, now in activities.items():
            before = earlier.get(rank, now)
            usage.moved_data |= now.moved_data(before, passed_s)
            usage.was_runnable |= now.was_runnable(before, passed_s)
            usage.awaits_storage |= now.awaits_storage(earlier.get(rank, Activity()))
            if _children_are_compilers(rank):
                usage.compiled |= now.children_worked(before, passed_s)
            usage.queued_s = max(usage.queued_s, now.queued_s - before.queued_s)
            peak_bytes = max(now.resident_bytes, before.resident_bytes)
            self.activities[rank] = replace(now, resident_bytes=peak_bytes)
        return usage

    def _extend_stall(self, usage: _Usage, passed_s: float) -> None:
        if usage.awaits_storage:
            self.excused_s = min(SHORTEST_S, self.excused_s + passed_s)
            return
        idle_s = max(0.0, passed_s - usage.queued_s)  # a busy host is not the part's fault
        self.stall_s += max(0.0, idle_s - self.excused_s)
        self.excused_s = max(0.0, self.excused_s - idle_s)


def _children_are_compilers(rank: str) -> bool:
    """The children of a trainer's rank or of a scheduler are compilers. Those of other processes
    are workers, which say nothing about their parent."""
    return rank.isdigit() or "scheduler" in rank


class _RaisedLimit(NamedTuple):
    limit_s: float
    killed: PhaseRecord


class StallLimits:
    """The limit on a pause in each phase, learned from all parts."""

    def __init__(self, longest_s: Mapping[str, float] | None = None, step_s: float = 0.0) -> None:
        """The arguments are the longest pauses and the usual step of an earlier job."""
        self.longest_s = dict(longest_s or {})
        self.known = set(self.longest_s)
        self._raised: dict[str, _RaisedLimit] = {}  # by phase
        self._steps_s: deque[float] = deque([step_s] if step_s else [], maxlen=5)
        self._step = -1
        self._in_step_s = 0.0

    @property
    def usual_step_s(self) -> float:
        """The median leaves out the steps that a fault has delayed."""
        return statistics.median_low(self._steps_s or [0.0])

    @property
    def least_s(self) -> float:
        return max(SHORTEST_S, STEP_SHARE * self.usual_step_s)

    def of(self, phase: str) -> float:
        """Infinite until the job has completed a step with this phase."""
        if phase not in self.known:
            return math.inf
        limit_s = max(self.least_s, STALL_FACTOR * self.longest_s.get(phase, 0.0))
        if phase in self._raised:
            return max(limit_s, self._raised[phase].limit_s)
        return limit_s

    def survived(self, phase: str, stall_s: float) -> None:
        phases = _RUN_THE_MODEL if phase in _RUN_THE_MODEL else [phase]
        for name in phases:
            self.longest_s[name] = round(max(stall_s, self.longest_s.get(name, 0.0)), 1)

    def killed(self, record: PhaseRecord, limit_s: float) -> None:
        """If the kill was wrong, the same work gets more time, until a successor has done it."""
        self._raised[record.phase] = _RaisedLimit(max(AFTER_KILL_S, 2 * limit_s), record)

    def advance(self, step: int, records: Iterable[PhaseRecord], passed_s: float) -> None:
        """Note the job's step, `passed_s` after the last call. It is -1 until that is known."""
        self._in_step_s += passed_s
        if step <= self._step:
            return
        if self._step >= 0:
            self._steps_s.append(self._in_step_s)
            current = list(records)
            self._learn_phases(current)
            self._lower_raised_limits(current)
        self._step = step
        self._in_step_s = 0.0

    def _learn_phases(self, records: list[PhaseRecord]) -> None:
        finished = {phase for record in records for phase in _finished_phases(record)}
        # All groups enter the phase of a save, but only one of them stays to write.
        unfinished = {r.phase for r in records if r.phase not in _finished_phases(r)}
        self.known |= finished - unfinished

    def _lower_raised_limits(self, records: list[PhaseRecord]) -> None:
        for phase, (_, killed) in list(self._raised.items()):
            successors = (r for r in records if r.who == killed.who and r.id != killed.id)
            if any(phase in _finished_phases(successor) for successor in successors):
                del self._raised[phase]


def _finished_phases(record: PhaseRecord) -> set[str]:
    phases = {key.removeprefix(FIRST) for key in record.counts}
    if record.phase == "running":
        phases.add("running")
    return phases
