"""Return freed host memory to the operating system."""

from __future__ import annotations

import ctypes


def trim_heap() -> None:
    """glibc keeps freed blocks of up to 32 MB, the size of most tensors, for reuse. That suits
    training steps, but a one-off copy of the training state would stay resident for good. Does
    nothing with another C library."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))
