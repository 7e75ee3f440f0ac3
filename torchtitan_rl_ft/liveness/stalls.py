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

from torchtitan_rl_ft.liveness import pulse
from torchtitan_rl_ft.liveness.activity import Activity
from torchtitan_rl_ft.liveness.phase_file import FIRST, PhaseRecord
from torchtitan_rl_ft.liveness.phase_limits import Observed

SHORTEST_S = 15.0
"""The shortest limit, which leaves 15 s for the restart. A stopped process always has it."""

PAUSE_FACTOR = 3.0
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


@dataclass(eq=False)
class Part:
    """The processes of one part, and its current pause."""

    seen: list[Observed]
    pause_s: float = 0.0
    excused_s: float = 0.0  # what waits for storage have earned in this pause
    stopped_s: float = 0.0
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
        return [r for r in self.silent if self.activities.get(r.rank, Activity()).stopped]

    @property
    def needs_activities(self) -> bool:
        """They cost a walk through /proc, which a part that works is spared."""
        still = all(o.still_s > 1.5 * pulse.BEAT_S for o in self.seen)
        return bool(self.silent) or (still and not self.waits)

    @property
    def waits(self) -> bool:
        records = self.records
        excuses = any(r.waits == pulse.FOR_OTHERS or r.phase in IDLE_PHASES for r in records)
        excuses |= any(_COMPILER_LOCKS.match(r.where) for r in records)
        return excuses or all(r.waits for r in records)

    def has(self, records: Sequence[PhaseRecord]) -> bool:
        return [r.id for r in records] == [r.id for r in self.records]

    def update(
        self, records: Sequence[PhaseRecord], activities: Mapping[str, Activity], passed_s: float
    ) -> float:
        """Add readings of the same processes, `passed_s` after the last ones. `activities` may be
        empty while the part works. Returns the length of the pause that has ended, or 0."""
        works = [(r.marks, r.works) for r in records] != [(r.marks, r.works) for r in self.records]
        self.seen = [o.seen(record, passed_s) for o, record in zip(self.seen, records, strict=True)]
        earlier, self.activities, self.builds, queued_s = self.activities, {}, False, 0.0
        in_storage = False
        for rank, now in activities.items():
            before = earlier.get(rank, now)
            works |= now.moved_data(before, passed_s)
            in_storage |= now.awaits_storage(earlier.get(rank, Activity()))
            self.builds |= _computes(rank) and now.children_worked(before, passed_s)
            queued_s = max(queued_s, now.queued_s - before.queued_s)
            peak_bytes = max(now.resident_bytes, before.resident_bytes)
            self.activities[rank] = replace(now, resident_bytes=peak_bytes)
        was_stopped = self.stopped_s > 0
        self.stopped_s = max(self.stopped_s, QUIET_S) + passed_s if self.stopped else 0.0
        if works or self.waits or self.builds:
            ended_s, self.pause_s, self.limit_s, self.excused_s = self.pause_s, 0.0, 0.0, 0.0
            return 0.0 if was_stopped else ended_s
        if in_storage:
            self.excused_s = min(SHORTEST_S, self.excused_s + passed_s)
        else:
            idle_s = max(0.0, passed_s - queued_s)  # a busy host is not the part's fault
            self.pause_s += max(0.0, idle_s - self.excused_s)
            self.excused_s = max(0.0, self.excused_s - idle_s)
        return 0.0

    def suspects(self, among: Sequence[PhaseRecord] = ()) -> list[PhaseRecord]:
        """The processes that the others wait for: those that are stopped or silent, or else are
        outside every collective, and at the rarest line."""
        found = list(among or self.records)
        outside = [r for r in found if not (r.waits or r.where.startswith(_COLLECTIVES))]
        for likelier in (self.stopped, self.silent, outside):
            found = [r for r in found if r in likelier] or found
        lines = Counter(r.where for r in found)
        return [r for r in found if lines[r.where] == min(lines.values())]


def _computes(rank: str) -> bool:
    """The children of a trainer's rank or of a scheduler are compilers. Those of other processes
    are workers, which say nothing about their parent."""
    return rank.isdigit() or "scheduler" in rank


class PauseLimits:
    """The limit on a pause in each phase, learned from all parts."""

    def __init__(self, longest_s: Mapping[str, float] | None = None, step_s: float = 0.0) -> None:
        """The arguments are the longest pauses and the usual step of an earlier job."""
        self.longest_s = dict(longest_s or {})
        self.known = set(self.longest_s)
        self._raised: dict[str, tuple[float, PhaseRecord]] = {}  # by phase: the limit, who hung
        self._steps_s: deque[float] = deque([step_s] if step_s else [], maxlen=5)
        self._step, self._step_s = -1, 0.0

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
        raised_s, _ = self._raised.get(phase, (0.0, None))
        return max(self.least_s, PAUSE_FACTOR * self.longest_s.get(phase, 0.0), raised_s)

    def survived(self, phase: str, pause_s: float) -> None:
        for name in _RUN_THE_MODEL if phase in _RUN_THE_MODEL else [phase]:
            self.longest_s[name] = round(max(pause_s, self.longest_s.get(name, 0.0)), 1)

    def killed(self, record: PhaseRecord, limit_s: float) -> None:
        """If the kill was wrong, the same work gets more time, until a successor has done it."""
        self._raised[record.phase] = max(AFTER_KILL_S, 2 * limit_s), record

    def advance(self, step: int, records: Iterable[PhaseRecord], passed_s: float) -> None:
        """Note the job's step, `passed_s` after the last call. It is -1 until that is known."""
        self._step_s += passed_s
        if step <= self._step:
            return
        if self._step >= 0:
            self._steps_s.append(self._step_s)
            self._learn(list(records))
        self._step, self._step_s = step, 0.0

    def _learn(self, records: list[PhaseRecord]) -> None:
        # All groups enter the phase of a save, but only one of them stays to write.
        unfinished = {r.phase for r in records if r.phase not in _finished(r)}
        self.known |= set().union(*map(_finished, records)) - unfinished
        for phase, (_, hung) in list(self._raised.items()):
            successors = (r for r in records if r.who == hung.who and r.id != hung.id)
            if any(phase in _finished(r) for r in successors):
                del self._raised[phase]


def _finished(record: PhaseRecord) -> set[str]:
    """An event loop has one phase, which it finishes in each turn."""
    return {key.removeprefix(FIRST) for key in record.counts} | ({record.phase} & {"running"})
