"""The lock by which readers keep a journal's owner from changing the files that they read.

While a reader holds it, the owner removes no batch file, and an exclusive owner only appends to the
write-ahead log. No write waits for a reader. The lock file's one byte says whether the database
file is complete without that log.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Generator
from pathlib import Path

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.liveness import clock

FILE_NAME = "readers.lock"
WAIT_S = 2.0
_POLL_S = 0.005


@contextlib.contextmanager
def reading(folder: Path, until_complete: bool = False) -> Generator[bool]:
    """Hold the lock as a reader, and yield whether the database file is complete. Continues
    without the lock after WAIT_S, because the owner may be frozen."""
    path, end_s = folder / FILE_NAME, clock.real() + WAIT_S
    if not path.exists():  # no owner has created it
        yield False
        return
    while True:
        late = clock.real() >= end_s
        with _locked(path, os.O_RDONLY, shared=True) as held:
            complete = held and path.read_bytes() == b"1"
            if late or complete or (held and not until_complete):
                yield complete
                return
        time.sleep(_POLL_S)


@contextlib.contextmanager
def excluded(folder: Path, wait_s: float = 0.0) -> Generator[bool]:
    """Keep readers out. Yields False if one is still reading after `wait_s`."""
    end_s = clock.real() + wait_s
    while True:
        with _locked(folder / FILE_NAME, os.O_RDWR | os.O_CREAT, shared=False) as held:
            if held or clock.real() >= end_s:
                yield held
                return
        time.sleep(_POLL_S)


def mark(folder: Path, *, complete: bool) -> None:
    """Raises OSError."""
    with open(os.open(folder / FILE_NAME, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:
        file.write(b"1" if complete else b"0")


@contextlib.contextmanager
def _locked(path: Path, flags: int, *, shared: bool) -> Generator[bool]:
    with contextlib.ExitStack() as stack:
        held = False
        with contextlib.suppress(OSError):  # this mount has no locks
            fd = os.open(path, flags, 0o644)
            stack.callback(os.close, fd)
            held = files.lock(fd, shared=shared)
            if held:
                stack.callback(files.unlock, fd)
        yield held
