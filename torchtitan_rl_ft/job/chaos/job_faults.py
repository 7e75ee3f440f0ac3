"""The faults in a job's `[chaos]` section, and checks that they are possible in that job.

A fault that can never happen would let a test pass without testing anything. So the start checks
refuse one whose target or step the job does not have.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.config.derived.debug_mode import debug_mode
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.role_types import ROLE_TYPES
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import ChaosSection
from torchtitan_rl_ft.job.chaos import broken_disk, disk
from torchtitan_rl_ft.job.chaos.plan import (
    BATCH,
    NUMBERED,
    SOURCE_OF,
    Fault,
    FaultInvalid,
    FaultKind,
    kind_of,
    parse,
    parse_action,
)
from torchtitan_rl_ft.job.chaos.schedule import Schedule, drawn, keyed
from torchtitan_rl_ft.job.chaos.trace import TraceInvalid, load


@dataclass(frozen=True)
class JobFaults:
    """`faults` have a moment. `drawn_from` are the actions that `chaos.mtbf_s` draws at random."""

    faults: list[Fault]
    drawn_from: list[Fault]

    @classmethod
    def of(cls, section: ChaosSection) -> JobFaults:
        """Parse the section's faults, with those of its trace. Raises FaultInvalid,
        TraceInvalid."""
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
        """Whether the engines must start behind proxies, because a fault cuts one off."""
        return any(
            f.kind is FaultKind.BLACKHOLE and kind_of(f.target) == "engine"
            for f in self.faults + self.drawn_from
        )

    def needs_wrappers(self) -> bool:
        """Whether roles must start with the wrappers of `site/`. An empty plan gets them too, which
        prepares the job for `torchtitan chaos`."""
        faults = self.faults + self.drawn_from
        return not faults or any(f.kind is FaultKind.FAIL or f.site for f in faults)


def preload_broken_disk(resolved: Resolved) -> None:
    """Run this command again with the library of `break disk`, if the job may need it. Raises
    ConfigError."""
    if resolved.sections.cluster.on_ray:
        return
    with contextlib.suppress(FaultInvalid, TraceInvalid):  # the start checks report them
        plan = JobFaults.of(resolved.sections.chaos)
        kinds = {fault.kind for fault in plan.faults + plan.drawn_from}
        if FaultKind.BREAK in kinds:
            broken_disk.preload(resolved.run_folder)
        elif not kinds:
            with contextlib.suppress(ConfigError):  # other faults need no compiler
                broken_disk.preload(resolved.run_folder)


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
    """Yield why the trace in `chaos.replay`, or a fault in it, cannot be replayed in this job."""
    section = resolved.sections.chaos
    if not section.replay:
        return
    where = resolved.where("chaos.replay")
    if Path(section.replay).resolve().is_relative_to(resolved.run_folder.path):
        yield f"{where}: a run cannot replay its own faults: record them outside the run folder"
        return
    try:
        faults = JobFaults.of(
            ChaosSection(replay=section.replay, replay_by=section.replay_by)
        ).faults
    except TraceInvalid as e:
        yield f"{where}: {e}"
        return
    for fault in faults:
        problem = why_impossible(fault, resolved)
        if problem is not None:
            yield f"{where}: {fault.line!r}: {problem}"


def why_impossible(fault: Fault, resolved: Resolved) -> str | None:
    """Why this fault can never be injected into the job, or None."""
    kind, steps = kind_of(fault.target), resolved.get("training.steps")
    kind = "trainer" if kind == BATCH else kind
    mode = debug_mode(resolved.sections.rollout)
    plan = JobPlan.of(resolved.sections)
    involved = plan.sets_of("trainer", "relay") if kind == "source" else plan.sets_of(kind)
    if not all(roles.type.runs_in(mode) for roles in involved):
        return f"rollout.debug_mode {mode} runs no {fault.target}"
    what = _needs_wrapper(fault)
    if plan.on_cluster and what is not None:
        return f'{what} works only on one host, not with cluster.launcher = "ray"'
    problem = _absent(kind, fault.target, plan)
    if problem is not None:
        return problem
    if fault.moment.number > steps:
        what = fault.moment.when.removeprefix("in ")
        return f"training.steps = {steps}, so {what} {fault.moment.number} never comes"
    if fault.site is not None:
        return _out_of_reach(fault, resolved) if kind == "engine" else _no_rank(fault.target, plan)
    if fault.kind is FaultKind.FAIL and not resolved.sections.fault_tolerance.enable:
        return "this job has no all-reduce across groups (fault_tolerance.enable = false)"
    if fault.kind is FaultKind.BREAK and not broken_disk.can_build():
        return "it needs a C compiler: install one as `cc`"
    return disk.too_large(disk.of(fault.target, resolved)) if fault.kind is FaultKind.FILL else None


def _out_of_reach(fault: Fault, resolved: Resolved) -> str | None:
    """Why the wrappers cannot run in an engine, or None."""
    own = JobPlan.of(resolved.sections).count("engine")
    if int(fault.target.partition("-")[2] or 0) >= own:
        return f"{fault.kind} cannot reach into an external engine"
    key = "rollout.engine_python"
    if resolved.get(key) and resolved.origins[key].source is not Source.CHAOS:
        return f"{fault.kind} needs engines that run in the job's own Python: unset {key}"
    return None


def _needs_wrapper(fault: Fault) -> str | None:
    """The name of the fault, if its victim must be started in a wrapper."""
    if fault.kind is FaultKind.FAIL:
        return "a failing all-reduce"
    if fault.kind is FaultKind.BREAK:
        return "a broken disk"
    engine = fault.kind is FaultKind.BLACKHOLE and kind_of(fault.target) == "engine"
    return "a blackhole of an engine" if engine else None


def numbered(resolved: Resolved) -> list[str]:
    """The names of the job's numbered processes, without standby and external engines."""
    plan = JobPlan.of(resolved.sections)
    sets = [*plan.engines, *plan.sets_of(*(kind for kind in _sizes(plan) if kind != "engine"))]
    return [name for roles in sets for name in roles.names]


def _sizes(plan: JobPlan) -> dict[str, int]:
    """How many numbers each kind of process can have."""
    sizes = {kind: plan.count(kind) for kind in NUMBERED}
    sizes["engine"] += len(plan.sections.rollout.external_urls)
    if plan.on_cluster:  # each node that needs one gets the next number
        del sizes["relay"]
    return sizes


def _absent(kind: str, target: str, plan: JobPlan) -> str | None:
    """Why the job has no such process, or None."""
    role = "relay" if kind == "source" else kind
    why = plan.why_absent(role) if role in ROLE_TYPES and not plan.count(role) else None
    if why:
        return f"this job has no {'standby trainer' if kind == 'standby' else kind} ({why})"
    if kind == "source":
        return _no_rank(target, plan) or _absent("trainer", target.removeprefix(SOURCE_OF), plan)
    number, sizes = target.partition(".")[0].partition("-")[2], _sizes(plan)
    if number and kind in sizes and int(number) >= sizes[kind]:
        return f"there is no {kind}-{number} in this job, which has {sizes[kind]} (from {kind}-0)"
    return None


def _no_rank(source: str, plan: JobPlan) -> str | None:
    """Say why a replica group lacks the rank that a target names, or return None."""
    rank, ranks = source.partition(".")[2], plan.trainers.ranks
    if rank and int(rank) >= ranks:
        return f"each replica group has {ranks} ranks (from rank 0), so there is no {source}"
    return None
