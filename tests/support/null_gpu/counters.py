"""What this process has asked of its null GPUs."""

from __future__ import annotations

import ctypes
import functools
import operator
from dataclasses import astuple, dataclass, fields


@dataclass(frozen=True)
class Counts:
    """In the order of `Counts` in null_gpu.h. Subtract two readings to measure a piece of code."""

    launches: int = 0
    """Kernels, collectives, and copies within the device."""
    synchronizations: int = 0
    to_host: int = 0
    """Bytes."""
    to_device: int = 0
    pageable: int = 0
    """The bytes of both directions whose host memory was not pinned."""
    used: int = 0
    """Bytes of device memory."""
    peak: int = 0
    contexts: int = 0
    """A bit for each GPU on which the process has a context."""
    communicators: int = 0

    def __add__(self, other: Counts) -> Counts:
        return Counts(*map(operator.add, astuple(self), astuple(other)))

    def __sub__(self, other: Counts) -> Counts:
        return Counts(*map(operator.sub, astuple(self), astuple(other)))


@functools.cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1")


def read() -> Counts:
    return Counts(*(ctypes.c_int64 * len(fields(Counts))).in_dll(_library(), "null_gpu_counts"))


def reset_peak() -> None:
    _library().null_gpu_reset_peak()
