"""What warm replacements hold while they wait: a CUDA context on each GPU, and their processes."""

from __future__ import annotations

from torchtitan_rl_ft.config.planning.engine_options import GPU_CONTEXT
from torchtitan_rl_ft.config.planning.footprint import GPU_PROCESS
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.sections import EngineGroup, Sections


def waiting_bytes(sections: Sections, group: EngineGroup | None = None) -> int:
    """On each GPU of an engine of `group`, or of a trainer if that is None."""
    recovery = sections.recovery
    if not (recovery.warm_engines or recovery.warm_trainers):
        return 0
    plan = JobPlan.of(sections)
    engines = trainers = 0
    if recovery.warm_engines and (group or plan.colocated):
        ranks = max((e.ranks for e in plan.engines if group in (None, e.group)), default=0)
        engines = GPU_CONTEXT * min(2, ranks)  # several ranks also have NCCL's buffers
    if plan.warm_trainers and (plan.colocated or not group):
        trainers = GPU_CONTEXT
    return engines + trainers


def host_bytes(plan: JobPlan) -> int:
    """For all of them together, in a job on GPUs."""
    processes = plan.warm_trainers * plan.trainers.ranks
    if plan.sections.recovery.warm_engines:
        processes += sum(roles.count + roles.total_ranks for roles in plan.sets_of("engine"))
    return processes * GPU_PROCESS
