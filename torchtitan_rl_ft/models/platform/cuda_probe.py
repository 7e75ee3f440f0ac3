"""Finds out whether torch can use the GPUs. It creates no CUDA context, so it takes no memory from
the engines or the other jobs that may hold them.

    python cuda_probe.py GPUS [--memory-saver]

It prints a JSON list: the problem or null, torch's version of CUDA, whether the problem may pass,
and the name and compute capability of each GPU.

`rollout.engine_python` runs this file by path, so it imports nothing from this package.
"""

from __future__ import annotations

import ctypes
import importlib
import json
import subprocess
import sys

import torch

OLDEST_DRIVER = {12: 525, 13: 580}
"""For each major version of CUDA."""

MIN_CAPABILITY = (8, 0)
"""bfloat16 and SGLang's kernels need it. `job/preflight/old_gpus.py`, without torch, repeats it."""

Model = tuple[str, tuple[int, int]]


def gpu_problem(count: int) -> str | None:
    """Why this process cannot compute on the last of its first `count` GPUs, or None."""
    problem, _, models = examine(count)
    for name, capability in models[-1:]:
        if capability < MIN_CAPABILITY:
            return "it is a {} of compute capability {}.{}: use {}.{} or newer".format(
                name, *capability, *MIN_CAPABILITY
            )
    return problem


def examine(count: int) -> tuple[str | None, bool, list[Model]]:
    """Why CUDA cannot use the first `count` GPUs, whether that may pass, and their models."""
    try:
        torch.cuda.init()
        found = torch.cuda.device_count()
        if found < count:
            remedy = "see `nvidia-smi`, and reset or hide the others"
            return f"it finds {found} of {count}; {remedy}", True, []
        cuda = torch.cuda
        models = [(cuda.get_device_name(i), cuda.get_device_capability(i)) for i in range(count)]
    except (RuntimeError, AssertionError, torch.cuda.DeferredCudaCallError) as e:
        error = str(e).strip().partition("\n")[0]
        remedy, may_pass = _remedy()
        return f"{remedy} ({error})", may_pass, []
    return None, False, [] if torch.version.hip else models  # ROCm has its own numbers


def _remedy() -> tuple[str, bool]:
    """Also whether the problem may pass. A new host may still be installing its driver."""
    if not (torch.version.cuda or torch.version.hip):
        return "install a build of torch for GPUs", False
    if torch.version.cuda:
        needed, offered = int(torch.version.cuda.partition(".")[0]), _drivers_cuda()
        if offered < needed:
            driver = f"the driver supports CUDA {offered}" if offered else "libcuda.so.1 is missing"
            return (
                f"it needs CUDA {needed}, but {driver}; install NVIDIA's driver "
                f"{OLDEST_DRIVER.get(needed, 'for that version')} or newer"
            ), not offered
    return "see `nvidia-smi` and the kernel's log, and reset the GPU", True


def _drivers_cuda() -> int:
    """The major version, or 0. The library also knows of a forward compatibility package."""
    version = ctypes.c_int()
    try:
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(version))
    except OSError:
        return 0
    return version.value // 1000


def memory_saver_problem() -> str | None:
    """Start a process as SGLang starts the scheduler of a colocated engine."""
    with importlib.import_module("torch_memory_saver").configure_subprocess():
        done = subprocess.run([sys.executable, "-Sc", ""], capture_output=True, text=True)
    if done.returncode == 0:
        return None
    return (
        f"colocated engines cannot load torch_memory_saver ({done.stderr.strip()}): add the folder "
        "of that library to LD_LIBRARY_PATH"
    )


if __name__ == "__main__":
    problem, may_pass, models = examine(int(sys.argv[1]))
    if problem:
        problem = f"torch {torch.__version__} cannot use the GPUs: {problem}"
    elif "--memory-saver" in sys.argv:
        problem = memory_saver_problem()
    print(json.dumps([problem, torch.version.cuda, may_pass, models]))
