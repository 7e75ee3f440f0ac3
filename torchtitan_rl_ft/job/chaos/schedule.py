"""Decides from the lines of events.jsonl which faults are due. Does no I/O."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.job.chaos.plan import Fault, Moment, When, parse
from torchtitan_rl_ft.job.chaos.training_clock import SEGMENT_STARTS, TrainingClock

LEAD_STEPS = 10
"""A fault "in step K" is ordered this many steps earlier. Its victim then waits for the step."""


@dataclass(frozen=True)
class Planned:
    """A fault of the plan. `key` identifies it across restarts."""

    key: str
    fault: Fault


@dataclass(frozen=True)
class Due:
    """A fault that has been due since `planned_mono_s`."""

    key: str
    fault: Fault
    planned_mono_s: float


def keyed(faults: Sequence[Fault]) -> list[Planned]:
    """Key each fault by its text and occurrence, so that adding or moving lines changes no key."""
    seen: Counter[str] = Counter()
    planned = []
    for fault in faults:
        words = " ".join(fault.line.split())
        seen[words] += 1
        planned.append(Planned(f"{words} #{seen[words]}", fault))
    return planned


def drawn(actions: Sequence[Fault], mtbf_s: float, seed: int) -> Iterator[Planned]:
    """An endless Poisson process of faults in training time, with actions chosen uniformly.

    The faults depend only on the seed, not on what happens in the job.
    """
    rng = random.Random(f"mtbf {seed}")
    after_s = 0.0
    for number in itertools.count(1):
        # Round to milliseconds, so that the line states the exact time.
        after_s = round(after_s + max(0.001, rng.expovariate(1 / mtbf_s)), 3)
        fault = parse(f"{rng.choice(actions).action()} after {after_s:.3f} s of training")
        yield Planned(f"drawn {number}: {fault.line}", fault)


class Schedule:
    """Follows a run's events, and says which faults of a plan are due.

    Only events since the run last started or resumed make a fault due.
    """

    def __init__(
        self,
        planned: Sequence[Planned],
        started_mono_s: float,
        drawn: Iterator[Planned] | None = None,
    ) -> None:
        """`started_mono_s` is the start time if no supervisor reports one. `drawn` yields further
        faults in order of training time, and may be endless."""
        self._planned, self._started_mono_s = list(planned), started_mono_s
        self._drawn = drawn or iter(())
        self._next_drawn = next(self._drawn, None)
        self._clock = TrainingClock()
        self._triggered: dict[str, float] = {}
        self._sealed = self.step = 0

    def see(self, line: Mapping[str, Any]) -> None:
        """Take the next line of events.jsonl."""
        self._clock.see(line)
        mono_s = float(line.get("mono_s", 0.0))
        kind = line.get("kind")
        if kind == Kind.RUN and line.get("phase") in SEGMENT_STARTS:
            self._triggered.clear()
            self._started_mono_s = mono_s
        if kind == Kind.COMMIT or (kind, line.get("phase")) == (Kind.RUN, "start"):
            self.step = int(line.get("step") or 0)
        if kind == Kind.CHAOS:
            return
        for p in self._planned:
            if p.key not in self._triggered and self._triggers(p.fault.moment, line):
                self._triggered[p.key] = mono_s
        if kind == Kind.SEAL:
            self._sealed = int(line.get("step") or self._sealed)

    def known(self) -> list[str]:
        """The keys of all known faults. A drawn fault is known once it is due."""
        return [p.key for p in self._planned]

    def passed(self, line: Mapping[str, Any]) -> None:
        """Take a line from before this schedule existed. It updates the run's position but makes no
        fault due."""
        self._clock.see(line)
        if line.get("kind") == Kind.SEAL:
            self._sealed = int(line.get("step") or self._sealed)
        if line.get("kind") == Kind.COMMIT:
            self.step = int(line.get("step") or 0)

    def too_late(self, now_mono_s: float) -> list[Fault]:
        """The faults whose moment came before this schedule existed."""
        found = []
        for fault in (p.fault for p in self._planned):
            moment = fault.moment
            steps = {When.STEP: self.step, When.IN_STEP: self.step, When.ROLLOUT: self._sealed}
            reached = steps.get(moment.when, -1)
            training_s = self._clock.training_s(now_mono_s)
            if moment.when is When.TRAINING and training_s is not None:
                late = moment.after_s < training_s
            else:
                late = moment.number <= reached
            if late:
                found.append(fault)
        return found

    def due(self, now_mono_s: float) -> list[Due]:
        """All faults whose moment has come, in plan order, including those returned before."""
        self._draw(now_mono_s)
        found = []
        for p in self._planned:
            at = self._moment_mono_s(p)
            if at is not None and at <= now_mono_s:
                found.append(Due(p.key, p.fault, at))
        return found

    def _draw(self, now_mono_s: float) -> None:
        """Add the random faults whose time has come to the plan."""
        training_s = self._clock.training_s(now_mono_s)
        if training_s is None:
            return
        while self._next_drawn is not None and self._next_drawn.fault.moment.after_s <= training_s:
            self._planned.append(self._next_drawn)
            self._next_drawn = next(self._drawn, None)

    def _moment_mono_s(self, planned: Planned) -> float | None:
        """Return the time at which a fault is due, or None if that is not known yet."""
        moment = planned.fault.moment
        if moment.when is When.AFTER:
            return self._started_mono_s + moment.after_s
        if moment.when is When.TRAINING:
            return self._clock.mono_s(moment.after_s)
        if moment.when is When.IN_STEP:
            return self._started_mono_s if moment.number <= self.step + LEAD_STEPS else None
        triggered = self._triggered.get(planned.key)
        return triggered + moment.plus_s if triggered is not None else None

    def _triggers(self, moment: Moment, line: Mapping[str, Any]) -> bool:
        """Whether an event is the one that a moment waits for."""
        kind = line.get("kind")
        if moment.when is When.STEP:
            return kind == Kind.COMMIT and int(line.get("step") or 0) >= moment.number
        if moment.when is When.ROLLOUT:
            # The rollout of a batch starts once the previous batch is sealed.
            return kind in (Kind.ISSUE, Kind.ACCEPT) and self._sealed + 1 >= moment.number
        if moment.when is When.PHASE:
            data = line.get("data", {})
            names = (kind, line.get("phase"), data.get("new"))
            about = (line.get("name"), data.get("subject"))
            return moment.phase in names and (not moment.of or moment.of in about)
        return False
