"""`torchtitan check`: validates a job, and plans its GPUs, memory and disk."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import psutil

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.host.gpus import Gpu, assume_gpus, visible_gpus
from torchtitan_rl_ft.models.hub import is_hub_name
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.planning.disk import disk_uses
from torchtitan_rl_ft.planning.engine_options import FILL
from torchtitan_rl_ft.planning.fit import UNKNOWN_MEMORY, shortfalls
from torchtitan_rl_ft.planning.job_plan import JobPlan, Nodes
from torchtitan_rl_ft.planning.memory import GIB
from torchtitan_rl_ft.planning.step_time import allows_rdma, step_time
from torchtitan_rl_ft.planning.text import itemized, render
from torchtitan_rl_ft.preflight import host_check
from torchtitan_rl_ft.preflight.checks import check_trainer_host
from torchtitan_rl_ft.weights.transports.choice import small_memory_warning

MAX_GPUS = 4096
IMBALANCE = 3
SHORT_STEP_S = 30.0
"""In shorter steps, the costs that the estimate leaves out decide who waits."""


def machine(count: int | None, memory_gb: float | None) -> contextlib.AbstractContextManager[None]:
    """Resolve and check the job as on a host with these GPUs. Raises ConfigError."""
    if count is not None and not 0 <= count <= MAX_GPUS:
        raise ConfigError(f"--gpus must be from 0 to {MAX_GPUS}, not {count}")
    gpus = visible_gpus() if count is None else [Gpu(str(i)) for i in range(count)]
    if memory_gb is not None:
        if not 1 <= memory_gb <= 1e6:
            raise ConfigError(f"--gpu-memory-gb must be a size such as 80, not {memory_gb:g}")
        if not gpus:
            raise ConfigError("--gpu-memory-gb needs GPUs to plan for: add --gpus N")
        gpus = [replace(gpu, memory_bytes=int(memory_gb * GIB)) for gpu in gpus]
    return assume_gpus(gpus)


def show_plan(
    job: Resolved, model: ModelSize | None, say: Callable[[str], None], *, this_host: bool
) -> None:
    """Without `model`, show only the GPUs. Raises ConfigError if there are too few."""
    gpus, host_bytes = visible_gpus(), psutil.virtual_memory().total if this_host else None
    plan = JobPlan.of(job.sections).on_host(gpus, host_bytes)
    needed = plan.devices_needed
    if gpus:
        title = f"the job uses {needed} of {len(gpus)} GPUs"
    elif not job.sections.job.use_gpus:
        title = "job.use_gpus is false, so the job runs on the CPU"
    else:
        title = f"no GPU is visible, so the job runs on the CPU; --gpus {needed} plans it for GPUs"
    if model is not None:
        title += "; estimated peak memory:"
    say("\n    ".join([title, *(render(job, plan, model) if gpus or model else [])]))
    warnings = list(shortfalls(job, plan, model))
    if this_host and model is not None and (small := small_memory_warning(job, model.published)):
        warnings.append(small)
    if model is not None and not all(gpu.memory_bytes for gpu in gpus):
        warnings.append(UNKNOWN_MEMORY)
    for warning in warnings:
        say(f"warning: {warning}")
    for line in costs(job, model, gpus, {}) if model else ():
        say(line)


def costs(job: Resolved, model: ModelSize, gpus: Sequence[Gpu], nodes: Nodes) -> Iterator[str]:
    """Lines about the job's disk space, and about the time of a step on such `gpus`."""
    if sizes := {use.name: use.most for use in disk_uses(job, model) if use.most}:
        yield f"disk: up to {itemized(sizes)}"
    gpu_bytes = min((gpu.memory_bytes or 0 for gpu in gpus), default=0)
    known = job.sections.job.use_gpus and gpu_bytes
    if not (known and (time := step_time(job, model, gpu_bytes, nodes))):
        return
    yield (
        f"on H100s, with samples of {FILL:.0%} of their limit, a batch takes roughly "
        f"{time.generation_s:.0f} s to generate and {time.training_s:.0f} s to train on"
    )
    if time.transfer_s:
        link = "RDMA at 200" if allows_rdma(job) else "TCP at 25"
        yield (
            f"a version takes roughly {time.transfer_s:.0f} s to reach the engines' nodes, by "
            f"{link} Gbit/s (weights.ucx_devices)"
        )
    shorter, longer = sorted((time.generation_s, time.training_s))
    shared = job.sections.rollout.placement == "colocated"
    if not shared and longer > max(IMBALANCE * shorter, SHORT_STEP_S):
        idle, key = "trainers", "rollout.engines"
        if time.training_s > time.generation_s:
            idle, key = "engines", "fault_tolerance.ranks_per_group or replica_groups"
        yield f"warning: the {idle}' GPUs would be idle most of the time: raise {key}"


def try_host(job: Resolved, model: ModelSize, say: Callable[[str], None]) -> None:
    """Check this host as `run` does. Raises ConfigError only if the job is set up here."""
    reports = [host_check.capacity_report(job, model)]
    if not job.sections.cluster.on_ray:
        reports.append(host_check.gpu_report(job.sections.rollout))
    problems = [problem for report in reports for problem in report.problems]
    if problems and _is_set_up(job) and not check_trainer_host(job):
        raise ConfigError(problems)
    for warning in [*problems, *(warning for report in reports for warning in report.warnings)]:
        say(f"warning: {warning}")


def _is_set_up(job: Resolved) -> bool:
    model = job.sections.model.hf_assets_path
    return not model or is_hub_name(model) or os.path.exists(model)


def try_data(job: Resolved, say: Callable[[str], None], *, this_host: bool) -> None:
    """Open the data and call the reward. A missing data file is only a warning if the job is for
    another host, or if its model directory is not here yet either. Raises ConfigError."""
    from torchtitan_rl_ft.commands.preview import check_inputs  # slow to import
    from torchtitan_rl_ft.data.records import DataNotFound

    ready = this_host and _is_set_up(job)
    try:
        say(check_inputs(job, lambda warning: say(f"warning: {warning}")))
    except ConfigError as e:
        if ready or not isinstance(e.__context__, DataNotFound):
            raise
        say(f"warning: the data and the reward were not checked: {e.__context__}")
