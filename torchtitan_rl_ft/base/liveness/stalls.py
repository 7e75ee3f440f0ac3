"""Tells a part of the job that hangs from one that works or waits.

A *part* is a set of processes that wait for each other, such as the ranks of a replica group or the
schedulers of an engine. A part *stalls* while none of its processes does any of the following:

* It reports progress, runs new Python code, or waits for another part (see pulse.py).
* It moves data, or has a compiler at work in a child process (see activity.py).

A stall that outlasts its limit is a *hang*. A long GPU kernel is a stall too, and looks just like a
hang from outside. So the limit is learned from the stalls that the job has survived.

A mistaken kill costs a restart, so that limit is generous. Long before it, when the stall outlasts
the job's *patience*, the job *sets the part aside* if others can do its work. The part keeps
running, and gets work again if its stall ends.

`Part` measures the current stall of one part, and `StallLimits` learns the limits. Neither does any
I/O: supervisor/stall_watch.py feeds them readings and reports the hangs.
"""

from __future__ import annotations

import math
import re
import statistics
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from torchtitan_rl_ft.base.liveness import pulse
from torchtitan_rl_ft.base.liveness.activity import Activity
from torchtitan_rl_ft.base.liveness.phase_file import FIRST, PhaseRecord
from torchtitan_rl_ft.base.liveness.phase_limits import Observed

SHORTEST_S = 15.0
"""The shortest limit on a stall. It leaves 15 s for the restart if a hang is to cost at most half a
minute. A process that a signal has stopped gets this limit instead of the learned one."""

STALL_FACTOR = 3.0
"""A phase's limit is at least this multiple of the longest stall that the phase has survived."""

STEP_SHARE = 0.5
"""Every limit is at least this fraction of the usual step time, because longer steps have longer
kernels."""

SHORTEST_PATIENCE_S = 3.0
"""No part is set aside for a shorter stall. The pulse cannot tell one of two beats from work."""

PATIENCE_FACTOR, PATIENCE_STEP_SHARE = 2.0, 0.1
"""What `STALL_FACTOR` and `STEP_SHARE` are to the limit, these are to the patience."""

AFTER_KILL_S = 60.0
"""After a process is killed as hung, the limit on a stall in that phase doubles, and is at least
this many seconds."""

QUIET_S = 2.5
"""A process counts as silent after this long without a heartbeat. The value is well above the time
between two beats, so that one late beat means nothing."""

IDLE_PHASES = ("starting", "standby", "restarting", "Profile")
"""The phases in which a process waits without declaring it, as an engine does while its profiler
finishes. In these phases, a process can only be found hung if a signal has stopped it."""

_RUN_THE_MODEL = ("warm_up", "forward_backward", "waiting_for_batch")
"""The phases that run the model. A stall that one of them survives raises the limits of all three.
"waiting_for_batch" is among them because a waiting group may be asked to check an engine's
log-probs."""

_COMPILER_LOCKS = re.compile(
    r"filelock/|torch/utils/file_baton\.py|tvm_ffi/utils/lockfile\.py"
    r"|.*sglang/kernels/jit/utils/compile/loader\.py:\d+ in _build_lock"
)
"""Matches the source lines at which a process waits for a lock that another process holds while it
compiles a kernel."""

_COLLECTIVES = ("torch/distributed/", "torchft/", "sglang/srt/distributed/")
"""A process whose main thread is in one of these packages is probably waiting for its peers."""


@dataclass
class _Usage:
    """What the kernel's counters show a part's processes doing between two readings."""

    moved_data: bool = False
    compiled: bool = False
    was_runnable: bool = False
    awaits_storage: bool = False
    queued_s: float = 0.0
    """The longest time for which the main thread of one of the processes waited for a free core."""

    @property
    def is_active(self) -> bool:
        return self.was_runnable or self.moved_data or self.compiled or self.awaits_storage


@dataclass(eq=False)
class Part:
    """Measures how long the processes of one part have stalled. Call `update` with each new
    reading."""

    seen: list[Observed]
    """The latest record of each process, with the times since its last progress and heartbeat."""
    stall_s: float = 0.0
    """The length of the current stall, without waits for storage or a free core. It is 0 while the
    part works."""
    excused_s: float = 0.0
    """Idle time that will not count toward the current stall, earned by waits for storage (see
    `_extend_stall`)."""
    stopped_s: float = 0.0
    """How long a signal has kept one of the processes stopped, or 0 if none is stopped."""
    asleep_s: float | None = None
    """How long no main thread has tried to run, while the part neither moved data nor waited for
    storage or a compiler. It tells a deadlock from a long kernel, whose process spins. It is None
    unless the last two readings included the kernel's counters."""
    limit_s: float = 0.0
    """The learned limit on the current stall. supervisor/stall_watch.py sets it, and never lowers
    it during a stall."""
    patience_s: float = math.inf
    """How long the job waits for the part before it sets the part aside. supervisor/stall_watch.py
    sets it."""
    is_well: bool = False
    """Whether the last reading showed work or a declared wait. `stall_s` can also be 0 because a
    stall is excused."""
    builds: bool = False
    """Whether a child process, such as a compiler, used the CPU between the last two readings."""
    activities: dict[str, Activity] = field(default_factory=dict)
    """The kernel's counters of each process by rank, or nothing if the last reading skipped them.
    """

    @property
    def records(self) -> list[PhaseRecord]:
        return [observed.record for observed in self.seen]

    @property
    def silent(self) -> list[PhaseRecord]:
        """The processes that have sent no heartbeat for longer than `QUIET_S`."""
        return [observed.record for observed in self.seen if observed.silent_s > QUIET_S]

    @property
    def stopped(self) -> list[PhaseRecord]:
        """The silent processes that the kernel shows as stopped by a signal."""
        stopped_ranks = {rank for rank, activity in self.activities.items() if activity.stopped}
        return [record for record in self.silent if record.rank in stopped_ranks]

    @property
    def needs_activities(self) -> bool:
        """Whether the next reading should include the kernel's counters.

        Reading them takes a walk through /proc. So they are read only if a process is silent, or if
        the whole part has neither made progress for a while nor declared a wait.
        """
        if self.silent:
            return True
        no_progress = all(observed.still_s > 1.5 * pulse.BEAT_S for observed in self.seen)
        return no_progress and not self.waits

    @property
    def waits(self) -> bool:
        """Whether the part is waiting for something outside itself, and therefore does not stall.

        One process that waits for another part or for a compiler's lock is enough, because its
        peers wait for that process in turn. A wait of the kind `pulse.FOR_ALL` counts only once
        every process waits.
        """
        records = self.records
        if any(r.waits == pulse.FOR_OTHERS or r.phase in IDLE_PHASES for r in records):
            return True
        return self._waits_for_compiler or all(r.waits for r in records)

    @property
    def _waits_for_compiler(self) -> bool:
        return any(_COMPILER_LOCKS.match(record.where) for record in self.records)

    def is_late(self, allowed_s: float) -> bool:
        """Return whether the stall has outlasted the patience, and `recovery.allowed_stall_s`."""
        return self.stall_s > max(self.patience_s, allowed_s)

    def has(self, records: Sequence[PhaseRecord]) -> bool:
        """Return whether `records` are of the same processes as this part's, in the same order."""
        return [r.id for r in records] == [r.id for r in self.records]

    def update(
        self, records: Sequence[PhaseRecord], activities: Mapping[str, Activity], passed_s: float
    ) -> float:
        """Add a new reading of the same processes, and extend or end the current stall.

        Args:
            records: The phase record of each process.
            activities: The kernel's counters by rank. May be empty unless `needs_activities`.
            passed_s: The time since the previous reading.

        Returns:
            The length of the stall that this reading has ended, from which the limits learn. It is
            0 if none has ended, or if a stopped process caused it.
        """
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

        self.is_well = reported_work or usage.moved_data or usage.compiled or self.waits
        if self.is_well:
            survived_s = 0.0 if was_stopped else self.stall_s
            self.stall_s = self.limit_s = self.excused_s = 0.0
            return survived_s
        self._extend_stall(usage, passed_s)
        return 0.0

    def suspects(self, among: Sequence[PhaseRecord] = ()) -> list[PhaseRecord]:
        """Return the processes that most likely hold up the others, and so get the blame for a
        hang.

        The candidates are `among`, or else all processes. They are narrowed to the stopped ones,
        then to the silent ones, and then to those outside any wait or collective. A step that would
        leave no candidate is skipped. Of the rest, those at the least common source line are
        returned.
        """
        candidates = list(among or self.records)
        outside_collectives = [
            r for r in candidates if not r.waits and not r.where.startswith(_COLLECTIVES)
        ]
        for likelier in (self.stopped, self.silent, outside_collectives):
            narrowed = [record for record in candidates if record in likelier]
            if narrowed:
                candidates = narrowed
        processes_at = Counter(record.where for record in candidates)
        fewest = min(processes_at.values(), default=0)
        return [record for record in candidates if processes_at[record.where] == fewest]

    def _take_records(self, records: Sequence[PhaseRecord], passed_s: float) -> bool:
        """Store the new records, and return whether any process has reported work since its last
        one."""
        counters_before = [(record.marks, record.works) for record in self.records]
        self.seen = [o.seen(record, passed_s) for o, record in zip(self.seen, records, strict=True)]
        return [(record.marks, record.works) for record in records] != counters_before

    def _take_activities(self, activities: Mapping[str, Activity], passed_s: float) -> _Usage:
        """Store the new kernel counters, and return what they show since the previous ones."""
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
            # Keep the peak, so that memory which is freed and allocated again does not look like
            # new data.
            peak_bytes = max(now.resident_bytes, before.resident_bytes)
            self.activities[rank] = replace(now, resident_bytes=peak_bytes)
        return usage

    def _extend_stall(self, usage: _Usage, passed_s: float) -> None:
        """Add the time since the last reading to the stall, except for the time that is excused.

        A wait for storage does not end the stall, because a library's thread may write now and then
        while its process hangs. Instead the wait is not added to the stall, and neither is as much
        idle time afterwards, up to `SHORTEST_S`. A save that consists of many short waits is thus
        not taken for a hang.
        """
        if usage.awaits_storage:
            self.excused_s = min(SHORTEST_S, self.excused_s + passed_s)
            return
        # Time spent waiting for a free core does not count, because a busy host is not the part's
        # fault.
        idle_s = max(0.0, passed_s - usage.queued_s)
        self.stall_s += max(0.0, idle_s - self.excused_s)
        self.excused_s = max(0.0, self.excused_s - idle_s)


def _children_are_compilers(rank: str) -> bool:
    """Return whether a busy child of this process means that the process itself is working.

    The children of a trainer rank or of an engine's scheduler are compilers, for which it waits.
    The children of other processes are independent workers, and say nothing about their parent.
    """
    return rank.isdigit() or "scheduler" in rank


class _RaisedLimit(NamedTuple):
    """A phase's higher limit after a kill, and the record of the process that was killed."""

    limit_s: float
    killed: PhaseRecord


class StallLimits:
    """Learns how long each phase may stall, from the stalls that all watched parts
    have survived."""

    def __init__(self, longest_s: Mapping[str, float] | None = None, step_s: float = 0.0) -> None:
        """Start with no limits, or from an earlier job's longest stall by phase and usual step
        time."""
        self.longest_s = dict(longest_s or {})
        self.known = set(self.longest_s)
        """The phases that the job has completed. Only these have a learned limit."""
        # This maps a phase to its higher limit after a process was killed as hung in that phase.
        self._raised: dict[str, _RaisedLimit] = {}
        self._steps_s: deque[float] = deque([step_s] if step_s else [], maxlen=5)
        self._step = -1
        self._in_step_s = 0.0

    @property
    def usual_step_s(self) -> float:
        """The median time of the last five steps. A median ignores a step that a fault
        has delayed."""
        return statistics.median_low(self._steps_s or [0.0])

    @property
    def least_s(self) -> float:
        """The lower bound on the limits of all phases, which grows with the usual step time."""
        return max(SHORTEST_S, STEP_SHARE * self.usual_step_s)

    def of(self, phase: str) -> float:
        """Return the learned limit on a stall in `phase`.

        The limit is infinite until the job has completed the phase and then advanced by a step,
        because before that nothing shows how long healthy work stalls there.
        """
        if phase not in self.known:
            return math.inf
        limit_s = max(self.least_s, STALL_FACTOR * self.longest_s.get(phase, 0.0))
        if phase in self._raised:
            return max(limit_s, self._raised[phase].limit_s)
        return limit_s

    def patience_s(self, phase: str) -> float:
        """Return how long a part may stall in `phase` before it is set aside. Like the limit, that
        is infinite until the phase is known."""
        if phase not in self.known:
            return math.inf
        least_s = max(SHORTEST_PATIENCE_S, PATIENCE_STEP_SHARE * self.usual_step_s)
        return max(least_s, PATIENCE_FACTOR * self.longest_s.get(phase, 0.0))

    def survived(self, phase: str, stall_s: float) -> None:
        """Record that a part has gone back to work after a stall of `stall_s` in `phase`."""
        phases = _RUN_THE_MODEL if phase in _RUN_THE_MODEL else [phase]
        for name in phases:
            self.longest_s[name] = round(max(stall_s, self.longest_s.get(name, 0.0)), 1)

    def killed(self, record: PhaseRecord, limit_s: float) -> None:
        """Raise the limit of the phase in which a process is being killed at `limit_s`.

        The kill may be a mistake, so the replacement gets more time for the same work. The limit
        falls again once the replacement has finished that phase and the job has advanced.
        """
        self._raised[record.phase] = _RaisedLimit(max(AFTER_KILL_S, 2 * limit_s), record)

    def advance(self, step: int, records: Iterable[PhaseRecord], passed_s: float) -> None:
        """Follow the job's step number, and learn from the `records` whenever it rises.

        Args:
            step: The job's current step, or -1 while that is unknown.
            records: The current records of all watched processes.
            passed_s: The time since the previous call.
        """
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
        """Add to `known`, and so give a learned limit to, each phase that some process has finished
        and that no process is still running for the first time."""
        finished = {phase for record in records for phase in _finished_phases(record)}
        # All groups enter the phase of a save, but only one stays in it to write. The groups that
        # leave at once must not make that phase known while the first save is still running.
        unfinished = {r.phase for r in records if r.phase not in _finished_phases(r)}
        self.known |= finished - unfinished

    def _lower_raised_limits(self, records: list[PhaseRecord]) -> None:
        """Drop each raised limit whose phase the killed process's replacement has now finished."""
        for phase, (_, killed) in list(self._raised.items()):
            successors = (r for r in records if r.who == killed.who and r.id != killed.id)
            if any(phase in _finished_phases(successor) for successor in successors):
                del self._raised[phase]


def _finished_phases(record: PhaseRecord) -> set[str]:
    """Return the phases that the process has finished at least once."""
    phases = {key.removeprefix(FIRST) for key in record.counts}
    # A role with an event loop stays in the phase "running", and finishes it in every turn of the
    # loop.
    if record.phase == "running":
        phases.add("running")
    return phases
