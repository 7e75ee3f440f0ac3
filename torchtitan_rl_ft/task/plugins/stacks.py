"""Makes a process log its stack when the user's code crashes it, ends it or is late."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import sys
from collections.abc import Generator
from typing import NoReturn

from torchtitan_rl_ft.base.host import syscalls

DUMP_SIGNAL = signal.SIGRTMAX
"""Makes a worker or a template log its stack and end."""

_real_exit = os._exit
_logging: dict[int, int] = {}  # by pid, so that forked children do not log


def _exit(status: int) -> NoReturn:
    if os.getpid() in _logging:
        faulthandler.dump_traceback(2)
        status = status or _logging[os.getpid()]
    _real_exit(status)


def log_all_threads() -> None:
    """Log their stacks in one write, because all workers share the log."""
    with open(syscalls.memfd_create("stacks"), "w+", errors="replace") as buffer:
        faulthandler.dump_traceback(buffer)
        buffer.seek(0)
        with contextlib.suppress(OSError):
            os.write(2, buffer.read().encode(sys.getfilesystemencoding(), "replace"))


def log_stack_on_signals() -> None:
    """Have this process and its forks log their stacks on a crash and on DUMP_SIGNAL. Call this
    before importing a plug-in, which may bind `os._exit` with `from os import _exit`."""
    faulthandler.enable()
    faulthandler.register(DUMP_SIGNAL, file=2, chain=True)
    os._exit = _exit


@contextlib.contextmanager
def logging_stack_on_exit(in_place_of_0: int = 0) -> Generator[None]:
    """Have this process log its stack if it calls `os._exit`. `in_place_of_0` is its exit code if
    that call claims success."""
    os._exit = _exit
    _logging[pid := os.getpid()] = in_place_of_0
    try:
        yield
    finally:
        _logging.pop(pid, None)
