"""Whether the roles of a plan fit their GPUs and hosts, and what to change if they do not."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

from torchtitan_rl_ft.config.errors import listed
from torchtitan_rl_ft.config.planning.context_degrees import flags_to_split
from torchtitan_rl_ft.config.planning.engine_memory import EngineMemory
from torchtitan_rl_ft.config.planning.estimates import Load, loads
from torchtitan_rl_ft.config.planning.job_plan import JobPlan, layout_hint
from torchtitan_rl_ft.config.planning.memory import GIB, GPU_CONTEXT, Memory
from torchtitan_rl_ft.config.planning.passes import GAPS
from torchtitan_rl_ft.config.planning.text import gib
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import Dimensions, ModelSize

UNKNOWN_MEMORY = "the GPUs' memory is unknown: add --gpu-memory-gb to see if the job fits"


class Misfit(NamedTuple):
    limit: Literal["gpu", "static fraction"]
    """What is too small: the GPU, or the part of it that an engine may fill."""

    needed: int
    """The bytes that the role needs on each GPU."""


def misfit(needs: Memory, gpu_bytes: int, *, colocated: bool) -> Misfit | None:
    """Why a role does not fit on GPUs of this size, or None if it does."""
    # A colocated role finds at least the other's CUDA context on its GPU.
    needed = needs.device_bytes + max(needs.beside, GPU_CONTEXT * colocated)
    if needed > gpu_bytes:
        return Misfit("gpu", needed)
    if isinstance(needs, EngineMemory) and not needs.holds_a_sample(gpu_bytes):
        return Misfit("static fraction", needed)
    return None


def reclaimable(needs: Memory) -> int:
    """The bytes of a trainer's gaps that its allocator frees before it would fail. It frees only
    whole pages, so half of them count."""
    return needs.device.get(GAPS, 0) // 2


def trainer_remedy(job: Resolved, model: Dimensions | None, *, adapted: bool = False) -> str:
    """The ways that are left to lower a rank's GPU memory. A run can resume with each. A job that
    has `adapted` has tried the first two by itself."""
    ways = ["lower training.local_batch_size"] * (job.get("training.local_batch_size") > 1)
    if job.get("activation_checkpoint.mode") != "full":
        ways.append('set activation_checkpoint.mode = "full"')
    ways = [] if adapted else ways
    if job.sections.rollout.is_resident:
        ways.append("set rollout.offload = true")
    ways.append("raise fault_tolerance.ranks_per_group")
    if model and (flags := flags_to_split(job, model)):
        ways.append(f"split long samples with {flags}")
    return listed(ways, "or")


def shortfalls(job: Resolved, plan: JobPlan, model: ModelSize | None) -> Iterator[str]:
    """One message for each role and host of a placed `plan` that is estimated to lack memory."""
    colocated = job.sections.rollout.placement == "colocated"
    remedy = trainer_remedy(job, model)
    for host, own in loads(job, plan, model):
        for text in filter(None, (_gpu_shortfall(load, colocated, remedy) for load in own)):
            yield text + layout_hint(job.sections)
        needed = sum(load.host_bytes + load.shared_bytes for load in own)
        if host.memory_bytes and needed > host.memory_bytes:
            where = f"node {host.name}" if plan.on_cluster else "this host"
            yield (
                f"the job does not fit: it needs about {gib(needed)} of host memory, shared memory "
                f"included, and {where} has {gib(host.memory_bytes)}; use fewer replica groups or "
                "engines"
            )


def _gpu_shortfall(load: Load, colocated: bool, remedy: str) -> str | None:
    """`remedy` is the one for a trainer."""
    needs, size = load.memory, load.gpu_bytes
    if not (needs and size and (found := misfit(needs, size, colocated=colocated))):
        return None
    if isinstance(needs, EngineMemory):
        remedy = "raise --tp-size in rollout.engine_args"
        if found.limit == "static fraction":
            fraction = needs.static_fraction(size)
            return (
                f"{load.name} does not fit: {fraction:.0%} of {gib(size)} cannot "
                "hold the weights and the KV cache of one sample; raise --mem-fraction-static or "
                "--tp-size in rollout.engine_args"
            )
    sizes = needs.device | ({"engine": needs.beside} if needs.beside else {})
    parts = ", ".join(f"{name} {n / GIB:.1f}" for name, n in sizes.items())
    verdict = "barely fits" if found.needed - reclaimable(needs) <= size else "does not fit"
    return (
        f"{load.name} {verdict}: it needs about {gib(found.needed)} on each GPU ({parts}) "
        f"and has {gib(size)}; {remedy}"
    )
