"""What a process can tell about itself while it reports no progress: whether it runs new code or
waits for others, and at which line. stalls.py judges by it.

CPU time proves nothing, because a wait for a hung GPU spins. So a thread samples the stacks. A
compiler reaches new code all the time, and a loop that spins does not.

An engine's interpreter may lack this package, so this file imports only the standard library.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import gc
import signal
import sys
import threading
import time
import traceback
import weakref
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from typing import Any

STACKS_SIGNAL = signal.SIGUSR1
"""Makes a process write the stacks of all threads to its log, even while the GIL is held."""

BEAT_S = 1.0
SAMPLES = 20
"""Samples per beat. A process that reports progress is not sampled."""

VARIED = 10
"""A thread with this many different stacks in one beat works, even if none of them is new."""

FOR_OTHERS = "others"
"""A wait for another part of the job. It also excuses the ranks that wait for this one."""

FOR_ALL = "all"
"""A wait that ends only if every rank of the group joins it."""

HOUSEKEEPER = b"rl_ft-keeper"
"""The kernel's name for a thread that has called `keep_house`."""

STDERR_FD = 2
_prctl, _PR_SET_NAME = ctypes.CDLL(None).prctl, 15

Stack = tuple[tuple[str, int, str], ...]
"""Files, lines and functions, innermost first."""

_waits: list[str] = []
_housekeepers: weakref.WeakSet[threading.Thread] = weakref.WeakSet()


@contextlib.contextmanager
def waiting(kind: str = FOR_OTHERS) -> Generator[None]:
    """Declare a wait, or rare work of unknown length. Only the fixed limits apply to it."""
    _waits.append(kind)
    try:
        yield
    finally:
        _waits.remove(kind)


def current_wait() -> str:
    """The kind of the declared wait, or "" if there is none."""
    waits = list(_waits)
    return FOR_OTHERS if FOR_OTHERS in waits else "".join(waits[:1])


def keep_house() -> None:
    """Declare that this side thread runs whether or not its process advances, as a heartbeat does.
    Neither its code nor its use of storage then counts as work. The kernel keeps the mark, so
    activity.py sees it even while the GIL is held."""
    if (thread := threading.current_thread()) is not threading.main_thread():
        _housekeepers.add(thread)
        _prctl(_PR_SET_NAME, HOUSEKEEPER, 0, 0, 0)


def offer_stacks() -> None:
    """Call this before anything announces the process: the signal kills by default."""
    faulthandler.register(STACKS_SIGNAL, file=STDERR_FD, all_threads=True)


def position(file: str, line: int | str, function: str) -> str:
    return f"{file.rpartition('-packages/')[2][-120:]}:{line} in {function[:60]}"


def position_in(stack: Stack) -> str:
    """The innermost line. A functional collective waits in torch's dispatcher, where it would look
    like any other operator, so it gets its own line."""
    callers = (f for f in stack if "/torch/_ops.py" not in f[0] and "/torch/_library/" not in f[0])
    caller = next(callers, stack[0])
    return position(*(caller if caller[0].endswith("/_functional_collectives.py") else stack[0]))


def beats(progress: Callable[[], int]) -> Iterator[dict[str, Any]]:
    """Yield the pulse's fields of a `PhaseRecord` once per beat. Iterate in a separate thread.

    Args:
        progress: Returns a count that grows while the process makes progress.
    """
    keep_house()
    main, works, count, quiet = threading.main_thread().ident or 0, 0, None, False
    known: set[Stack] = set()  # of the main thread, since the last progress
    while True:
        found: dict[int, set[Stack]] = defaultdict(set)
        latest: dict[int, Stack] = {}
        samples = SAMPLES if quiet else 1
        for _ in range(samples):
            time.sleep(BEAT_S / samples)
            latest = _stacks()
            for thread, stack in latest.items():
                found[thread].add(stack)
        before, count, waits = count, progress(), current_wait()
        is_new = bool(known and found[main] - known)
        idle = {thread.ident for thread in threading.enumerate() if thread in _housekeepers}
        is_varied = any(len(found[thread]) >= VARIED for thread in found.keys() - idle)
        works += count != before or is_new or is_varied
        was_quiet, quiet = quiet, count == before and not waits
        known = known | found[main] if was_quiet and quiet else set()
        where = position_in(latest[main]) if main in latest else ""
        yield {"works": works, "waits": waits, "where": where}


def _stacks() -> dict[int, Stack]:
    collects = gc.isenabled()
    gc.disable()  # before Python 3.11.9, a collection inside `_current_frames` can deadlock
    try:
        return {
            thread: tuple(
                (frame.f_code.co_filename, line, frame.f_code.co_name)
                for frame, line in traceback.walk_stack(top)
            )
            for thread, top in sys._current_frames().items()
        }
    finally:
        if collects:
            gc.enable()
