"""`torchtitan check`: validates a job, and plans its GPUs and memory."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from dataclasses import replace

from torchtitan_rl_ft.config.derived.memory import GIB
from torchtitan_rl_ft.config.derived.placement import devices_needed
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.host.gpus import Gpu, assume_gpus, visible_gpus
from torchtitan_rl_ft.models.hub import is_hub_name
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.roles import plan
from torchtitan_rl_ft.weights.transports.choice import small_memory_warning

MAX_GPUS = 4096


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
    gpus, needed = visible_gpus(), devices_needed(job.sections)
    roles = plan.plan(job, gpus, model)
    if gpus:
        title = f"the job uses {needed} of {len(gpus)} GPUs"
    elif not job.sections.job.use_gpus:
        title = "job.use_gpus is false, so the job runs on the CPU"
    else:
        title = f"no GPU is visible, so the job runs on the CPU; --gpus {needed} plans it for GPUs"
    if model is not None:
        title += "; estimated peak memory:"
    say("\n    ".join([title, *(plan.render(roles) if gpus or model else [])]))
    warnings = list((plan.local_shortfalls if this_host else plan.shortfalls)(job, roles))
    if this_host and model is not None and (small := small_memory_warning(job, model.parameters)):
        warnings.append(small)
    if model is not None and not all(gpu.memory_bytes for gpu in gpus):
        warnings.append(plan.UNKNOWN_MEMORY)
    for warning in warnings:
        say(f"warning: {warning}")


def try_data(job: Resolved, say: Callable[[str], None], *, this_host: bool) -> None:
    """Open the data and call the reward. A missing data file is only a warning if the job is for
    another host, or if its model directory is not here yet either. Raises ConfigError."""
    from torchtitan_rl_ft.commands.preview import check_inputs  # slow to import
    from torchtitan_rl_ft.data.records import DataNotFound

    model = job.sections.model.hf_assets_path
    ready = this_host and (not model or is_hub_name(model) or os.path.exists(model))
    try:
        say(check_inputs(job, lambda warning: say(f"warning: {warning}")))
    except ConfigError as e:
        if ready or not isinstance(e.__context__, DataNotFound):
            raise
        say(f"warning: the data and the reward were not checked: {e.__context__}")
