"""Values that are derived from other keys when the user has not set them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from torchtitan_rl_ft.config.derived.debug_mode import DEFAULT_DUMPS, DebugMode
from torchtitan_rl_ft.config.origins import Origin, Source
from torchtitan_rl_ft.config.schema.no_effect import NO_EFFECT
from torchtitan_rl_ft.host.gpus import expects_gpus

PRECISION = "training.mixed_precision_param"
CPU_DTYPE: Final = "float32"
"""CPU engines compute in float32, and most CPUs emulate bfloat16 slowly."""


def automatic_values(
    values: dict[str, dict[str, Any]], origins: dict[str, Origin]
) -> dict[str, tuple[Any, str]]:
    """Maps "section.key" to its value and the key that it was derived from."""
    ft = values["fault_tolerance"]
    found: dict[str, tuple[Any, str]] = {}
    if ft["enable"]:
        for path, entry in NO_EFFECT.items():
            if entry.equals and ft[path.partition(".")[2]] == 0:
                found[path] = (ft[entry.equals.partition(".")[2]], entry.equals)
        if origins["training.disable_cuda_graphs"].is_default:
            found["training.disable_cuda_graphs"] = (True, "fault_tolerance.enable")
        offloaded = values["training"]["enable_cpu_offload"]  # gradients are then on the host
        chosen = not origins["fault_tolerance.process_group"].is_default
        if not chosen and not offloaded and on_gpus(values):
            found["fault_tolerance.process_group"] = ("nccl", "the visible GPUs")
    elif origins["fault_tolerance.replica_groups"].is_default:
        found["fault_tolerance.replica_groups"] = (1, "fault_tolerance.enable = false")
    rollout = values["rollout"]
    if rollout["groups"] and origins["rollout.engines"].source in (Source.DEFAULT, Source.REGISTRY):
        engines = sum(g.get("engines", 1) for g in rollout["groups"] if g.get("role") != "frozen")
        found["rollout.engines"] = (engines, "rollout.groups, without frozen groups")
    return found | _debug_values(rollout, origins)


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
        parallelism[f"{name}_parallel_degree"] for name in ("context", "tensor", "pipeline")
    )
    return replica_groups * max(1, ranks_per_group // max(1, model_parallel))


def _debug_values(
    rollout: dict[str, Any], origins: dict[str, Origin]
) -> dict[str, tuple[Any, str]]:
    """Dumps to load imply train_only, and a debug mode implies a default path for its dumps."""
    mode, load = rollout["debug_mode"], rollout["load_debug_rollout_data"]
    if load and mode == DebugMode.NONE:
        return {"rollout.debug_mode": (DebugMode.TRAIN_ONLY.value, "load_debug_rollout_data")}
    for wanted, path in (
        (DebugMode.ROLLOUT_ONLY, "rollout.save_debug_rollout_data"),
        (DebugMode.TRAIN_ONLY, "rollout.load_debug_rollout_data"),
    ):
        if mode == wanted and origins[path].is_default:
            return {path: (DEFAULT_DUMPS, f"rollout.debug_mode = {mode}")}
    return {}
