"""Control when freed host memory returns to the operating system."""

from __future__ import annotations

import ctypes

_M_TRIM_THRESHOLD, _M_MMAP_MAX = -1, -4  # see mallopt(3)


def keep_heap() -> None:
    """Reuse freed blocks of any size until `trim_heap`. Otherwise a CPU rank maps its logits and
    gradients anew in each step, and the page faults can take a quarter of its time. Does nothing
    with another C library than glibc."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_MMAP_MAX, 0)
        mallopt(_M_TRIM_THRESHOLD, -1)


def trim_heap() -> None:
    """Even by default, glibc keeps freed blocks of up to 32 MB, the size of most tensors. That
    suits training steps, but a one-off copy of the training state would stay resident for good.
    Does nothing with another C library."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(ctypes.c_size_t(0))
