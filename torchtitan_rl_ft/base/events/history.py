"""The part of the run model that only a report keeps."""

from __future__ import annotations

import bisect
import itertools
import math
import re
from array import array
from collections import Counter, defaultdict, deque
from dataclasses import dataclass

from msgspec.structs import replace

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.bounded import Durations, Recent, StepSet
from torchtitan_rl_ft.base.events.metric_rows import Row
from torchtitan_rl_ft.base.run_format import from_upgrade

_todays_transport = from_upgrade("events:todays_transport")

WALL_JUMP_S = 1.0
"""If the wall clock and the monotonic clock drift apart by more, the wall clock was set."""

MAX_STEPS = 1200
"""A report keeps the details of at most this many steps. A rewind changes no older sums."""

VARIED = "reward_varied/"
"""With a reward function's name, the share of a step's prompt groups in which its score varied."""

FUNCTION_METRIC = re.compile(rf"rewards/([^/]+)/mean|{VARIED}(.+)")

SET_METRIC = re.compile(r"sets/([^/]+)/(prompts|reward/mean|accuracy)")
"""The metrics of a mixture's set that reports follow over the steps."""

LOAD, PROOF, RELEASE = "engine_load", "engine_proof", "engine_release"


class EngineWaits:
    """The part of the trainers' wait for a batch in which the engines change weights or sides.

    Covers the steps of one run segment. A rewind by more than `max_steps` starts anew.
    """

    def __init__(self, max_steps: int) -> None:
        self._sums: deque[tuple[int, Counter[str]]] = deque(maxlen=max_steps)  # up to each step
        self._current: Counter[str] = Counter()
        self._waiting_since_s = math.inf
        self._version: int | None = None
        self._started = False

    @property
    def seconds(self) -> Counter[str]:
        return self._sums[-1][1] if self._sums else Counter()

    def add(self, event: ev.TypedEvent) -> None:
        at_s = event.mono_s
        match event:
            case ev.Issue() | ev.Quorum():  # earlier loads belong to the start-up
                self._started = True
            case ev.Phase(role="trainer"):
                self._waiting_since_s = at_s if event.phase == "waiting_for_batch" else math.inf
                if event.phase == "attach":  # a new process reports only its own wait
                    self._current.clear()
            case ev.Install() if event.version != self._version:  # the first engine ends the wait
                self._version, loaded_s = event.version, at_s - event.prove_ms / 1e3
                self._count(LOAD, at_s - event.paused_ms / 1e3, loaded_s)
                self._count(PROOF, loaded_s, at_s)
            case ev.Memory(role="serving", phase="release", seconds=float(seconds)):
                self._count(RELEASE, at_s - seconds, at_s)
            case ev.Commit():
                while self._sums and self._sums[-1][0] >= event.step:
                    self._sums.pop()
                self._sums.append((event.step, self.seconds + self._current))
                self._current.clear()

    def _count(self, part: str, start_s: float, end_s: float) -> None:
        seconds = end_s - max(start_s, self._waiting_since_s)
        if self._started and seconds > 0:
            self._current.update({part: seconds})


@dataclass(frozen=True)
class RecoveryRecord:
    """One heal of a trainer group, from the fault to its first commit.

    `detection` lasts until the process exits, `start` until its successor asks for a quorum. Both
    are 0 for a group that healed without a restart. `total_s` is measured independently.
    """

    name: str
    step: int
    n_bytes: int
    phase_s: dict[str, float]
    total_s: float


class Rewards:
    """The mean reward of each step that no rewind has undone, in 12 bytes."""

    def __init__(self, key: str = "reward/mean") -> None:
        self._key, self.steps, self.values = key, array("I"), array("d")

    def add(self, row: Row) -> None:
        kept = bisect.bisect_left(self.steps, row["step"])
        del self.steps[kept:], self.values[kept:]
        reward = row.get(self._key)
        if reward is not None and 0 <= row["step"] < 2**32:
            self.steps.append(row["step"])
            self.values.append(reward)


class FunctionRewards:
    """By reward function, its mean and its VARIED in each step. By set of a mixture, each
    SET_METRIC in the steps that have the set."""

    def __init__(self) -> None:
        self.by_name: dict[str, tuple[Rewards, Rewards]] = {}
        self.by_set: dict[str, dict[str, Rewards]] = {}

    def add(self, row: Row) -> None:
        for found in filter(None, map(FUNCTION_METRIC.fullmatch, row)):
            name = found[1] or found[2]
            if name not in self.by_name:
                self.by_name[name] = Rewards(f"rewards/{name}/mean"), Rewards(VARIED + name)
        for found in filter(None, map(SET_METRIC.fullmatch, row)):
            self.by_set.setdefault(found[1], {}).setdefault(found[2], Rewards(found[0]))
        of_sets = (each.values() for each in self.by_set.values())
        for series in itertools.chain(*self.by_name.values(), *of_sets):
            series.add(row)


class RewardGaps:
    """Counts the samples of trained batches that the reward functions did not score. A step that is
    trained again counts once."""

    def __init__(self) -> None:
        self._unscored, self._penalized = Rewards("reward/missing"), Rewards("samples")

    def add(self, row: Row) -> None:
        self._unscored.add(row)
        samples = (row.get("error_reward/fraction") or 0) * (row.get("samples") or 0)
        self._penalized.add({"step": row["step"], "samples": round(samples) or None})

    @property
    def unscored(self) -> int:
        return int(sum(self._unscored.values))

    @property
    def with_error_reward(self) -> int:
        return int(sum(self._penalized.values))


class EngineSums:
    """The sums of the engines/* metrics. A step that is trained again counts once."""

    def __init__(self) -> None:
        names = "generation_s", "idle_s", "moved_samples", "reprefilled_tokens"
        self._series = {name: Rewards(f"engines/{name}") for name in names}

    def add(self, row: Row) -> None:
        for series in self._series.values():
            series.add(row)

    def total(self, name: str) -> float:
        return sum(self._series[name].values)


class Segment:
    """What happened between one start of the supervisor and the next."""

    def __init__(self, start_s: float = 0.0, start_wall_s: float = 0.0) -> None:
        self.start_s = self.end_s = start_s
        self.run: ev.Run | None = None  # the supervisor's start, or its end
        self.commit_s: list[tuple[int, float]] = []  # step and time, of the last commits
        self.first_commit: ev.Commit | None = None  # of the lowest step
        self.first_row: Row = {}  # of that step
        self._steps, self.engine_waits = StepSet(), EngineWaits(MAX_STEPS)
        self._times: list[tuple[int, dict[str, float]]] = []  # step and phases, of the last rows
        # What has been summed up:
        self._phase_s: Counter[str] = Counter()
        self._step_times, self._save_costs = Durations(), Durations()
        self.dumps: dict[int, ev.Dump] = {}
        self.evaluations: list[ev.Eval] = []
        self.transport: str | None = None
        self.drops: Counter[str] = Counter()  # by kind
        self.overload_refusals = self.heals_without_restart = 0
        self.recoveries: list[RecoveryRecord] = []
        self.wall_jumps_s: list[float] = []
        self.incidents: Counter[str] = Counter()  # injections and refusals, by description
        self._clock_offset_s = start_wall_s - start_s
        self._saved_steps: set[int | None] = set()
        self._save_s: dict[int, float] = defaultdict(float)  # by step
        self._save_began_s: Recent[int | None, float] = Recent()  # by step
        self.write_s = 0.0  # from the start of the last save until it was durable
        self._phase: dict[str, ev.Phase] = {}  # by process name
        self._fault_s: dict[str, float] = {}  # by process name, since its last phase
        self._exit_s: dict[str, tuple[float, float]] = {}  # by process name: fault and exit
        self._quorum_s: dict[ev.ProcessKey, float] = {}
        self._healing: dict[ev.ProcessKey, list[tuple[ev.Heal, float, float, float]]] = {}

    @property
    def save_costs(self) -> Durations:
        """How long each checkpoint blocked the group that saved it."""
        return self._save_costs.plus(s for n, s in self._save_s.items() if n in self._saved_steps)

    @property
    def step_times(self) -> Durations:
        """The times between commits."""
        return self._step_times.plus(b[1] - a[1] for a, b in itertools.pairwise(self.commit_s))

    @property
    def phase_s(self) -> dict[str, float]:
        """The sums of the time/* metrics of this segment's steps."""
        sums = self._phase_s.copy()
        for _, phase_s in self._times:
            sums.update(phase_s)
        return dict(sums)

    def add_row(self, row: Row) -> None:
        """Call it after the row's commit. Rows of earlier segments may come first."""
        step, times = row["step"], self._times
        while times and times[-1][0] >= step:
            times.pop()
        if self.first_commit is None or step not in self._steps:
            return
        if step == self.first_commit.step:
            self.first_row, self._phase_s = row, Counter()
        keys = (k for k in row if k.startswith("time/") and k.endswith("_s") and row[k] is not None)
        times.append((step, {k.removeprefix("time/").removesuffix("_s"): row[k] for k in keys}))
        if len(times) > MAX_STEPS:
            self._phase_s.update(times.pop(0)[1])

    def close(self) -> None:
        """The next segment begins. Only the last one's phases are shown."""
        self._times.clear()
        self.engine_waits = EngineWaits(0)
        self._sum_up(math.inf)

    def _commit(self, event: ev.Commit) -> None:
        self._steps.add(event.step)
        if self.first_commit is None or event.step <= self.first_commit.step:
            self.first_commit = event
        self.commit_s.append((event.step, event.mono_s))
        if len(self.commit_s) >= MAX_STEPS:
            self._sum_up(event.step - MAX_STEPS // 2)

    def _sum_up(self, before_step: float) -> None:
        self._step_times, self.commit_s = self.step_times, self.commit_s[-1:]
        old = {n: self._save_s.pop(n) for n in list(self._save_s) if n < before_step}
        self._save_costs = self._save_costs.plus(old[n] for n in old if n in self._saved_steps)
        self._saved_steps = {n for n in self._saved_steps if (n or 0) >= before_step}

    def add(self, event: ev.TypedEvent) -> None:
        at_s = event.mono_s
        self.end_s = max(self.end_s, at_s)
        jump_s = event.wall_s - at_s - self._clock_offset_s
        if abs(jump_s) > WALL_JUMP_S:
            self.wall_jumps_s.append(jump_s)
            self._clock_offset_s += jump_s
        self.engine_waits.add(event)
        match event:
            case ev.Phase():
                self._enter(event)
            case ev.Run():
                self.run = event
            case ev.Commit():
                self._commit(event)
            case ev.Checkpoint():
                self._saved_steps.add(event.step)
                self.write_s = at_s - self._save_began_s.pop(event.step, at_s)
            case ev.Dump():
                self.dumps[event.step] = replace(event, raw=None)
            case ev.Eval():
                self.evaluations.append(replace(event, raw=None))
            case ev.Publish() if event.step:  # the initial weights always come from a folder
                self.transport = _todays_transport(event.transport) or self.transport
            case ev.Drop():
                self.drops[event.drop_kind] += 1
            case ev.Move():
                self.overload_refusals += event.refusals
            case ev.Refuse():
                self.incidents["refused commits"] += 1
            case ev.Fault() if event.has_symptom:
                self._fault_s.update(dict.fromkeys(event.convicted, at_s))
            case ev.Chaos() | ev.Fault():
                self._fault_s[event.subject] = at_s
                if event.phase == "inject":
                    self.incidents[f"injected: {event.cause}"] += 1
            case ev.Exit():
                fault_s = self._fault_s.get(event.subject, at_s - event.silent_s)
                self._exit_s[event.subject] = fault_s, at_s
            case ev.Heal():
                self.heals_without_restart += not event.restarted
                quorum_s = self._quorum_s.get(event.writer, at_s)
                fault_s, exit_s = self._exit_s.pop(event.name, (quorum_s, quorum_s))
                self._healing.setdefault(event.writer, []).append(
                    (event, fault_s, exit_s, quorum_s)
                )

    def _enter(self, event: ev.Phase) -> None:
        at_s, writer, last = event.mono_s, event.writer, self._phase.get(event.name)
        self._phase[event.name] = event
        self._fault_s.pop(event.name, None)
        if last is not None and last.phase == "checkpoint" and last.step and last.writer == writer:
            # A phase carries the next step. Groups that do not save leave it at once.
            self._save_s[last.step - 1] = max(self._save_s[last.step - 1], at_s - last.mono_s)
        if event.phase == "quorum":
            self._quorum_s[writer] = at_s
        elif event.phase == "checkpoint" and event.step:
            self._save_began_s[event.step - 1] = at_s
        elif event.phase == "report":
            for heal, fault_s, exit_s, quorum_s in self._healing.pop(writer, []):
                phase_s = {
                    "detection": exit_s - fault_s,
                    "start": quorum_s - exit_s,
                    "quorum": heal.quorum_s,
                    "transfer": heal.transfer_s,
                    "load": heal.load_s,
                    "first_step": at_s - heal.mono_s,
                }
                total_s = at_s - fault_s
                self.recoveries.append(
                    RecoveryRecord(heal.name, heal.step, heal.bytes, phase_s, total_s)
                )
