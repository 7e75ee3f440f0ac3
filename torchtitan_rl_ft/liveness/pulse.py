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
_PR_SET_NAME = 15
_prctl = ctypes.CDLL(None).prctl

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
    if FOR_OTHERS in waits:
        return FOR_OTHERS
    return waits[0] if waits else ""


def keep_house() -> None:
    """Declare that this side thread runs whether or not its process advances, as a heartbeat does.
    Neither its code nor its use of storage then counts as work. The kernel keeps the mark, so
    activity.py sees it even while the GIL is held."""
    thread = threading.current_thread()
    if thread is not threading.main_thread():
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
    if caller[0].endswith("/_functional_collectives.py"):
        return position(*caller)
    return position(*stack[0])


def beats(progress: Callable[[], int]) -> Iterator[dict[str, Any]]:
    """Yield the pulse's fields of a `PhaseRecord` once per beat. Iterate in a separate thread.

    Args:
        progress: Returns a count that grows while the process makes progress.
    """
    keep_house()
    main = threading.main_thread().ident or 0
    works = 0
    last_count = None
    was_quiet = False
    known: set[Stack] = set()  # of the main thread, since the last progress
    while True:
        sampled, latest = _sample_for_a_beat(SAMPLES if was_quiet else 1)
        count = progress()
        waits = current_wait()
        progressed = count != last_count
        ran_new_code = bool(known and sampled[main] - known)
        if progressed or ran_new_code or _any_thread_varies(sampled):
            works += 1

        is_quiet = not progressed and not waits
        if was_quiet and is_quiet:
            known |= sampled[main]
        else:
            known = set()
        last_count = count
        was_quiet = is_quiet

        where = position_in(latest[main]) if main in latest else ""
        yield {"works": works, "waits": waits, "where": where}


def _sample_for_a_beat(samples: int) -> tuple[dict[int, set[Stack]], dict[int, Stack]]:
    sampled: dict[int, set[Stack]] = defaultdict(set)
    latest: dict[int, Stack] = {}
    for _ in range(samples):
        time.sleep(BEAT_S / samples)
        latest = _stacks()
        for thread, stack in latest.items():
            sampled[thread].add(stack)
    return sampled, latest


def _any_thread_varies(sampled: dict[int, set[Stack]]) -> bool:
    housekeepers = {thread.ident for thread in threading.enumerate() if thread in _housekeepers}
    return any(len(sampled[thread]) >= VARIED for thread in sampled.keys() - housekeepers)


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
