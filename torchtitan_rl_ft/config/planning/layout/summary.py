"""The line that says which layout a job got, and what a trainer fault will cost."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.windows import in_windows
from torchtitan_rl_ft.config.errors import counted
from torchtitan_rl_ft.config.planning.context_degrees import DEGREE as CONTEXT_DEGREE
from torchtitan_rl_ft.config.planning.host_copies import CopyUses
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.layout.choices import (
    BEFORE_SPEED,
    MICRO_BATCH,
    OFFLOAD,
    is_planned,
)
from torchtitan_rl_ft.config.planning.layout.search import Search
from torchtitan_rl_ft.config.planning.memory import GIB
from torchtitan_rl_ft.config.planning.trainer_options import SKIP_LAYERS
from torchtitan_rl_ft.config.resolve import Resolved


def summary(job: Resolved, where: str) -> str:
    plan = JobPlan.of(job.sections)
    parts = [
        counted(roles.count, f"{roles.group.role} engine".removeprefix("regular "))
        + f" of {roles.ranks} ranks" * (roles.ranks > 1)
        for roles in plan.engines
        if roles.count and roles.group
    ]
    if not plan.trains:
        return f"layout for {where}: {' and '.join(parts) or 'external engines'}"
    groups, ranks = plan.trainers.count, plan.trainers.ranks
    parts.insert(0, counted(groups, "replica group") + f" of {ranks} ranks" * (ranks > 1))
    degree = job.get(CONTEXT_DEGREE)
    if degree > 1:
        parts[0] += f" (context parallelism {degree})"
    return (
        f"layout for {where}: {' and '.join(parts)}{', colocated' * plan.colocated}, micro-batch "
        f"{job.get(MICRO_BATCH)}{_for_speed(job)}; a trainer fault {_fault_cost(job, plan)}"
    )


def _for_speed(job: Resolved) -> str:
    """What the planner has spent memory on."""
    said = {
        SKIP_LAYERS: f"no recomputation in {counted(job.get(SKIP_LAYERS), 'layer')}",
        OFFLOAD: "no offloading",
    }
    changed = [key for key in said if is_planned(job, key) and job.get(key) != BEFORE_SPEED[key]]
    return "".join(f", {said[key]}" for key in changed)


def machine(search: Search) -> str:
    size = f"{search.gpu_bytes / GIB:.0f} GiB" if search.gpu_bytes else "unknown size"
    largest = max((gpu.memory_bytes or 0 for host in search.hosts for gpu in host.gpus), default=0)
    if search.gpu_bytes and largest >= search.gpu_bytes + GIB:
        size += " or more"
    model = "" if search.model else " and a model of unknown size"
    return f"{counted(search.gpus, 'GPU')} of {size}{model}"


def _fault_cost(job: Resolved, plan: JobPlan) -> str:
    if plan.trainers.count > plan.min_trainers:
        unit = "window" if in_windows(job.sections.fault_tolerance) else "step"
        pause = ", and a pause while the replacement loads" * job.sections.rollout.takes_turns
        return f"costs part of a {unit}{pause}"
    if plan.trainers.count > 1:
        return "pauses training until the group is replaced"
    lost = "all training so far"
    if job.get("checkpoint.enable"):
        steps = counted(job.get("checkpoint.interval"), "step")
        lost = f"the training of up to {steps} (checkpoint.interval)"
    if CopyUses.of(job).restarts:
        return f"costs a restart, and only if no memory snapshot survives, {lost}"
    return f"costs a restart and {lost}"
