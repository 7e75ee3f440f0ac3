"""What TorchTitan 0.3 needs to train on a machine without an accelerator.

TorchTitan takes the device type and module at import of `torchtitan.tools.utils` and has no CPU
branch. `install()` gives it a CPU device module; called before that import it is enough, called
after it (TorchTitan's own entry point imports it first) it rebinds the names in every module that
took a copy.
"""

from __future__ import annotations

import os
import resource
import socket
import sys
import types
import warnings
from collections import namedtuple
from typing import Any

import psutil
import torch
import torch._utils
import torch.distributed as dist

from torchtitan_rl_ft.base.host.gpus import ON_GPUS_ENV, expects_gpus, mask_variable
from torchtitan_rl_ft.models.platform import cuda_probe, gloo
from torchtitan_rl_ft.models.platform.patching import patch

DeviceProperties = namedtuple("DeviceProperties", ["name", "total_memory"])


class GpuUnusable(RuntimeError):
    """A restart may help, for example after the GPU has been reset."""


def refuse_fallback() -> None:
    """Raises GpuUnusable if this rank should train on a GPU, and cannot."""
    index, mask = int(os.environ.get("LOCAL_RANK", "0")), mask_variable(os.environ)
    if expects_gpus() and (problem := cuda_probe.gpu_problem(index + 1)):
        among = f" of {mask}={os.environ[mask]}" if mask in os.environ else ""
        raise GpuUnusable(
            f"torch cannot use GPU {index}{among} on {socket.gethostname()}: {problem}"
        )


def needed() -> bool:
    """Never in a job on GPUs, or a fork server that starts while they are down would pass the CPU
    on to all later ranks."""
    return ON_GPUS_ENV not in os.environ and not torch.accelerator.is_available()


def _memory_stats(device: object = None) -> dict[str, int]:
    """The peak resident memory of this process since it started."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return {"active_bytes.all.peak": peak, "reserved_bytes.all.peak": peak}


def _cpu_module() -> types.ModuleType:
    """`torch.cpu` with the functions that TorchTitan calls on `torch.cuda`."""
    module = types.ModuleType("torchtitan_rl_ft_cpu")
    module.__dict__.update({k: v for k, v in vars(torch.cpu).items() if not k.startswith("__")})
    total = psutil.virtual_memory().total
    functions: dict[str, Any] = {
        "get_device_name": lambda device=None: "CPU",
        "get_device_properties": lambda device=None: DeviceProperties("CPU", total),
        "reset_peak_memory_stats": lambda device=None: None,
        "empty_cache": lambda: None,
        "memory_stats": _memory_stats,
        # torch.cpu answers the string "cpu", which breaks barrier(device_ids=[...]).
        "current_device": lambda: 0,
        "device_count": lambda: 1,
    }
    module.__dict__.update(functions)
    return module


def _all_to_all(
    outputs: list[torch.Tensor], inputs: list[torch.Tensor], group: dist.ProcessGroup | None = None
) -> None:
    """Experts receive unequal numbers of tokens, which gloo allows only in `all_to_all_single`."""
    sizes = [output.numel() for output in outputs]
    sent = torch.cat([x.flatten() for x in inputs])
    received = sent.new_empty(sum(sizes))
    dist.all_to_all_single(received, sent, sizes, [x.numel() for x in inputs], group=group)
    for output, values in zip(outputs, received.split(sizes), strict=True):
        output.copy_(values.view_as(output))


def install() -> None:
    """Make TorchTitan run on the CPU. Does nothing where an accelerator is present; idempotent."""
    if not needed():
        return
    gloo.use_one_worker()
    patch(dist, "all_to_all", _all_to_all)
    # The router of experts asks for float32 autocast. On a CPU it keeps the model's dtype.
    warnings.filterwarnings("ignore", "In CPU autocast, but the target dtype is not supported")
    module = _cpu_module()
    patch(torch._utils, "_get_available_device_type", lambda: "cpu")
    original = torch._utils._get_device_module

    def device_module(device_type: str) -> Any:
        return module if device_type == "cpu" else original(device_type)

    patch(torch._utils, "_get_device_module", device_module)
    for name, loaded in list(sys.modules.items()):
        if name.startswith("torchtitan.") and loaded is not None:
            if hasattr(loaded, "device_type"):
                loaded.device_type = "cpu"  # type: ignore[attr-defined]
            if hasattr(loaded, "device_module"):
                loaded.device_module = module  # type: ignore[attr-defined]
            if hasattr(loaded, "_get_available_device_type"):
                loaded._get_available_device_type = lambda: "cpu"  # type: ignore[attr-defined]
                loaded._get_device_module = torch._utils._get_device_module  # type: ignore


def prepare_model(model_parts: list[torch.nn.Module]) -> None:
    """gloo has no pre-multiplied sum: make FSDP reduce with plain sums."""
    if not needed():
        return
    from torch.distributed.fsdp import FSDPModule

    for part in model_parts:
        for module in part.modules():
            if isinstance(module, FSDPModule):
                module.set_force_sum_reduction_for_comms(True)


def attention_config() -> Any:
    """Inner attention of a training model: SDPA on a CPU, FlexAttention elsewhere."""
    from torchtitan.models.common.attention import FlexAttention

    from torchtitan_rl_ft.models.platform.packed_attention import BlockwiseAttention

    if needed():
        return BlockwiseAttention.Config()
    # Micro-batches are padded to whole blocks. Compiled for any length, kernels would check their
    # bounds.
    return FlexAttention.Config(kernel_options={"IS_DIVISIBLE": True})
