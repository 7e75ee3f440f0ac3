"""A plan as a table, and sizes as text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torchtitan_rl_ft.config.planning.engine_memory import EngineMemory
from torchtitan_rl_ft.config.planning.estimates import Load, loads
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.memory import GIB
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.size import ModelSize

SIZES = ("per GPU", "host", "shared", "")


def render(
    job: Resolved, plan: JobPlan, model: ModelSize | None, resource: str = "GPU"
) -> list[str]:
    """The lines of a table with each role's devices and, given `model`, its estimated memory."""
    rows: list[tuple[str, ...]] = [("node", "role", f"{resource}s", *SIZES)]
    for host, own in loads(job, plan, model):
        if plan.on_cluster and not own:
            own = [Load("-")]
        for load in own:
            devices = load.devices if plan.on_cluster else ",".join(g.id[:12] for g in load.gpus)
            if plan.on_cluster and plan.colocated and load.name in plan.trainers.names:
                devices = f"{devices} (colocated)"
            rows.append((host.name, load.name, str(devices or "-"), *_sizes(load)))
        if model and not plan.on_cluster:
            totals = sum(load.host_bytes for load in own), sum(load.shared_bytes for load in own)
            rows.append(("", "total", "", "", *map(gib, totals), ""))
    columns = slice(0 if plan.on_cluster else 1, None if model else -len(SIZES))
    return table([row[columns] for row in rows])


def _sizes(load: Load) -> tuple[str, ...]:
    needs, details = load.memory, load.note
    if isinstance(needs, EngineMemory) and load.gpu_bytes:
        fraction, tokens = needs.static_fraction(load.gpu_bytes), needs.cache_tokens(load.gpu_bytes)
        details = f"grows to {fraction:.0%} of the GPU, to cache {tokens:,} tokens"
        if needs.options.resident:
            details = f"caches {tokens:,} tokens"
        if needs.options.state_bytes:
            details += f" of {needs.most_requests(load.gpu_bytes):,.0f} requests"
        groups = needs.options.sharding.attention_groups
        if groups > 1:
            details += f" in each of {groups} attention groups"
    elif needs and needs.beside:
        details = f"stays on the GPU, beside an engine's {gib(needs.beside)}"
    on_gpu = needs.device_bytes if needs else 0
    return gib(on_gpu), gib(load.host_bytes), gib(load.shared_bytes), details


def table(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def amount(size: int) -> str:
    return gib(size) if size >= GIB else f"{size / 2**20:.1f} MiB"


def itemized(parts: Mapping[str, int]) -> str:
    listed = ", ".join(f"{name} {amount(size)}" for name, size in parts.items() if size)
    return f"{amount(sum(parts.values()))} ({listed})"


def gib(size: int) -> str:
    return f"{size / GIB:.1f} GiB" if size else "-"
