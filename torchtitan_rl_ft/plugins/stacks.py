"""Captures and shortens the stack of a plug-in that ends its process."""

from __future__ import annotations

import contextlib
import faulthandler
import itertools
import os
import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

MAX_FRAMES = 12
DUMP_SIGNAL = signal.SIGRTMAX
"""Makes a worker or a template log its stack and end."""

_THREAD = re.compile(r"^(?=(?:Current thread|Thread) 0x)", re.MULTILINE)
_FRAME = re.compile(r'File "(.*)", line (\S+) in (.*)')
_CALLERS = "/torchtitan_rl_ft/rewards/"
_OWN = "/torchtitan_rl_ft/plugins/"

real_exit = os._exit
_exit_hooks: dict[int, Callable[[int], None]] = {}  # by pid, so that forked children have none


def _exit(status: int) -> NoReturn:
    if hook := _exit_hooks.get(os.getpid()):
        hook(status)
    real_exit(status)


def wrap_exit() -> None:
    """Give `os._exit` the hook that Python lacks. Call this before importing a plug-in, which may
    bind the function with `from os import _exit`."""
    os._exit = _exit


@contextlib.contextmanager
def intercept_exit(before: Callable[[int], None]) -> Iterator[None]:
    """Make `os._exit` in this process call `before` with its status."""
    wrap_exit()
    _exit_hooks[os.getpid()] = before
    try:
        yield
    finally:
        _exit_hooks.pop(os.getpid(), None)


def log_stack_on_signals() -> None:
    """Have this process and its forks log their stacks on a crash and on DUMP_SIGNAL."""
    faulthandler.enable()
    faulthandler.register(DUMP_SIGNAL, file=2, chain=True)


def logging_stack_on_exit() -> contextlib.AbstractContextManager[None]:
    """Have this process log its stack if it calls `os._exit`."""
    return intercept_exit(lambda status: faulthandler.dump_traceback(2))


def summarize(dump: str) -> str:
    """One line from faulthandler's output: the cause and the plug-in's frames, innermost first."""
    header, *threads = _THREAD.split(dump)
    cause = re.sub(r"Timeout \((.*)\)!", r"blocked the process for \1", " ".join(header.split()))
    stacks = [_plugin_frames(thread) for thread in threads if _CALLERS in thread]
    # A plug-in may also crash in a thread of its own.
    stacks += [_plugin_frames(thread) for thread in threads if thread.startswith("Current")]
    frames = next(filter(None, stacks), [])
    return f"{cause} at {' <- '.join(frames[:MAX_FRAMES])}" if frames else cause


def _plugin_frames(thread: str) -> list[str]:
    frames = itertools.takewhile(lambda frame: _CALLERS not in frame[0], _FRAME.findall(thread))
    return [f"{Path(file).name}:{n} in {name}" for file, n, name in frames if _OWN not in file]
