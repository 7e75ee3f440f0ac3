"""Lets a process report once a second whether it works or waits, and at which source line.

This report is the process's *pulse*. It covers the time in which the process reports no progress of
its own, and stalls.py uses it to tell long work from a hang.

CPU time proves nothing here, because a process that waits for a hung GPU spins. So a thread samples
the Python stacks instead: `torch.compile` reaches new code all the time, while a spinning loop does
not.

An engine's interpreter may lack this package, so this file imports only the standard library.
"""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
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
"""The signal that makes a process write the stacks of all its threads to its log. It works even
while the GIL is held."""

BEAT_S = 1.0
"""The time between two pulses."""

SAMPLES = 20
"""How often the stacks are sampled per beat while the process reports neither progress nor a wait.
At other times they are sampled once per beat."""

VARIED = 10
"""A thread that shows this many different stacks within one beat counts as working, even if all of
them were seen before."""

FOR_OTHERS = "others"
"""The kind of wait in which a process waits for another part of the job. Meanwhile no rank of the
process's group counts as stalled, because the other ranks wait for this one."""

FOR_ALL = "all"
"""The kind of wait that ends only when every rank of the group has joined it. It keeps the group
from counting as stalled only if all ranks are waiting."""

HOUSEKEEPER = b"rl_ft-keeper"
"""The name that `keep_house` gives a thread in the kernel, by which activity.py recognizes it."""

STDERR_FD = 2
_PR_SET_NAME = 15
_prctl = ctypes.CDLL(None).prctl

Stack = tuple[tuple[str, int, str], ...]
"""A thread's call stack: the file, line and function of each frame, innermost first."""

_waits: list[str] = []
_housekeepers: weakref.WeakSet[threading.Thread] = weakref.WeakSet()


@contextlib.contextmanager
def waiting(kind: str = FOR_OTHERS) -> Generator[None]:
    """Declare that the block waits, or does rare work of unknown length.

    Meanwhile the limits that stalls.py learns for finding hangs do not apply. The fixed time limit
    of each phase (phase_limits.py) still does.
    """
    _waits.append(kind)
    try:
        yield
    finally:
        _waits.remove(kind)


def current_wait() -> str:
    """Return the kind of wait that this process has declared, or "" if it has declared none.

    If several waits are open, `FOR_OTHERS` takes precedence.
    """
    waits = list(_waits)
    if FOR_OTHERS in waits:
        return FOR_OTHERS
    return waits[0] if waits else ""


def keep_house() -> None:
    """Mark the calling thread as one that runs whether or not its process advances, like a
    heartbeat.

    Neither the code that such a thread runs nor its use of storage counts as work. The mark is also
    stored as the thread's name in the kernel, so that activity.py sees it even while the GIL is
    held. A call from the main thread does nothing.
    """
    thread = threading.current_thread()
    if thread is not threading.main_thread():
        _housekeepers.add(thread)
        _prctl(_PR_SET_NAME, HOUSEKEEPER, 0, 0, 0)


def offer_stacks() -> None:
    """Make this process write its stacks to stderr when it receives `STACKS_SIGNAL`.

    Call this before the process becomes known to a watcher, because the signal kills by default.
    """
    faulthandler.register(STACKS_SIGNAL, file=STDERR_FD, all_threads=True)


def position(file: str, line: int | str, function: str) -> str:
    """Format a source line for messages, as "file:line in function", with long names shortened."""
    return f"{file.rpartition('-packages/')[2][-120:]}:{line} in {function[:60]}"


def position_in(stack: Stack) -> str:
    """Return the source line that best says where a thread is, which is usually its innermost
    frame.

    A functional collective waits inside torch's dispatcher, where it would look like any other
    operator. In that case this returns the collective's own line, so that the rank is seen to be
    waiting for its peers.
    """
    callers = (f for f in stack if "/torch/_ops.py" not in f[0] and "/torch/_library/" not in f[0])
    caller = next(callers, stack[0])
    if caller[0].endswith("/_functional_collectives.py"):
        return position(*caller)
    return position(*stack[0])


def beats(progress: Callable[[], int]) -> Iterator[dict[str, Any]]:
    """Yield this process's pulse once per beat, forever. Iterate in a separate thread.

    Args:
        progress: Returns a count that grows while the process makes progress.

    Yields: Three fields of a `PhaseRecord`. `works` counts the beats with any sign of work, `waits`
    is the kind of the declared wait, and `where` is the main thread's source line.
    """
    keep_house()
    main = threading.main_thread().ident or 0
    works = 0
    last_count = None
    was_quiet = False
    # These are the stacks that the main thread has shown since the last progress or wait. A stack
    # that is not among them shows that the thread runs new code, and so is working.
    known: set[Stack] = set()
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
    """Sample all threads for one beat. Return each thread's distinct stacks, and its last stack."""
    sampled: dict[int, set[Stack]] = defaultdict(set)
    latest: dict[int, Stack] = {}
    for _ in range(samples):
        time.sleep(BEAT_S / samples)
        latest = _stacks()
        for thread, stack in latest.items():
            sampled[thread].add(stack)
    return sampled, latest


def _any_thread_varies(sampled: dict[int, set[Stack]]) -> bool:
    """Return whether a thread, other than a housekeeping one, has shown `VARIED`
    different stacks."""
    housekeepers = {thread.ident for thread in threading.enumerate() if thread in _housekeepers}
    return any(len(sampled[thread]) >= VARIED for thread in sampled.keys() - housekeepers)


def _stacks() -> dict[int, Stack]:
    """Return the current stack of every thread, by thread id."""
    return {
        thread: tuple(
            (frame.f_code.co_filename, line, frame.f_code.co_name)
            for frame, line in traceback.walk_stack(top)
        )
        for thread, top in sys._current_frames().items()
    }
