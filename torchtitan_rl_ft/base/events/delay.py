"""The wall time by which faults delayed a run.

ETTR counts a busy slot as useful even if it works more slowly than usual. This measure uses only
the time between commits, so it includes every slowdown around a fault. A slow part may leave
no step to compare with, so its cost is taken from its events.
"""

from __future__ import annotations

import bisect
import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.events.outage import Outage
from torchtitan_rl_ft.base.events.processes import role_of
from torchtitan_rl_ft.base.events.tracks import Interval, union
from torchtitan_rl_ft.base.exit_codes import ExitCode

NEIGHBORS = 3
"""A step is compared with this many undisturbed steps on each side, because step times drift."""

MAX_STEPS = 128
"""At this many steps, the delay of the older half is summed up."""

REFILLED = frozenset({"standby", "engine", "relay"})
"""Roles whose restart can slow the job outside of any outage. They report when they are ready."""

NEEDED_AT_THE_END = frozenset({"rollout", "serving"})
"""Roles without which the final evaluation and the export stand still."""

CLEAN_EXITS = frozenset({ExitCode.DONE, ExitCode.REQUEUE, ExitCode.INTERRUPTED})

_Extras = frozenset[Kind]


class _Step(NamedTuple):
    """The time from one commit to the next."""

    start_s: float
    end_s: float
    extras: _Extras  # what else took time: a start-up (RUN), a checkpoint, an evaluation
    new: bool = True  # False if all of it is lost, as when the step had been committed before


class Delay:
    """The part of the run model that measures the delay. `outages` returns those of its period."""

    def __init__(self, start_s: float, outages: Callable[[], list[Outage]]) -> None:
        self._outages = outages
        self._steps: list[_Step] = []
        self._since_s: float | None = start_s  # of the current step; None after a clean exit
        self._extras = {Kind.RUN}
        self._highest_step = -1
        self._startup_end_s: float | None = None
        self._disturbances: list[Interval] = []  # besides the outages
        self._lost: set[str] = set()  # processes of REFILLED that have to start again
        self._starting_s: dict[str, float] = {}  # those that do
        self._last_event_s = start_s
        self._down_since_s: float | None = None  # from a job's failure until it can generate again
        self._downtimes: list[Interval] = []
        self._slow_s = 0.0
        # What `_compact` has summed up:
        self._compacted_s: float | None = 0.0
        self._earlier: list[_Step] = []  # the last undisturbed steps

    def add(self, event: ev.TypedEvent) -> None:
        at_s, subject = event.mono_s, event.subject
        if isinstance(event, ev.Issue | ev.Install | ev.Eval):
            self._back_up(at_s)
        match event:
            case ev.Commit():
                self._commit(event)
            case ev.Checkpoint() | ev.Eval():
                self._extras.add(event.kind)
            case ev.Discard(phase=ev.ROLLBACK):  # no fault makes the run train those steps again
                self._highest_step = min(self._highest_step, event.step)
            case ev.Supersede():  # the steps may be those of an earlier run segment
                self._highest_step = max(self._highest_step, event.from_step)
            case ev.Issue() | ev.Quorum() | ev.Begin() if self._startup_end_s is None:
                self._startup_end_s = at_s
            case ev.Run():
                self._run(event)
            case ev.Refuse() if self._highest_step >= 0:
                self._disturbances.append(Interval(at_s, math.nextafter(at_s, math.inf)))
            case ev.Partial(phase="recover"):
                self._disturbances.append(Interval(at_s - event.took_s, at_s))
            case ev.Fault(phase=ev.Symptom.SLOW):
                self._slow_s += event.lost_s
            case ev.Fault() if event.lost_s > 0:
                self._disturbances.append(Interval(at_s - event.lost_s, at_s))
            case ev.Promote(standby=str(standby)):
                self._lost.add(standby)
            case ev.Spawn() if subject in self._lost:
                self._lost.remove(subject)
                self._starting_s[subject] = at_s
            case ev.Ready() | ev.Exit():
                self._started(subject, at_s)
                if event.phase == "fault" and role_of(subject) in REFILLED:
                    self._lost.add(subject)
        self._last_event_s = at_s

    @property
    def stopped(self) -> bool:
        """Whether the time until the next start is no part of the run."""
        return self._since_s is None

    def replays(self, commit: ev.Commit) -> bool:
        """Call it before `add`."""
        return commit.step <= self._highest_step

    def _back_up(self, at_s: float) -> None:
        if self._down_since_s is not None:
            self._downtimes.append(Interval(self._down_since_s, at_s))
            self._down_since_s = None

    def _started(self, subject: str, at_s: float) -> None:
        since_s = self._starting_s.pop(subject, None)
        if since_s is not None:
            self._disturbances.append(Interval(since_s, at_s))

    def _run(self, event: ev.Run) -> None:
        """The pause after a clean exit or a refused start is no delay. That after a failure is."""
        at_s = event.mono_s
        for subject in list(self._starting_s):
            self._started(subject, at_s)
        self._lost.clear()
        refused = event.bad_input and Kind.RUN in self._extras
        if event.starts_segment:
            if self._since_s is None:
                self._since_s, self._extras, self._startup_end_s = at_s, {Kind.RUN}, None
            elif self._highest_step >= 0 and self._down_since_s is None:
                self._down_since_s = min(self._last_event_s, at_s)
        elif (event.exit_code or ExitCode.DONE) in CLEAN_EXITS or refused:
            self._charge_the_end(at_s)
            self._since_s = None
        else:
            self._starting_s[event.name] = at_s  # until the next run segment

    def _charge_the_end(self, end_s: float) -> None:
        """No step compares with the time after the last commit, so only standstills count."""
        self._back_up(end_s)
        outages = [o for o in self._outages() if o.role in NEEDED_AT_THE_END and o.closed]
        for start_s, stop_s, _ in union([*map(_interval, outages), *self._downtimes]):
            if self._since_s is not None and stop_s > self._since_s:
                self._steps.append(_Step(max(start_s, self._since_s), stop_s, frozenset(), False))

    def _commit(self, event: ev.Commit) -> None:
        at_s, new = event.mono_s, not self.replays(event)
        if new:
            self._back_up(at_s)
        elif Kind.RUN in self._extras:  # the replay is lost, but the start-up is not
            self._since_s = self._startup_end_s
        if self._since_s is not None and at_s >= self._since_s:
            self._steps.append(_Step(self._since_s, at_s, frozenset(self._extras), new))
        self._since_s, self._extras = at_s, set()
        self._highest_step = max(self._highest_step, event.step)
        if len(self._steps) >= MAX_STEPS:
            self._compact(at_s)

    def _compact(self, now_s: float) -> None:
        count = MAX_STEPS // 2
        self._compacted_s, calm = self._sum(self._steps, now_s, count)
        del self._steps[:count]
        until_s = self._steps[0].start_s
        by_extras = _by_extras(step for step in calm if step.end_s <= until_s)
        self._earlier = sorted(s for steps in by_extras.values() for s in steps[-NEIGHBORS:])
        self._disturbances = [d for d in self._disturbances if d.end_s > until_s]
        self._downtimes = [d for d in self._downtimes if d.end_s > until_s]

    def total_s(self, end_s: float) -> float | None:
        """The delay until `end_s`. None if there is no undisturbed step to compare with."""
        steps = list(self._steps)
        if self._since_s is not None and end_s > self._since_s:  # an outage after the last commit
            steps.append(_Step(self._since_s, end_s, frozenset(self._extras)))
        total_s, _ = self._sum(steps, end_s, len(steps))
        return None if total_s is None else total_s + self._slow_s

    def _sum(
        self, steps: Sequence[_Step], now_s: float, count: int
    ) -> tuple[float | None, list[_Step]]:
        """The delay up to the first `count` of `steps`, and all undisturbed steps."""
        disturbances = union(
            [
                *(_interval(outage) for outage in self._outages()),
                *(Interval(since_s, now_s) for since_s in self._starting_s.values()),
                *self._disturbances,
                *self._downtimes,
            ]
        )
        overlaps_s = [_overlap_s(step, disturbances) for step in steps]
        hit = [s > 0 or not step.new for step, s in zip(steps, overlaps_s, strict=True)]
        # The next step counts too: it may finish the recovery, or catch up from a buffered batch.
        affected = [a or b for a, b in itertools.pairwise([False, *hit])]
        calm = self._earlier + [step for step, a in zip(steps, affected, strict=True) if not a]
        total_s, usual = self._compacted_s, _by_extras(calm)
        for disturbed, run in itertools.groupby(range(count), affected.__getitem__):
            if disturbed and total_s is not None:
                excess_s = [_excess_s(steps[i], overlaps_s[i], usual) for i in run]
                known_s = [s for s in excess_s if s is not None]
                total_s = total_s + max(0.0, sum(known_s)) if known_s == excess_s else None
        return total_s, calm


def _interval(outage: Outage) -> Interval:
    return Interval(outage.began_s, max(outage.until_s, math.nextafter(outage.began_s, math.inf)))


def _overlap_s(step: _Step, disturbances: Sequence[Interval]) -> float:
    first = bisect.bisect_right(disturbances, step.start_s, key=lambda d: d.end_s)
    last = bisect.bisect_left(disturbances, step.end_s, key=lambda d: d.start_s)
    return sum(min(b, step.end_s) - max(a, step.start_s) for a, b, _ in disturbances[first:last])


def _by_extras(steps: Iterable[_Step]) -> dict[_Extras, list[_Step]]:
    found = defaultdict(list)
    for step in steps:
        found[step.extras].append(step)
    return dict(found)


def _excess_s(step: _Step, overlap_s: float, usual: dict[_Extras, list[_Step]]) -> float | None:
    """How much longer the step took than undisturbed steps with the same extras. Without any such
    step, the cost of its extras is unknown, so it is charged at most its disturbed time."""
    took_s = step.end_s - step.start_s
    if not step.new:
        return took_s
    if step.extras in usual:
        return took_s - _median_near(step, usual[step.extras])
    similar = [extras for extras in usual if Kind.RUN not in extras]
    if not similar:
        return None
    simplest = min(similar, key=lambda extras: (len(extras), sorted(extras)))
    return min(overlap_s, took_s - _median_near(step, usual[simplest]))


def _median_near(step: _Step, others: Sequence[_Step]) -> float:
    i = bisect.bisect(others, step.start_s, key=lambda other: other.start_s)
    near = others[max(0, i - NEIGHBORS) : i + NEIGHBORS]
    return statistics.median(other.end_s - other.start_s for other in near)
