"""The run model: the one fold over a run's events. Everything in `reports/` is a view of it.

To add a metric:

* A number per step: add it to the row that the trainer or the rollout role reports. It reaches
  `metrics.jsonl`, Prometheus, OpenTelemetry, TensorBoard and W&B without further code.
* A number derived from events: declare its fields in `types.py`, count it in `RunModel._count`,
  and add a line to `reports/prometheus.py` and to `reports/status_json.py`.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from torchtitan_rl_ft.base.events import history, jsonl
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.accounts import Accounts, Balance, Ettr, EttrSample
from torchtitan_rl_ft.base.events.bounded import Curve, Recent, StepSet
from torchtitan_rl_ft.base.events.episodes import EpisodeSums, total
from torchtitan_rl_ft.base.events.eval_trend import EvalTrend
from torchtitan_rl_ft.base.events.faults import Faults
from torchtitan_rl_ft.base.events.history import (
    EngineSums,
    FunctionRewards,
    RewardGaps,
    Rewards,
    Segment,
)
from torchtitan_rl_ft.base.events.log import UPDATING, Event, Kind, first_line
from torchtitan_rl_ft.base.events.metric_rows import Row
from torchtitan_rl_ft.base.events.mirror_state import MirrorState
from torchtitan_rl_ft.base.events.nodes import Nodes
from torchtitan_rl_ft.base.events.order import in_order, starts_segment
from torchtitan_rl_ft.base.events.outages import Outages
from torchtitan_rl_ft.base.events.processes import Processes, reason_of, role_of
from torchtitan_rl_ft.base.events.vitals import Vitals
from torchtitan_rl_ft.base.events.whole_run import WholeRun

MAX_SAMPLES = 200
CURVE_POINTS = 60
MAX_DETAILED_STEPS = 400
MAX_OUTAGES = 1000
MAX_NOTABLE = 500
MAX_ROUTINE = 60

STAGE = "data/stage"
"""Only the steps after a run's first stage have this metric."""

CURVES = {
    "reward": "reward/mean",
    "loss": "loss",
    "step_s": "time/step_s",
    "policy_age": "policy_age/mean",
}
"""The keys of `metrics.jsonl` that are kept as curves."""

DROP_LABELS = {
    "too_old": "too old",
    "too_long": "prompt too long",
    "filtered": "filter",
    "generation_failed": "generation failed N times, the last one",
    "reward_failed": "reward failed N times, the last one",
    "environment_failed": "environment failed",
    "crashed": "crashed N times, the last one",
    "refused": "batch N was refused N times on numeric grounds",
}
"""The JSON keys and Prometheus labels of the drop kinds."""

_PROGRESS = (ev.Accept, ev.Seal, ev.Commit, ev.Dump, ev.Eval, ev.Publish, ev.Checkpoint)
_ROUTINE = (ev.Commit, ev.Publish, ev.Checkpoint, ev.Dump)
_FREQUENT = (ev.Phase, ev.Issue, ev.Partial, ev.Accept, ev.Seal, ev.Begin, ev.Confirm, ev.Quorum)

MAX_ERRORS = 4

RECENT_STEPS = 100


class Pace:
    """Estimates the time left, from the mean time of a run segment's recent steps.

    Evaluations and checkpoints count, because they recur. The start-up does not, nor does a step
    with a crash or a pause for storage.
    """

    def __init__(self) -> None:
        self._recent: deque[tuple[int, float]] = deque(maxlen=RECENT_STEPS)  # steps and seconds
        self._done, self._done_mono_s, self._disturbed = 0, 0.0, True

    def add(self, event: ev.TypedEvent, done: int) -> None:
        """`done` is the number of finished steps after `event`."""
        match event:
            case ev.Exit(phase="fault") | ev.Fault(phase=ev.Symptom.STORAGE) | ev.Supersede():
                self._disturbed = True
            case ev.Commit() | ev.Dump() if done > self._done:
                if not self._disturbed:
                    self._recent.append((done - self._done, event.mono_s - self._done_mono_s))
                self._done_mono_s, self._disturbed = event.mono_s, event.late
        self._done = done

    def time_left_s(self, total_steps: int, now_mono_s: float) -> float | None:
        """None until a step has been timed."""
        if not self._recent:
            return None
        step_s = sum(s for _, s in self._recent) / sum(steps for steps, _ in self._recent)
        under_way_s = min(step_s, max(0.0, now_mono_s - self._done_mono_s))
        return max(0.0, (total_steps - self._done) * step_s - under_way_s)


class GivenUp:
    """The samples that the job has given up, over all run segments. Errors can quote responses, so
    only the first few are told apart."""

    def __init__(self) -> None:
        self.samples = 0
        self.by_error: Counter[str] = Counter()

    def add(self, event: ev.Unscored) -> None:
        self.samples += event.samples
        error = f"{first_line(event.subject)} kept failing: {reason_of(event)}"
        if error in self.by_error or len(self.by_error) < MAX_ERRORS:
            self.by_error[error] += event.samples


@dataclass(frozen=True)
class JobRecord:
    """What the model needs to know of the configuration."""

    total_steps: int = 0
    groups: int = 1  # 0 if nothing is trained
    engines: int = 1  # 0 if batches come from dumps
    ettr_window_s: float = 3600.0
    ettr_sample_s: float = 300.0


@dataclass(frozen=True)
class Measured:
    """ETTR of the current run segment; None before its first commit."""

    ettr: Ettr | None = None
    samples: list[EttrSample] = field(default_factory=list)
    curve: list[EttrSample] = field(default_factory=list)  # evenly spaced, however short the run


class RunModel:
    """Feed it events in clock order, and the rows of `metrics.jsonl`.

    Its memory is bounded: ETTR details older than two sampling intervals are summed up, or sooner
    if steps are short. With `detail_s` the model is one for a report instead, which keeps that many
    seconds of details, all outages, `segments` and `rewards`. With `whole_run`, ETTR
    spans all run segments.
    """

    def __init__(
        self, job: JobRecord, *, detail_s: float | None = None, whole_run: bool = False
    ) -> None:
        self.job, self._detail_s, self._whole_run = job, detail_s, whole_run
        self.measures_ettr = job.groups > 0  # read at the start of each run segment
        self.processes, self.nodes = Processes(), Nodes()
        self.outages = Outages(MAX_OUTAGES if detail_s is None else None)
        self.faults = Faults(self.outages, MAX_OUTAGES if detail_s is None else None)
        self.segments: list[Segment] = []
        self.rewards, self.functions = Rewards(), FunctionRewards()
        self.reward_gaps, self.engine_sums = RewardGaps(), EngineSums()
        self.whole: WholeRun | None = None
        self.gap_step: int | None = None  # the log lacked details up to this step
        self._accounts: Accounts | None = None
        # Across run segments:
        self.totals: Counter[Kind] = Counter()
        self.step = self.sealed_step = 0
        self.checkpoint_step: int | None = None
        self.published: ev.TypedEvent | None = None  # has the newest version and its step
        self.transfer: ev.Fetch | None = None  # the newest between weight servers
        self.groups_issued = self.quorum_changes = 0
        self.dropped: Counter[str] = Counter()  # prompt groups by DROP_LABELS
        self.given_up = GivenUp()
        self.episodes: EpisodeSums = {}  # of accepted and dropped groups
        self.metrics: Row = {}
        self.metric_keys: Recent[str, None] = Recent()  # of all rows, in order of appearance
        self.curves = {name: Curve() for name in CURVES}
        self.evaluation: ev.Eval | None = None  # the newest
        self.eval_curve, self._eval_series = Curve(), 0  # without the incomplete ones
        self.set_curves: dict[str, Curve] = {}
        self.vitals, self.eval_trend = Vitals(), EvalTrend()
        # The last events, numbered from 1. Routine ones must not push out the others.
        self.notable: deque[tuple[int, ev.TypedEvent]] = deque(maxlen=MAX_NOTABLE)
        self.routine: deque[tuple[int, ev.TypedEvent]] = deque(maxlen=MAX_ROUTINE)
        self.last_number = 0
        self.last_mono_s = 0.0
        self._reset(None)

    def _reset(self, first: ev.TypedEvent | None) -> None:
        """Forget what belongs to one run segment."""
        self.first_event = first
        self.groups, self.engines = self.job.groups, self.job.engines
        self.outcome: str | None = None
        self.rollback: str | None = None  # what has undone steps since the job ended
        self.progress_mono_s: float | None = None
        self.commits = self.batches_sealed = 0
        self.dumped, self._pace = StepSet(), Pace()
        self.training_began = False
        self.mirror = MirrorState()
        self.stalls: dict[str, ev.Stall] = {}  # by part
        self.quorum: ev.Quorum | None = None
        self.quorum_since_mono_s = 0.0

    # The fold ---------------------------------------------------------------------------

    def add(self, event: ev.TypedEvent) -> None:
        if self.first_event is None or starts_segment(event):  # roles started by hand have no RUN
            self._start_segment(event)
        if isinstance(event, ev.Warn) and event.phase == jsonl.GAP:
            self._skip_gap(event.mono_s)
        self._count(event)
        self._remember(event)
        self._pace.add(event, self.done)
        self.processes.add(event)
        self.nodes.add(event)
        self.outages.add(event)
        self.faults.add(event)
        self.mirror.add(event)
        self._track_stalls(event)
        if self.whole is not None:
            self.whole.add(event)
        if self.for_report:
            self.segments[-1].add(event)
        if self._accounts is not None:
            self._accounts.add(event)
            if isinstance(event, ev.Commit):
                self._compact(self._accounts)

    def _track_stalls(self, event: ev.TypedEvent) -> None:
        if isinstance(event, ev.Stall) and event.phase == "begin":
            self.stalls[event.subject] = event
        elif isinstance(event, ev.Stall) or event.phase == "wedged":
            self.stalls.pop(event.subject, None)
        elif isinstance(event, ev.Exit):  # its successor would never end the stalls that it began
            self.stalls = {part: s for part, s in self.stalls.items() if s.name != event.subject}

    def _compact(self, accounts: Accounts) -> None:
        if self._detail_s is None:
            every_s = self.job.ettr_sample_s
            accounts.compact(max(10.0, 2 * every_s), every_s, MAX_DETAILED_STEPS)
        elif self._detail_s < math.inf:
            accounts.compact(self._detail_s, self._detail_s, history.MAX_STEPS)

    def _skip_gap(self, at_s: float) -> None:
        """ETTR needs the details, so it starts again where they do."""
        self.gap_step = self.step
        if self._accounts is not None:
            self._accounts = self._accounts.restarted(at_s)

    def add_metrics(self, row: Row) -> None:
        if row.get(STAGE) != self.metrics.get(STAGE):  # a set's name may stand for other prompts
            self.functions = FunctionRewards()
        self.metrics = row
        if self.for_report:
            self.rewards.add(row)
            self.functions.add(row)
            self.reward_gaps.add(row)
            self.engine_sums.add(row)
        else:
            self.vitals.add(row)
        for segment in self.segments[-1:]:
            segment.add_row(row)
        self.metric_keys.update((key, None) for key in row if key not in self.metric_keys)
        for name, key in CURVES.items():
            value = row.get(key)
            if value is not None:
                self.curves[name].add(row["step"], value)

    def _start_segment(self, event: ev.TypedEvent) -> None:
        self._reset(event)
        self.whole = self.whole or WholeRun(event, None if self.for_report else MAX_OUTAGES)
        if self.for_report:
            for segment in self.segments[-1:]:
                segment.close()
            self.segments.append(Segment(event.mono_s, event.wall_s))
        if self.measures_ettr and not (self._whole_run and self._accounts):
            outages = self.outages.all if self._whole_run else self.outages.current
            self._accounts = Accounts(event.mono_s, outages)

    def _count(self, event: ev.TypedEvent) -> None:
        self.totals[event.kind] += 1
        if event.node is None or event.mono_s > self.last_mono_s:  # a node's event may come late
            self.last_mono_s = event.mono_s
        if isinstance(event, _PROGRESS):
            self.progress_mono_s = event.mono_s
        if isinstance(event, ev.Accept | ev.Drop) and event.episodes:
            self.episodes = total([self.episodes, event.episodes])
        match event:
            case ev.Run(phase="end"):
                self.outcome = str(event.cause)
            case ev.Issue():
                self.groups_issued += len(event.group_ids)
            case ev.Seal():
                self.batches_sealed += 1
                self.sealed_step = max(self.sealed_step, event.step)
            case ev.Drop():
                label = DROP_LABELS.get(event.drop_kind, event.drop_kind)
                self.dropped[label] += len(event.group_ids)
                if event.batch is not None:
                    self.sealed_step = max(self.step, self.sealed_step - 1)
            case ev.Dump():
                self.dumped.add(event.step)
            case ev.Unscored():
                self.given_up.add(event)
            case ev.Eval():
                self._evaluated(event)
            case ev.Begin():
                self.training_began = True
            case ev.Quorum():
                if self.quorum is None or self.quorum.quorum_id != event.quorum_id:
                    self.quorum_changes += 1
                    self.quorum_since_mono_s = event.mono_s
                self.quorum, self.training_began = event, True
            case ev.Commit():
                self.step, self.sealed_step = event.step, max(self.sealed_step, event.step)
                self.commits += 1
            case ev.Supersede():
                self.step, self.sealed_step = event.to_step, max(self.sealed_step, event.to_step)
            case ev.Discard():
                self._discard(event)
            case ev.Fetch() if event.wire_bytes:
                self.transfer = event
            case ev.Checkpoint():
                self.checkpoint_step = event.step
            case ev.Publish(version=int()):
                self.published = event
            case ev.Install(version=int(version)) if self.version is None or version > self.version:
                self.published = event
            case ev.Scale() if role_of(event.subject) == "trainer":
                self.groups = event.count
            case ev.Scale():
                self.engines = event.count

    def _evaluated(self, event: ev.Eval) -> None:
        if event.series != self._eval_series:
            self.eval_curve, self._eval_series = Curve(), event.series
            self.set_curves = {}
        self.evaluation = event
        self.eval_trend.add(event)
        for curve in (self.eval_curve, *self.set_curves.values()):
            curve.discard_after(event.step - 1)
        for name, score in {"": event, **event.sets}.items():
            if score.reward is not None and not score.incomplete:
                curve = self.set_curves.setdefault(name, Curve()) if name else self.eval_curve
                curve.add(event.step, score.reward)

    def _discard(self, event: ev.Discard) -> None:
        step = self.sealed_step = event.step
        self.step = min(self.step, step)
        self.dumped.discard_after(step)
        self.eval_trend.discard_after(step)
        if self.evaluation is not None and self.evaluation.step > step:
            self.evaluation = None
        for curve in (*self.curves.values(), self.eval_curve, *self.set_curves.values()):
            curve.discard_after(step)
        for segment in self.segments:
            segment.evaluations = [e for e in segment.evaluations if e.step <= step]
            segment.dumps = {n: dump for n, dump in segment.dumps.items() if n <= step}
        if event.phase == ev.ROLLBACK:  # the rows that it has left are read again
            saved = event.checkpoint_step
            self.checkpoint_step = saved if saved and isinstance(saved, int) else None
            self.step, self.published = step, None
            self.metrics, self.rewards, self.vitals = {}, Rewards(), Vitals()
            self.functions, self.reward_gaps = FunctionRewards(), RewardGaps()
            self.engine_sums = EngineSums()
            self.outcome = self.rollback = str(event.cause)

    def _remember(self, event: ev.TypedEvent) -> None:
        match event:
            case ev.Transition() if event.old in UPDATING and event.new in UPDATING:
                pass
            case ev.Install() | ev.Publish(role="rollout"):  # serving reports the same version
                pass
            case ev.Memory() | ev.Mirror(phase="upload") | ev.Mirror(cause=None):
                pass
            case _ if not isinstance(event, _FREQUENT):
                self.last_number += 1
                kept = self.routine if isinstance(event, _ROUTINE) else self.notable
                kept.append((self.last_number, event))

    # Derived figures --------------------------------------------------------------------

    def balance(self) -> Balance | None:
        return None if self._accounts is None else self._accounts.balance()

    def measure(self) -> Measured:
        """The cost grows with the ETTR details that are kept."""
        balance = self.balance()
        if balance is None:
            return Measured()
        span_s, window_s = balance.end_s - balance.start_s, self.job.ettr_window_s
        return Measured(
            balance.ettr(),
            balance.samples(window_s, max(self.job.ettr_sample_s, span_s / MAX_SAMPLES)),
            balance.samples(window_s, max(1.0, span_s / CURVE_POINTS)),
        )

    @property
    def for_report(self) -> bool:
        return self._detail_s is not None

    @property
    def version(self) -> int | None:
        return None if self.published is None else self.published.version

    @property
    def held_versions(self) -> list[int]:
        return sorted(e.version for e in self.processes.engines.values() if e.version is not None)

    @property
    def groups_alive(self) -> int:
        return sum(p.alive for p in self.processes.roles.values() if role_of(p.name) == "trainer")

    @property
    def groups_up(self) -> int:
        """Trainer groups that have finished starting."""
        roles = self.processes.roles.values()
        return sum(p.state == "up" for p in roles if role_of(p.name) == "trainer")

    @property
    def engines_expected(self) -> int:
        """The job's own engines, and those that have joined it."""
        return self.engines + len(self.processes.joined)

    @property
    def engines_serving(self) -> int:
        return sum(engine.serving for engine in self.processes.engines.values())

    def node_table(self) -> dict[str, tuple[str, list[str]]]:
        """The state and the processes of each node. A node that still has processes is up, or
        draining."""
        names: dict[str, list[str]] = {node: [] for node in sorted(self.nodes.states)}
        for process in (*self.processes.roles.values(), *self.processes.engines.values()):
            for node in process.nodes:
                names.setdefault(node, []).append(process.name)
        table = {}
        for node, found in names.items():
            found.sort(key=lambda name: name.startswith(("relay-", "engine-")))  # trainers first
            state = self.nodes.states.get(node, "up")
            table[node] = ("draining" if state == "drained" else "up") if found else state, found
        return table

    @property
    def buffered_batches(self) -> int:
        """Batches that are sealed but not trained yet."""
        return self.sealed_step - self.step

    @property
    def under_way(self) -> bool:
        """Whether this run segment has committed a step, or dumped one if nothing is trained."""
        return self.commits > 0 or (not self.groups and len(self.dumped) > 0)

    @property
    def done(self) -> int:
        """Committed steps, or dumped batches if nothing is trained."""
        return self.step if self.groups else len(self.dumped)

    def time_left_s(self, now_mono_s: float) -> float | None:
        """An estimate of the time until the last step. None if unknown, or after the end."""
        return None if self.outcome else self._pace.time_left_s(self.job.total_steps, now_mono_s)

    def elapsed_s(self, now_mono_s: float) -> float:
        """The duration of this run segment so far."""
        if self.first_event is None:
            return 0.0
        end_s = now_mono_s if self.outcome is None else self.last_mono_s
        return max(0.0, end_s - self.first_event.mono_s)


def fold(events: Iterable[Event], *, whole_run: bool = False) -> RunModel:
    """The exact model of a list of events. Nothing is summed up."""
    model = RunModel(JobRecord(), detail_s=math.inf, whole_run=whole_run)
    for event in in_order(ev.decode_all(events), math.inf):
        model.add(event)
    return model
