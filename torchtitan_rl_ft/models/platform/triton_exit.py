"""Keeps Triton's report of leaked objects out of a process's last lines.

After `gc.freeze`, the exit no longer collects Triton's modules. Its bindings then print about 40
lines, and have no switch for that. Collecting them after all would add a second to each exit.

Like sglang_server.py, this file imports nothing from this package.
"""

from __future__ import annotations

import atexit
import os
import sys


def hide_leak_report() -> None:
    """Call this in a process that freezes its objects, and may import Triton."""
    atexit.register(_discard_c_stream)


def _discard_c_stream() -> None:
    """Replace only the C library's `stderr`. Python, faulthandler and C++ streams keep theirs."""
    if "triton" not in sys.modules:
        return
    import ctypes

    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    nowhere = libc.fopen(os.fsencode(os.devnull), b"w")
    if nowhere:
        ctypes.c_void_p.in_dll(libc, "stderr").value = nowhere
