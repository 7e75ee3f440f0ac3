"""Each role's GPUs and estimated memory, and what does not fit, for `check` and `run`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import slot_groups, takes_versions
from torchtitan_rl_ft.config.derived.lora import job_lora
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.published import shared_memory_bytes
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.host.gpus import Gpu
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.files import carried_parameters
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.planning import memory
from torchtitan_rl_ft.planning.memory import GIB, GPU_CONTEXT, EngineMemory, Memory
from torchtitan_rl_ft.planning.placement import devices_needed, place, trainer_names

if TYPE_CHECKING:
    from torchtitan_rl_ft.preflight.layout import ClusterLayout
    from torchtitan_rl_ft.preflight.node_facts import SurveyedNode

OTHER_ROLES = Memory(host={"processes": 384 << 20})
"""The supervisor, lighthouse, serving and rollout, without what the user's rewards load."""

SIZES = ("per GPU", "host", "shared", "")
UNKNOWN_MEMORY = "the GPUs' memory is unknown: add --gpu-memory-gb to see if the job fits"
TRAINER_REMEDY = (
    'lower training.local_batch_size, set activation_checkpoint.mode = "full", or raise '
    "fault_tolerance.ranks_per_group"
)


@dataclass(frozen=True)
class RolePlan:
    name: str
    gpus: tuple[Gpu, ...] = ()
    memory: Memory | None = None
    """None if the model's size is unknown."""

    shared_bytes: int = 0


def plan(job: Resolved, gpus: Sequence[Gpu], model: ModelSize | None) -> list[RolePlan]:
    """Without `gpus`, the plan for the CPU. Raises ConfigError if there are too few."""
    sections, on_gpu = job.sections, bool(gpus)
    placement = place(sections, gpus or [Gpu("")] * devices_needed(sections))
    devices, needs = placement.engines | placement.trainers, estimates(job, model, on_gpu=on_gpu)
    roles = [RolePlan(name, own if on_gpu else (), needs[name]) for name, own in devices.items()]
    if model is not None:
        roles.append(RolePlan("other roles", (), OTHER_ROLES, shared_bytes(job, model, on_gpu)))
    return roles


def roles_on(
    member: SurveyedNode,
    layout: ClusterLayout,
    estimates: dict[str, Memory | None],
    model: ModelSize | None,
) -> list[RolePlan]:
    job, spread, roles = layout.resolved, layout.spread, []
    assert spread is not None
    on_gpu = job.sections.job.use_gpus
    for role, nodes in spread.nodes.items():
        if member.node.name in nodes:
            needs = estimates[role]
            gpus = member.gpus[: spread.devices[role]] if on_gpu else ()
            roles.append(RolePlan(role, gpus, needs.part(len(nodes)) if needs else None))
    if model is None:
        return roles
    if roles and (shared := shared_bytes(job, model, on_gpu)):
        roles.append(RolePlan("weight server", shared_bytes=shared))
    if member is layout.members[0]:
        roles.append(RolePlan("other roles", memory=OTHER_ROLES))
    return roles


def estimates(job: Resolved, model: ModelSize | None, *, on_gpu: bool) -> dict[str, Memory | None]:
    """The memory of each engine, replica group and standby."""
    group = _replica_group(job, model, on_gpu) if model else None
    found = dict.fromkeys(trainer_names(job.sections), group)
    for slot, engines in enumerate(slot_groups(job.sections.rollout)):
        size = _served_model(engines, model) if model else None
        found[f"engine-{slot}"] = memory.engine(job, engines, size, on_gpu=on_gpu) if size else None
    return found


def _replica_group(job: Resolved, model: ModelSize, on_gpu: bool) -> Memory:
    rank = memory.trainer_rank(job, model, on_gpu=on_gpu)
    ranks = job.sections.fault_tolerance.ranks_per_group
    return Memory(rank.device, {name: ranks * size for name, size in rank.host.items()})


def _served_model(group: EngineGroup, policy: ModelSize) -> ModelSize | None:
    return policy if takes_versions(group) else size_of(Path(group.model))


def size_of(folder: Path) -> ModelSize | None:
    with contextlib.suppress(ModelConfigError, OSError):  # SGLang serves more families
        return ModelSize.of(read_architecture(folder), carried=carried_parameters(folder))
    return None


def policy_size(job: Resolved) -> ModelSize | None:
    """For a job that has its model. Raises ConfigError."""
    size = size_of(folder := model_folder(job))
    if size is None or (lora := job_lora(job, folder)) is None:
        return size
    return replace(size, adapter=lora.parameters)


def shared_bytes(job: Resolved, model: ModelSize, on_gpu: bool) -> int:
    """The versions that the weight servers hold."""
    rollout = job.sections.rollout
    on_disk = rollout.weight_transport == "disk" or rollout.external_urls
    if on_disk or debug_mode(rollout) is not DebugMode.NONE:
        return 0
    return shared_memory_bytes(job, model.published, on_cpu=not on_gpu)


def render(roles: Sequence[RolePlan]) -> list[str]:
    rows: list[tuple[str, ...]] = [("role", "GPUs", *SIZES)]
    for role in roles:
        rows.append((role.name, ",".join(gpu.id[:12] for gpu in role.gpus) or "-", *sizes(role)))
    rows.append(("total", "", "", _gib(_host(roles)), _gib(_shared(roles)), ""))
    return table(rows if any(role.memory for role in roles) else [row[:2] for row in rows[:-1]])


def sizes(role: RolePlan) -> tuple[str, ...]:
    """The cells under `SIZES`."""
    needs = role.memory or Memory()
    return *map(_gib, (needs.device_bytes, needs.host_bytes, role.shared_bytes)), _details(role)


def table(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def _details(role: RolePlan) -> str:
    needs, capacity = role.memory, _capacity(role)
    if isinstance(needs, EngineMemory) and capacity:
        tokens = needs.cache_tokens(capacity)
        return f"grows to {needs.static_fraction:.0%} of the GPU, to cache {tokens:,} tokens"
    return ""


def local_shortfalls(job: Resolved, roles: Sequence[RolePlan]) -> Iterator[str]:
    yield from shortfalls(job, roles)
    yield from _host_shortfalls(roles, psutil.virtual_memory().total, "this host")


def cluster_shortfalls(layout: ClusterLayout, model: ModelSize | None) -> Iterator[str]:
    job = layout.resolved
    needs = estimates(job, model, on_gpu=job.sections.job.use_gpus)
    for member in layout.members:
        roles = roles_on(member, layout, needs, model)
        yield from shortfalls(job, roles)
        if member.memory_bytes:
            yield from _host_shortfalls(roles, member.memory_bytes, f"node {member.node.name}")


def shortfalls(job: Resolved, roles: Sequence[RolePlan]) -> Iterator[str]:
    """One message for each role that is estimated not to fit on its GPUs."""
    # A colocated role finds the other's CUDA context on its GPU.
    neighbour = GPU_CONTEXT if job.sections.rollout.placement == "colocated" else 0
    for role in roles:
        needs, capacity = role.memory, _capacity(role)
        if needs is None or not capacity:
            continue
        is_engine = isinstance(needs, EngineMemory)
        if (needed := needs.device_bytes + neighbour) > capacity:
            parts = ", ".join(f"{name} {n / GIB:.1f}" for name, n in needs.device.items())
            yield (
                f"{role.name} does not fit: it needs about {_gib(needed)} on each GPU ({parts}) "
                f"and has {_gib(capacity)}; "
                + ("raise --tp-size in rollout.engine_args" if is_engine else TRAINER_REMEDY)
            )
        elif (
            isinstance(needs, EngineMemory)
            and needs.cache_tokens(capacity) * needs.token_bytes < needs.device["KV cache"]
        ):
            yield (
                f"{role.name} does not fit: {needs.static_fraction:.0%} of {_gib(capacity)} cannot "
                "hold the weights and the KV cache of one sample; raise --mem-fraction-static or "
                "--tp-size in rollout.engine_args"
            )


def _host_shortfalls(roles: Sequence[RolePlan], host_bytes: int, host: str) -> Iterator[str]:
    """The same for a host with this much main memory."""
    if (needed := _host(roles) + _shared(roles)) > host_bytes:
        yield (
            f"the job does not fit: it needs about {_gib(needed)} of host memory, shared memory "
            f"included, and {host} has {_gib(host_bytes)}; use fewer replica groups or engines"
        )


def _capacity(role: RolePlan) -> int:
    """The memory of the role's smallest GPU, or 0 if it is unknown."""
    return min((gpu.memory_bytes or 0 for gpu in role.gpus), default=0)


def _host(roles: Sequence[RolePlan]) -> int:
    return sum(role.memory.host_bytes for role in roles if role.memory)


def _shared(roles: Sequence[RolePlan]) -> int:
    return sum(role.shared_bytes for role in roles)


def amount(size: int) -> str:
    return _gib(size) if size >= GIB else f"{size / 2**20:.1f} MiB"


def itemized(parts: Mapping[str, int]) -> str:
    listed = ", ".join(f"{name} {amount(size)}" for name, size in parts.items() if size)
    return f"{amount(sum(parts.values()))} ({listed})"


def _gib(size: int) -> str:
    return f"{size / GIB:.1f} GiB" if size else "-"
