"""Checks that this process holds nothing that would be broken in a fork."""

from __future__ import annotations

import ctypes
import os
import time
from pathlib import Path

CUDA_DRIVER = "libcuda.so.1"
_CUDA_ERROR_NOT_INITIALIZED = 3
_THREAD_EXIT_S = 0.1


def fork_hazard() -> str | None:
    """Why a fork of this process would not work, or None."""
    if cuda_initialized():
        return "the CUDA driver is initialized"
    if _other_threads():
        # Libraries that are prepared for forks, such as OpenBLAS, stop their threads before one.
        pid = os.fork()
        if pid == 0:
            os._exit(0)
        os.waitpid(pid, 0)
        time.sleep(_THREAD_EXIT_S)
        names = _other_threads()
        if names:
            return f"other threads are running ({', '.join(names)})"
    return None


def cuda_initialized() -> bool:
    """Asks the driver, because torch only knows about its own calls."""
    try:
        driver = ctypes.CDLL(CUDA_DRIVER, mode=os.RTLD_NOLOAD)
    except OSError:  # not loaded
        return False
    return driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != _CUDA_ERROR_NOT_INITIALIZED


def _other_threads() -> list[str]:
    names = []
    for task in Path("/proc/self/task").iterdir():
        try:
            if int(task.name) != os.getpid():
                names.append((task / "comm").read_text().strip())
        except OSError:  # it has just exited
            continue
    return sorted(names)
