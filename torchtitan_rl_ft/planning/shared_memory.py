"""Estimates the shared memory in which weight servers hold a job's versions."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.published import (
    ITEM_BYTES,
    common_dtype,
    narrowed,
    trained_dtype,
)
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.planning.placement import engine_arguments

VERSIONS_HELD = 2
"""A weight server holds the version that is served and the one that is being written."""


def published_dtype(resolved: Resolved, on_cpu: bool) -> str:
    """What trainers and serving will agree on, for planning before either of them runs."""
    rollout = resolved.sections.rollout
    default = "float32" if on_cpu else "bfloat16"
    dtypes = (
        option(engine_arguments(rollout, group), ("--dtype",)) or default
        for group in engine_groups(rollout)
        if takes_versions(group)
    )
    engines = common_dtype(dtypes, external=bool(rollout.external_urls))
    return narrowed(trained_dtype(resolved), engines)


def shared_memory_bytes(resolved: Resolved, parameters: int, on_cpu: bool) -> int:
    """What the weight servers of one host need for a model with so many parameters."""
    version = parameters * ITEM_BYTES[published_dtype(resolved, on_cpu)]
    return resolved.sections.weights.holders * VERSIONS_HELD * version
