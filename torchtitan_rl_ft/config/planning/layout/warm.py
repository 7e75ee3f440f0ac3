"""Adds warm replacements to a layout, where they take no memory that a step could use."""

from __future__ import annotations

from collections.abc import Callable

from torchtitan_rl_ft.config.planning.engine_memory import EngineMemory
from torchtitan_rl_ft.config.planning.estimates import role_memory
from torchtitan_rl_ft.config.planning.fit import misfit
from torchtitan_rl_ft.config.planning.job_plan import JobPlan, RoleSet
from torchtitan_rl_ft.config.planning.layout.choices import WARM_ENGINES, WARM_TRAINERS, assign
from torchtitan_rl_ft.config.planning.warm_memory import waiting_bytes
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize

SHARE = 0.95
"""A trainer's estimate and the replacements beside it stay within this share of a GPU. So they take
at most half of what the planner does not spend on speed."""


def with_warm_replacements(
    job: Resolved, model: ModelSize, gpu_bytes: int, fits_host: Callable[[Resolved], bool]
) -> Resolved:
    """`job` has its layout on one host. Engines come first, because their cold start is longer."""
    plan, recovery = JobPlan.of(job.sections), job.sections.recovery
    # A promoted standby of several ranks cannot restart in process.
    regroups = recovery.inprocess_restart and plan.trainers.ranks > 1
    wanted = {
        WARM_ENGINES: plan.count("engine") > 0,
        WARM_TRAINERS: plan.trains and recovery.standby == "none" and not regroups,
    }
    for key in filter(wanted.get, wanted):
        warm = assign(job, {key: True})
        grown = (
            roles
            for roles in plan.with_devices
            if waiting_bytes(warm.sections, roles.group) > waiting_bytes(job.sections, roles.group)
        )
        if all(_has_room(warm, roles, model, gpu_bytes) for roles in grown) and fits_host(warm):
            job = warm
    return job


def _has_room(job: Resolved, roles: RoleSet, model: ModelSize, gpu_bytes: int) -> bool:
    needs = role_memory(job, roles, model, on_gpu=True)
    if needs is None:
        return False
    if isinstance(needs, EngineMemory) and not needs.options.resident:
        return needs.options.spare_bytes(gpu_bytes) >= waiting_bytes(job.sections, roles.group)
    colocated = job.sections.rollout.placement == "colocated"
    return not misfit(needs, int(SHARE * gpu_bytes), colocated=colocated)
