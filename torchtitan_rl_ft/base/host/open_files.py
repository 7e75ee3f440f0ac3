"""Prepares this process's descriptors. The usual limit of 1,024 is too low for a connection per
request in flight."""

from __future__ import annotations

import os
import resource

ENOUGH = 1 << 20
"""Containers may allow a billion, which slows down programs that visit every descriptor."""


def raise_limit() -> int:
    """Raise the limit of this process and its future children as far as allowed, and return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < min(hard, ENOUGH):
        soft = min(hard, ENOUGH)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return soft


def fill_standard() -> None:
    """Open /dev/null as each standard stream that is closed. The next socket would otherwise get
    its number, and forks and subprocesses would take that socket for the stream."""
    nothing = os.open(os.devnull, os.O_RDWR)
    while nothing <= 2:
        os.set_inheritable(nothing, True)
        nothing = os.dup(nothing)
    os.close(nothing)
