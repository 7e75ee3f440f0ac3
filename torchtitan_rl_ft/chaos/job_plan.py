"""The faults in a job's `[chaos]` section, and checks that they are possible in that job."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.chaos import disk
from torchtitan_rl_ft.chaos.plan import (
    SOURCE_OF,
    Fault,
    FaultInvalid,
    FaultKind,
    When,
    kind_of,
    parse,
    parse_action,
)
from torchtitan_rl_ft.chaos.schedule import Schedule, drawn, keyed
from torchtitan_rl_ft.chaos.trace import TraceInvalid, load
from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import ChaosSection
from torchtitan_rl_ft.planning.placement import spare_groups

LEFT_OUT = {
    DebugMode.TRAIN_ONLY: ("engine", "serving", "gateway", "relay", "source", "environment"),
    DebugMode.ROLLOUT_ONLY: ("trainer", "standby", "lighthouse", "source"),
}
"""The kinds of process that each debug mode does not start."""


@dataclass(frozen=True)
class JobPlan:
    """`faults` have a moment. `drawn_from` are the actions that `chaos.mtbf_s` draws at random."""

    faults: list[Fault]
    drawn_from: list[Fault]

    @classmethod
    def of(cls, section: ChaosSection) -> JobPlan:
        """Raises FaultInvalid, TraceInvalid."""
        faults = [parse(line) for line in section.faults]
        if section.replay:
            faults += [f.fault(section.replay_by) for f in load(Path(section.replay))]
        return cls(faults, [parse_action(line) for line in section.mtbf_faults])

    def schedule(self, section: ChaosSection, started_mono_s: float) -> Schedule:
        random_faults = None
        if section.mtbf_s > 0 and self.drawn_from:
            random_faults = drawn(self.drawn_from, section.mtbf_s, section.seed)
        return Schedule(keyed(self.faults), started_mono_s, random_faults)

    def needs_engine_proxies(self) -> bool:
        return any(
            f.kind is FaultKind.BLACKHOLE and kind_of(f.target) == "engine"
            for f in self.faults + self.drawn_from
        )

    def needs_failing_all_reduce(self) -> bool:
        return any(f.kind is FaultKind.FAIL for f in self.faults + self.drawn_from)


def problems(resolved: Resolved) -> list[str]:
    """One message for each wrong line, impossible target or moment, and unreadable trace."""
    section = resolved.sections.chaos
    found = []
    for key, read in (("faults", parse), ("mtbf_faults", parse_action)):
        origin = resolved.origins.get(f"chaos.{key}", "default")
        for i, line in enumerate(getattr(section, key)):
            try:
                problem = why_impossible(read(line), resolved)
            except FaultInvalid as e:
                problem = str(e)
            if problem is not None:
                found.append(f"chaos.{key}[{i}] = {line!r} ({origin}): {problem}")
    return [*found, *_trace_problems(resolved)]


def _trace_problems(resolved: Resolved) -> Iterator[str]:
    section = resolved.sections.chaos
    if not section.replay:
        return
    where = resolved.where("chaos.replay")
    if Path(section.replay).resolve().is_relative_to(resolved.run_folder.path):
        yield f"{where}: a run cannot replay its own faults: record them outside the run folder"
        return
    try:
        faults = JobPlan.of(ChaosSection(replay=section.replay, replay_by=section.replay_by)).faults
    except TraceInvalid as e:
        yield f"{where}: {e}"
        return
    for fault in faults:
        if (problem := why_impossible(fault, resolved)) is not None:
            yield f"{where}: {fault.line!r}: {problem}"


def why_impossible(fault: Fault, resolved: Resolved) -> str | None:
    """Why this fault can never be injected into the job, or None."""
    kind, steps = kind_of(fault.target), resolved.get("training.steps")
    mode = debug_mode(resolved.sections.rollout)
    if kind in LEFT_OUT.get(mode, ()):
        return f"rollout.debug_mode {mode} runs no {fault.target}"
    if resolved.sections.cluster.on_ray and (what := _needs_wrapper(fault)) is not None:
        return f'{what} works only on one host, not with cluster.launcher = "ray"'
    if (problem := _absent(kind, fault.target, resolved)) is not None:
        return problem
    if fault.moment.when in (When.STEP, When.ROLLOUT) and fault.moment.number > steps:
        return f"training.steps = {steps}, so {fault.moment.when} {fault.moment.number} never comes"
    if fault.kind is FaultKind.FAIL and not resolved.sections.fault_tolerance.enable:
        return "this job has no all-reduce across groups (fault_tolerance.enable = false)"
    return disk.too_large(disk.of(fault.target, resolved)) if fault.kind is FaultKind.FILL else None


def _needs_wrapper(fault: Fault) -> str | None:
    """The name of the fault, if its victim must be started in a wrapper."""
    if fault.kind is FaultKind.FAIL:
        return "a failing all-reduce"
    engine = fault.kind is FaultKind.BLACKHOLE and kind_of(fault.target) == "engine"
    return "a blackhole of an engine" if engine else None


def numbered(resolved: Resolved) -> list[str]:
    """The names of the job's numbered processes, without standby and external engines."""
    rollout = resolved.sections.rollout
    sizes = _sizes(resolved)
    sizes["engine"] = sum(g.engines for g in rollout.groups) or rollout.engines
    return [f"{kind}-{i}" for kind, size in sizes.items() for i in range(size)]


def _sizes(resolved: Resolved) -> dict[str, int]:
    sections = resolved.sections
    rollout, recovery = sections.rollout, sections.recovery
    engines = sum(g.engines for g in rollout.groups) or rollout.engines
    sizes = {
        "engine": engines + rollout.standby_engines + len(rollout.external_urls),
        "trainer": sections.fault_tolerance.replica_groups,
        "standby": {"none": 0, "spare": recovery.standby_groups}.get(recovery.standby, 1),
        "relay": 0 if rollout.weight_transport == "disk" else sections.weights.holders,
    }
    if sections.cluster.on_ray:  # each node that needs one gets the next number
        del sizes["relay"]
        sizes["standby"] = spare_groups(sections)
    return sizes


def _absent(kind: str, target: str, resolved: Resolved) -> str | None:
    """Why the job has no such process, or None."""
    rollout, recovery = resolved.sections.rollout, resolved.sections.recovery
    sizes = _sizes(resolved)
    if kind in ("relay", "source") and rollout.weight_transport == "disk":
        return f'this job has no {kind} (rollout.weight_transport = "disk")'
    if kind == "source":
        return _no_rank(target, resolved) or _absent(
            "trainer", target.removeprefix(SOURCE_OF), resolved
        )
    number = target.partition(".")[0].partition("-")[2]
    if kind == "standby" and not sizes[kind]:
        return f'this job has no standby trainer (recovery.standby = "{recovery.standby}")'
    if number and kind in sizes and int(number) >= sizes[kind]:
        return f"there is no {kind}-{number} in this job, which has {sizes[kind]} (from {kind}-0)"
    if kind == "lighthouse" and not resolved.sections.fault_tolerance.enable:
        return "this job has no lighthouse (fault_tolerance.enable = false)"
    if kind == "gateway" and rollout.router != "smg":
        return f'this job has no gateway (rollout.router = "{rollout.router}")'
    if kind == "environment" and not resolved.sections.environment.key:
        return "this job has no environment (environment.tools, factory and agent are empty)"
    if kind == "inspector" and not recovery.run_workload_inspector_server:
        return "this job has no inspector (recovery.run_workload_inspector_server = false)"
    return None


def _no_rank(source: str, resolved: Resolved) -> str | None:
    rank, ranks = source.partition(".")[2], resolved.sections.fault_tolerance.ranks_per_group
    if rank and int(rank) >= ranks:
        return f"each replica group has {ranks} ranks (from rank 0), so there is no {source}"
    return None
