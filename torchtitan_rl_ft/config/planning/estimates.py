"""The estimated memory of each role of a plan, on each of its hosts."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from torchtitan_rl_ft.base.host.gpus import Gpu
from torchtitan_rl_ft.config.derived.frozen_models import frozen_preview
from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.planning import engine_memory, memory, record_memory, warm_memory
from torchtitan_rl_ft.config.planning.host_copies import CopyUses
from torchtitan_rl_ft.config.planning.job_plan import Host, JobPlan, RoleSet
from torchtitan_rl_ft.config.planning.memory import Memory
from torchtitan_rl_ft.config.planning.model_sizes import size_of
from torchtitan_rl_ft.config.planning.patch_memory import kept_patch_bytes
from torchtitan_rl_ft.config.planning.shared_memory import (
    VERSIONS_HELD,
    part_held,
    shared_memory_bytes,
)
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize

OTHER_ROLES = Memory(host={"processes": 512 << 20})
"""The supervisor, lighthouse, serving and rollout, without what the user's rewards load."""


@dataclass(frozen=True)
class Load:
    """What one role takes of one host."""

    name: str
    memory: Memory | None = None
    """None if the model's size is unknown."""

    shared_bytes: int = 0
    devices: int = 0
    gpus: tuple[Gpu, ...] = ()
    note: str = ""

    @property
    def host_bytes(self) -> int:
        return self.memory.host_bytes if self.memory else 0

    @property
    def gpu_bytes(self) -> int:
        """The memory of the role's smallest GPU, or 0 if it is unknown."""
        return min((gpu.memory_bytes or 0 for gpu in self.gpus), default=0)


def role_memory(job: Resolved, roles: RoleSet, policy: ModelSize, *, on_gpu: bool) -> Memory | None:
    """Estimate one engine, replica group or standby. None for a frozen model of unknown size."""
    group = roles.group
    if group is None:
        rank = memory.trainer_rank(job, policy, on_gpu=on_gpu)
        return replace(rank, host={name: roles.ranks * size for name, size in rank.host.items()})
    model = policy if takes_versions(group) else size_of(frozen_preview(job.run_folder, group))
    return engine_memory.engine(job, group, model, on_gpu=on_gpu) if model else None


def loads(
    job: Resolved, plan: JobPlan, model: ModelSize | None
) -> Iterator[tuple[Host, list[Load]]]:
    """What runs on each host of a placed `plan`. Without `model`, only the devices."""
    on_gpu = any(host.gpus for host in plan.hosts)
    needs: dict[str, tuple[int, Memory | None]] = {}
    for roles in plan.with_devices:
        each = role_memory(job, roles, model, on_gpu=on_gpu) if model else None
        needs |= dict.fromkeys(roles.names, (roles.ranks, each))
    shared = shared_bytes(job, model, on_gpu) if model else 0
    version_bytes = shared // VERSIONS_HELD
    for host in plan.hosts:
        own = []
        for name, nodes in plan.nodes.items():
            if host.name in nodes:
                ranks, whole = needs[name]
                devices = ranks // len(nodes)
                gpus = plan.gpus.get(name, host.gpus[:devices])
                if isinstance(whole, engine_memory.EngineMemory):
                    whole = whole.on_gpus_of(Load(name, None, gpus=gpus).gpu_bytes)
                part = whole.part(len(nodes)) if whole else None
                own.append(Load(name, part, devices=devices, gpus=gpus))
        if plan.on_cluster and (held := round(shared * part_held(plan, host.name))):
            patches = 0 if job.sections.weights.uses_nixl else kept_patch_bytes(version_bytes)
            own.append(Load("weight server", Memory(host={"patches": patches}), held))
        if model and host.head:
            own.append(Load("other roles", OTHER_ROLES, 0 if plan.on_cluster else shared))
        ranks = sum(load.devices for load in own if load.name in plan.trainers.names)
        if model:
            own += _token_records(job, model, host, ranks)
        if model and ranks:
            own += _optional_copies(job, ranks * memory.state_copy(job, model), host, own)
        # After the copies, which must not give way to them.
        if model and on_gpu and (waiting := warm_memory.host_bytes(plan)):
            note = "the rows above include their CUDA contexts"
            own.append(Load("warm replacements", Memory(host={"processes": waiting}), note=note))
        yield host, own


def _token_records(job: Resolved, model: ModelSize, host: Host, ranks: int) -> list[Load]:
    """What serving, rollout and this host's trainer `ranks` hold of them, if the job needs any."""
    nbytes = ranks * record_memory.rank_bytes(job, model)
    if host.head:
        nbytes += record_memory.head_bytes(job, model)
    return [Load("token records", Memory(host={"records": nbytes}))] if nbytes else []


def _optional_copies(job: Resolved, nbytes: int, host: Host, others: list[Load]) -> list[Load]:
    """The copies of the state that trainers add where the memory is free."""
    uses = CopyUses.of(job)
    count = min(1, uses.wanted)
    if host.memory_bytes:
        free = host.memory_bytes - sum(load.host_bytes + load.shared_bytes for load in others)
        count = uses.count(nbytes, free + uses.required * nbytes)
    added = Memory(host={"copies of the state": (count - uses.required) * nbytes})
    if not uses.restarts:
        return [Load("second state copy", added)] if added.host_bytes else []
    note = ("does not fit: a restart loads the checkpoint", "1 copy", "2 copies")[count]
    if uses.required:
        note += " (the trainer's row includes one)"
    if not host.memory_bytes:
        note += "; 2 where they fit"
    return [Load("memory snapshot", added, note=note)]


def shared_bytes(job: Resolved, model: ModelSize, on_gpu: bool) -> int:
    """The versions that the weight servers of a host with engines hold."""
    if not JobPlan.of(job.sections).publishes_to_memory:
        return 0
    return shared_memory_bytes(job, model.published, on_cpu=not on_gpu)
