"""The run model as Prometheus metrics.

Each key of `metrics.jsonl` is a gauge of the last committed step. Counters span all run segments,
except those of outages, which cover the current one.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, override

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from torchtitan_rl_ft.base.events.episodes import MEASURES, OUTCOMES
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.events.model import Measured, RunModel
from torchtitan_rl_ft.base.events.outage import PHASES
from torchtitan_rl_ft.base.events.processes import role_of
from torchtitan_rl_ft.base.events.types import Symptom
from torchtitan_rl_ft.base.events.vitals import ENGINE_GAP, engine_gaps
from torchtitan_rl_ft.reports.metric_names import PREFIX, MetricNames, exported_name

MAX_ROW_KEYS = 300

ENGINE_STATES = (
    "starting", "standby", "stale", "installing", "serving", "paused", "suspect", "draining",
    "retired", "restarting", "lent", "unknown", "ended", "parked",
)  # fmt: skip

Value = float | Mapping[Any, float] | None
"""A number, numbers by label value or by a tuple of label values, or None if unknown."""

Family = type[GaugeMetricFamily | CounterMetricFamily]

Spec = tuple[str, str, Value]
"""The name, followed by the label names; the help text; the value."""


def _gauges(model: RunModel, now_mono_s: float) -> Iterator[Spec]:
    processes, quorum, progress_s = model.processes, model.quorum, model.progress_mono_s
    states = Counter(engine.state for engine in processes.engines.values())
    alive = {name: role.alive for name, role in sorted(processes.roles.items())}
    idle_s = None if progress_s is None else max(0.0, now_mono_s - progress_s)
    open_outages = sum(t["open"] for t in model.outages.totals().values())
    lasting = Counter(record.symptom for record in model.faults.lasting)
    yield "degraded", "1 while a role or engine is parked", bool(processes.parked)
    yield "step", "Last committed step", model.step
    yield "target_steps", "Steps of the whole job", model.job.total_steps
    yield "elapsed_seconds", "Time since the job last started", model.elapsed_s(now_mono_s)
    yield "time_left_seconds", "Estimated time until the last step", model.time_left_s(now_mono_s)
    yield "progress_age_seconds", "Time since the job last made progress", idle_s
    yield "published_version", "Newest policy version", model.version
    yield "checkpoint_step", "Step of the last checkpoint", model.checkpoint_step
    moved = model.transfer
    if moved is not None:
        yield "weight_transfer_bytes", "Bytes on the wire of a node's last update", moved.wire_bytes
        yield "weight_transfer_seconds", "Duration of a node's last update", moved.seconds
    mirror = model.mirror
    if mirror.in_use:
        lag = mirror.lag_steps(model.checkpoint_step)
        yield "mirror_step", "Step of the checkpoint in the mirror", mirror.step
        yield "mirror_lag_steps", "Steps from the mirror's checkpoint to the newest", lag
    yield "mirror_trouble", "1 while uploads fail or do not keep up", bool(mirror.trouble)
    yield "buffered_batches", "Batches sealed but not trained yet", model.buffered_batches
    yield "groups_up", "Trainer groups that have started", model.groups_up
    yield "groups_expected", "Trainer groups of the job", model.groups
    yield "engines_serving", "Engines that are serving", model.engines_serving
    yield "engines_expected", "Engines of the job", model.engines_expected
    yield "engines state", "Engines by state", {state: states[state] for state in ENGINE_STATES}
    yield "role_up role", "1 while the role's process is alive", alive
    yield "outages_open", "Outages that have not ended", open_outages
    yield "faults_lasting symptom", "Faults that last", {s.value: lasting[s] for s in Symptom}
    yield "evaluation_fallen", "1 while a held-out reward has fallen", model.eval_trend.fallen
    yield "logprob_diff_engine engine", "Log-prob gap in the last step", engine_gaps(model.metrics)
    if quorum is not None:
        yield "quorum_id", "Id of the current quorum", quorum.quorum_id
        yield "quorum_participants", "Groups that train in the quorum", quorum.participants


def _counters(model: RunModel) -> Iterator[Spec]:
    processes, totals, outages = model.processes, model.totals, model.outages.totals()
    roles = sorted({*map(role_of, [*processes.roles, *processes.engines]), *processes.restarts})
    outage_s = {(role, phase): t[phase] for role, t in outages.items() for phase in PHASES}
    yield "commits", "Committed steps", totals[Kind.COMMIT]
    yield "refused_commits", "Refused commits", totals[Kind.REFUSE]
    yield "heals", "Times a trainer group loaded a peer's state", totals[Kind.HEAL]
    yield "faults", "Faults", model.faults.count
    yield "warnings", "Warnings", totals[Kind.WARN]
    yield "quorum_changes", "Changes of the quorum id", model.quorum_changes
    yield "groups_issued", "Prompt groups drawn", model.groups_issued
    yield "groups_accepted", "Prompt groups generated and rewarded", totals[Kind.ACCEPT]
    yield "groups_dropped reason", "Prompt groups dropped", model.dropped
    yield "samples_given_up", "Samples whose calls kept failing", model.given_up.samples
    yield "restarts role", "Process restarts", {role: processes.restarts[role] for role in roles}
    yield "outages role", "Outages that have ended", {r: t["closed"] for r, t in outages.items()}
    yield "outage_seconds role cause", "Duration of outages that have ended", outage_s
    if model.nodes.states:
        yield "node_losses", "Nodes lost", model.nodes.total_losses
    sums = model.episodes
    if sums:
        yield "episodes outcome", "Finished episodes", {name: sums[name] for name in OUTCOMES}
        for key, text in MEASURES.items():
            name = exported_name(f"episode_{key}").removeprefix(PREFIX)
            yield name, f"{text}, of finished episodes", sums[key]


def _node_gauges(model: RunModel) -> Iterator[Spec]:
    table = model.node_table()
    if not table:
        return
    up = {node: state in ("up", "draining") for node, (state, _) in table.items()}
    placed = {(node, name): 1 for node, (_, names) in table.items() for name in names}
    yield "node_up node", "0 if the node was lost or drained", up
    yield "node_role_info node role", "The processes on each node", placed


def _ettr_gauges(measured: Measured) -> Iterator[Spec]:
    ettr = measured.ettr
    if ettr is None:
        return
    for name, figure in (("strict", ettr.strict), ("paper", ettr.paper)):
        text = f"ETTR by the {name} definition"
        yield f"ettr_{name}", f"{text}, since the job last started", figure.ratio
        yield f"ettr_{name}_fault_free", f"{text}, without outages", figure.fault_free
        for last in measured.samples[-1:]:
            yield f"ettr_{name}_window", f"{text}, sliding window", getattr(last, f"{name}_window")
    lost_s = {(role, c): s for role, by in ettr.strict.lost_s.items() for c, s in by.items()}
    yield "lost_slot_seconds role cause", "Slot-seconds that strict ETTR does not count", lost_s


class _One(Collector):
    def __init__(self, metric: Metric) -> None:
        self._metric = metric

    @override
    def collect(self) -> list[Metric]:
        return [self._metric]


@functools.lru_cache(maxsize=2 * MAX_ROW_KEYS)
def _rendered(family: Family, names: str, text: str, *values: tuple[Any, float]) -> bytes:
    """Most metrics change at most once per step, and rendering is most of a scrape's cost."""
    name, *labels = names.split()
    metric = family(PREFIX + name, text, labels=labels)
    for key, number in values:
        metric.add_metric([key] if isinstance(key, str) else key, number)
    return generate_latest(_One(metric))


class _Scrape(dict[str, bytes]):
    """The text of each metric of one scrape. Of two with the same name, the first is kept."""

    def add(self, family: Family, spec: Spec) -> None:
        names, text, value = spec
        if value is not None and (name := names.partition(" ")[0]) not in self:
            values = value.items() if isinstance(value, Mapping) else [((), value)]
            self[name] = _rendered(family, names, text, *values)


def exposition(
    model: RunModel, measured: Measured, *, run: str, healthy: bool, now_mono_s: float
) -> bytes:
    """All metrics in Prometheus' text format, which appends `_total` to counters."""
    scrape = _Scrape()
    scrape.add(GaugeMetricFamily, ("run_info run", "Name of the run folder", {run: 1}))
    scrape.add(GaugeMetricFamily, ("healthy", "1 while the job starts or progresses", healthy))
    for spec in (*_gauges(model, now_mono_s), *_node_gauges(model), *_ettr_gauges(measured)):
        scrape.add(GaugeMetricFamily, spec)
    for spec in _counters(model):
        scrape.add(CounterMetricFamily, spec)
    names = MetricNames(model.metric_keys)
    row = [item for item in model.metrics.items() if not item[0].startswith(ENGINE_GAP)]
    for key, value in row[:MAX_ROW_KEYS]:
        name = names.of(key).removeprefix(PREFIX)
        scrape.add(GaugeMetricFamily, (name, f"{key} of the last committed step", value))
    return b"".join(scrape.values())
