"""Finds out whether torch can use the GPUs. It creates no CUDA context, so it takes no memory from
the engines or the other jobs that may hold them.

    python cuda_probe.py GPUS [--memory-saver]

`rollout.engine_python` runs this file by path, so it imports nothing from this package.
"""

from __future__ import annotations

import ctypes
import importlib
import json
import re
import subprocess
import sys

import torch

OLDEST_DRIVER = {12: 525, 13: 580}
"""For each major version of CUDA."""


def gpu_problem(count: int) -> str | None:
    """Why this process cannot compute on its first `count` GPUs, or None."""
    try:
        torch.cuda.init()
        if (found := torch.cuda.device_count()) < count:
            return f"it finds {found} of {count}; see `nvidia-smi`, and reset or hide the others"
        capability = min(torch.cuda.get_device_capability(i) for i in range(count))
    except (RuntimeError, AssertionError, torch.cuda.DeferredCudaCallError) as e:
        error = str(e).strip().partition("\n")[0]
        return f"{_remedy()} ({error})"
    built = re.findall(r"sm_(\d+)(\d)", " ".join(torch.cuda.get_arch_list()))  # none on ROCm
    oldest = min(((int(major), int(minor)) for major, minor in built), default=capability)
    if capability < oldest:
        return "use GPUs of compute capability {}.{} or more, not {}.{}".format(
            *oldest, *capability
        )
    return None


def _remedy() -> str:
    if not (torch.version.cuda or torch.version.hip):
        return "install a build of torch for GPUs"
    if torch.version.cuda:
        needed, offered = int(torch.version.cuda.partition(".")[0]), _drivers_cuda()
        if offered < needed:
            driver = f"the driver supports CUDA {offered}" if offered else "libcuda.so.1 is missing"
            return (
                f"it needs CUDA {needed}, but {driver}; install NVIDIA's driver "
                f"{OLDEST_DRIVER.get(needed, 'for that version')} or newer"
            )
    return "see `nvidia-smi` and the kernel's log, and reset the GPU"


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
    if problem := gpu_problem(int(sys.argv[1])):
        problem = f"torch {torch.__version__} cannot use the GPUs: {problem}"
    elif "--memory-saver" in sys.argv:
        problem = memory_saver_problem()
    print(json.dumps([problem, torch.version.cuda]))
