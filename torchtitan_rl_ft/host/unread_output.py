"""Tolerates a closed standard output, as in `torchtitan check FILE | head`."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Generator


@contextlib.contextmanager
def ignore_broken_pipe() -> Generator[None]:
    """Leave the block at a broken pipe, and discard all later output."""
    try:
        yield
        sys.stdout.flush()
    except BrokenPipeError:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stdout.fileno())
        os.close(nowhere)
