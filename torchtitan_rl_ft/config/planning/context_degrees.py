"""The degrees of context parallelism that suit a job, and how to change to one."""

from __future__ import annotations

import math

from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.model_sizes import image_tokens
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import Dimensions

DEGREE = "parallelism.context_parallel_degree"
_TENSOR, _SHARDS = "parallelism.tensor_parallel_degree", "parallelism.data_parallel_shard_degree"
_GROUPS, _RANKS = "fault_tolerance.replica_groups", "fault_tolerance.ranks_per_group"


def higher_degrees(job: Resolved, model: Dimensions) -> list[int]:
    """The degrees above the job's that leave each rank a head, best first. Those that divide the
    key-value heads need no copies or padding."""
    if model.recurrence.layers or image_tokens(job, model):
        return []
    kv_heads = math.gcd(*(kind.kv_heads for kind in model.attention))
    heads, kv_heads = (n // job.get(_TENSOR) for n in (model.heads, kv_heads))
    return sorted(range(job.get(DEGREE) + 1, heads + 1), key=lambda degree: kv_heads % degree > 0)


def fewest_groups(job: Resolved) -> int:
    """The fewest replica groups that another layout of the job may have. A derived minimum is no
    limit, because it follows the number of groups."""
    is_derived = job.origins["fault_tolerance.min_replica_size"].source is Source.AUTOMATIC
    return 1 if is_derived else JobPlan.of(job.sections).min_trainers


def flags_to_split(job: Resolved, model: Dimensions) -> str | None:
    """The arguments for a higher degree, on the trainers' present devices if possible. A run and
    its kept session accept them. None if the model allows no higher degree."""
    plan = JobPlan.of(job.sections)
    unit = job.get(_TENSOR) * job.get("parallelism.data_parallel_replicate_degree")

    def shape(degree: int) -> tuple[int, int]:
        ranks = math.lcm(plan.trainers.ranks, degree * unit)
        return max(fewest_groups(job), plan.trainers.total_ranks // ranks), ranks

    degrees = higher_degrees(job, model)
    if not degrees:
        return None
    degree = min(degrees, key=lambda each: shape(each)[1])
    groups, ranks = shape(degree)
    change = {_RANKS: ranks, _GROUPS: groups, _SHARDS: -1}
    if job.sections.job.layout == "auto":
        change = {key: value for key, value in change.items() if not job.is_free(key)}
    change = {DEGREE: degree} | {key: n for key, n in change.items() if n != job.get(key)}
    flags = " ".join(f"--{key}={value}" for key, value in change.items())
    more = groups * ranks > plan.trainers.total_ranks
    return flags + f" on {groups * ranks} GPUs for trainers" * more
