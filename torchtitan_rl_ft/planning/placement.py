"""Gives every engine, replica group and standby its devices.

Engines fill a host's devices from the front and trainers from the back. So the engines' devices do
not depend on the trainers' layout, which may change while a serving session is kept, and either
side can grow into the devices between them. A *position* is an index into the host's devices.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Generic, TypeVar

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups, slot_groups
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import (
    EngineGroup,
    FaultToleranceSection,
    RolloutSection,
    Sections,
)

D = TypeVar("D")

BASE_GPU = ("--base-gpu-id",)
GPU_STEP = ("--gpu-id-step",)

_PIPELINE = ("--pp-size", "--pipeline-parallel-size")
_RANK_OPTIONS = (("--tp-size", "--tensor-parallel-size"), _PIPELINE)
"""SGLang's degrees that multiply to the ranks of an engine. Data parallelism with
`--enable-dp-attention` splits the tensor-parallel ranks; without it, it multiplies them."""

_DATA_PARALLEL = ("--dp-size", "--data-parallel-size")
_DP_ATTENTION = ("--enable-dp-attention",)

DEVICE_OPTIONS = (*chain(*_RANK_OPTIONS), *_DATA_PARALLEL, *_DP_ATTENTION, *BASE_GPU, *GPU_STEP)
"""All options that decide which devices an engine takes."""


@dataclass(frozen=True)
class Placement(Generic[D]):
    """The devices of each role, one for each rank."""

    engines: dict[str, tuple[D, ...]]
    trainers: dict[str, tuple[D, ...]]
    """Replica groups, then spare standbys. A standby that borrows from an engine has none."""

    free: list[tuple[D, ...]]
    """Room for more replica groups, in the order in which to use it."""


def place(sections: Sections, devices: Sequence[D]) -> Placement[D]:
    """Divide a host's `devices` among the roles of a job that has passed its checks.

    Raises ConfigError if there are too few.
    """
    if len(devices) < devices_needed(sections):
        raise ConfigError(_too_few(sections, len(devices)))
    engines, names = _engines(sections), trainer_names(sections)
    ranks = sections.fault_tolerance.ranks_per_group
    taken = sorted(position for engine in engines for position in engine)
    if _colocated(sections):
        blocks = [taken[i : i + ranks] for i in range(0, len(taken) - ranks + 1, ranks)]
    else:
        rest = [position for position in range(len(devices)) if position not in taken]
        blocks = [rest[end - ranks : end] for end in range(len(rest), ranks - 1, -ranks)]
    groups = [tuple(devices[position] for position in block) for block in blocks]
    return Placement(
        {f"engine-{i}": tuple(devices[p] for p in engine) for i, engine in enumerate(engines)},
        dict(zip(names, groups[: len(names)], strict=True)),
        groups[len(names) :],
    )


def devices_needed(sections: Sections) -> int:
    engines = _engines(sections)
    trainers = len(trainer_names(sections)) * sections.fault_tolerance.ranks_per_group
    ranks = sum(map(len, engines)) + (0 if _colocated(sections) else trainers)
    return max([ranks, *(engine.stop for engine in engines)])


def engine_positions(rollout: RolloutSection, slot: int) -> range:
    """Slots follow one another, unless `--base-gpu-id` pins one. Slots beyond the configured ones
    extend the first regular group. Raises ValueError if an argument is not a number."""
    groups = engine_groups(rollout)
    runs = [(group, group.engines) for group in groups]
    runs += [(group, slot + 1) for group in groups if group.role == "regular"][:1]
    start = 0
    for group, count in runs:
        arguments = engine_arguments(rollout, group)
        ranks = engine_ranks(arguments)
        if slot < count:
            first = int(option(arguments, BASE_GPU) or start + slot * ranks)
            return range(first, first + ranks)
        start, slot = start + count * ranks, slot - count
    raise ValueError("only a regular group can have more engines than configured")


def _engines(sections: Sections) -> list[range]:
    rollout = sections.rollout
    if debug_mode(rollout) is DebugMode.TRAIN_ONLY:
        return []
    return [engine_positions(rollout, slot) for slot in range(len(slot_groups(rollout)))]


def spare_groups(sections: Sections) -> int:
    """The standby groups that have devices of their own."""
    return sections.recovery.standby_groups if sections.recovery.standby == "spare" else 0


def trainer_names(sections: Sections) -> list[str]:
    """Replica groups, then spare standbys."""
    if debug_mode(sections.rollout) is DebugMode.ROLLOUT_ONLY:
        return []
    groups = [f"trainer-{n}" for n in range(sections.fault_tolerance.replica_groups)]
    return groups + [f"standby-{n}" for n in range(spare_groups(sections))]


def _colocated(sections: Sections) -> bool:
    return sections.rollout.placement == "colocated" and bool(_engines(sections))


def _too_few(sections: Sections, available: int) -> str:
    engines, groups = _engines(sections), len(trainer_names(sections))
    ranks = sections.fault_tolerance.ranks_per_group
    uses = [f"{sum(map(len, engines))} for engines"] if engines else []
    if groups and not _colocated(sections):
        uses.append(f"{groups} x {ranks} for replica groups and their standbys")
    if engines and (last := max(engine.stop for engine in engines)) > sum(map(len, engines)):
        uses.append(f"--base-gpu-id puts an engine on GPU {last - 1}")
    return (
        f"the job needs {devices_needed(sections)} GPUs ({', '.join(uses)}) but has {available}: "
        "lower rollout.engines, fault_tolerance.replica_groups or fault_tolerance.ranks_per_group, "
        'set rollout.placement = "colocated", or run on the CPU with job.use_gpus = false'
    )


def engine_arguments(rollout: RolloutSection, group: EngineGroup) -> list[str]:
    """The user's arguments for the engines of `group`."""
    return [*rollout.engine_args, *group.engine_args]


def engine_ranks(arguments: Sequence[str]) -> int:
    """The ranks, and so devices, of an engine with these arguments, over all its nodes.

    Raises ValueError when a degree is not a number.
    """
    ranks = 1
    for names in _RANK_OPTIONS:
        ranks *= int(option(arguments, names) or 1)
    if option(arguments, _DP_ATTENTION) is None:
        ranks *= int(option(arguments, _DATA_PARALLEL) or 1)
    return ranks


def has_pipeline(arguments: Sequence[str]) -> bool:
    return int(option(arguments, _PIPELINE) or 1) > 1


def engine_devices(rollout: RolloutSection) -> int:
    """Devices of all engines that the job starts."""
    groups = engine_groups(rollout)
    return sum(g.engines * engine_ranks(engine_arguments(rollout, g)) for g in groups)


def slot_ranks(ft: FaultToleranceSection, rollout: RolloutSection) -> dict[str, int]:
    """The ranks of a replica group and of an engine, which are their weights in ETTR."""
    return {"trainer": ft.ranks_per_group, "engine": engine_ranks(rollout.engine_args)}
