"""Values that are derived from other keys when the user has not set them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from torchtitan_rl_ft.base.host.gpus import expects_gpus
from torchtitan_rl_ft.config.job_view import JobView
from torchtitan_rl_ft.config.markers import Automatic, NoEffect
from torchtitan_rl_ft.config.schema.keys import load_schema

PRECISION = "training.mixed_precision_param"
CPU_DTYPE: Final = "float32"
"""CPU engines compute in float32, and most CPUs emulate bfloat16 slowly."""


def automatic_values(job: JobView) -> dict[str, tuple[Any, str]]:
    """Maps "section.key" to its value and what that was derived from."""
    schema = load_schema()
    found = {
        key.path: (rule.value_in(job), rule.why or rule.condition.text)
        for key, rule in schema.markers(Automatic)
        if job.origins[key.path].source in rule.replaces and rule.condition.holds(job)
    }
    for key, entry in schema.markers(NoEffect):
        if entry.equals and job.sections.fault_tolerance.enable and job.get(key.path) == 0:
            value, _ = found.get(entry.equals, (job.get(entry.equals), ""))
            found[key.path] = (value, entry.equals)
    return found


def on_gpus(values: Mapping[str, Mapping[str, Any]]) -> bool:
    """On Ray this host's GPUs say nothing: `Resolved.on_nodes` puts the answer into the job."""
    on_ray = values["cluster"]["launcher"] == "ray"
    return values["job"]["use_gpus"] and (on_ray or expects_gpus())


def splittable_groups(values: Mapping[str, Mapping[str, Any]]) -> int | None:
    """With recovery.decrease_batch_size_if_needed, the next lower `rl.groups_per_step` whose batch
    divides evenly. None if the batch already divides, or if no smaller one does."""
    rl, ft = values["rl"], values["fault_tolerance"]
    groups, samples = rl["groups_per_step"], rl["samples_per_prompt"]
    if not values["recovery"]["decrease_batch_size_if_needed"] or groups < 1 or samples < 1:
        return None
    parts = data_parallel_parts(ft["replica_groups"], ft["ranks_per_group"], values["parallelism"])
    step = parts // math.gcd(parts, samples) if parts > 0 else 1
    fitting = groups // step * step
    return None if fitting in (0, groups) else fitting


def data_parallel_parts(
    replica_groups: int, ranks_per_group: int, parallelism: Mapping[str, Any]
) -> int:
    """Parts into which a batch is split: replica groups times data-parallel ranks."""
    model_parallel = math.prod(
        parallelism[f"{name}_parallel_degree"] for name in ("context", "tensor")
    )
    return replica_groups * max(1, ranks_per_group // max(1, model_parallel))
