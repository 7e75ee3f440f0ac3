"""Lets a process wait out failing storage, and tells it whether the job is paused.

Code that must not lose a read or write wraps it in `patiently`. At a storage error, that posts a
*complaint* on the job's board (board.py), which is a folder in shared memory, and repeats the
operation until it succeeds. The supervisor (supervisor/storage_watch.py) sees the complaint and
declares a *pause* on the board. During a pause, the clock of all time limits
(base/liveness/clock.py) stands still. The supervisor ends the job if the pause lasts too long.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import math
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Generator
from pathlib import Path
from typing import TypeVar

from torchtitan_rl_ft.base.storage.board import BOARD_ENV, Board, State
from torchtitan_rl_ft.base.storage.errors import probe, storage_failure, unless_storage_fails

T = TypeVar("T")

POLL_S = 0.25
STATE_AGE_S = 0.05
"""How long a reading of the board is reused, because every call of the clock needs the board's
pause state."""

MAX_RETRY_S = 60.0
"""The longest delay before a failed operation is repeated."""

AFTERMATH_S = 5.0
"""A process that fails within this time after a storage pause is not charged to its restart budget,
because it may have met its error during the pause."""


class _View:
    """This process's cached view of its job's board, the shared folder that announces pauses."""

    def __init__(self, board: Board | None, waits: bool = True) -> None:
        self.board, self.waits = board, waits
        self._state: State | None = None
        self._read_s = -math.inf
        self._paused_s: dict[int, float] = {}
        """The paused time under each supervisor, by its pid. Serving outlives a supervisor, and its
        clock must not jump when the next job brings a new board."""

    def state(self) -> State | None:
        """Return the board's state, or None if no supervisor watches the storage."""
        if self.board is not None:
            now_s = time.monotonic()
            if now_s - self._read_s >= STATE_AGE_S:
                self._state, self._read_s = self.board.state(), now_s
        return self._state

    def paused_s(self, now_s: float) -> float:
        """Return the total length of all pauses that this process has seen, up to `now_s`."""
        state = self.state()
        job_has_paused = state is not None and (state.cause or state.earlier_s)
        if not job_has_paused and not self._paused_s:
            # This is the fast path: most jobs never pause, and every reading of the clock comes
            # here.
            return 0.0
        if state is not None:
            self._paused_s[state.pid] = state.paused_s(now_s)
        return sum(self._paused_s.values())


_view = _View(Board(Path(os.environ[BOARD_ENV])) if BOARD_ENV in os.environ else None)
_thread = threading.local()


def follow(board: Board | None, *, waits: bool = True) -> None:
    """Make this process use `board` instead of the one that its environment names, or no board at
    all.

    With `waits=False`, `patiently` and `wait` never block. The supervisor needs that, because it
    must stay responsive during a pause.
    """
    _view.board, _view.waits = board, waits
    _view._state, _view._read_s = None, -math.inf


def board_for(run_folder: Path) -> Board | None:
    """Return this process's board if its supervisor watches `run_folder`, and otherwise None."""
    state = _view.state()
    return _view.board if state is not None and state.run_folder == str(run_folder) else None


def cause() -> str:
    """Return why the job is paused, or "" if it is not."""
    state = _view.state()
    return "" if state is None else state.cause


def paused_s(now_s: float | None = None) -> float:
    """Return the total length of all pauses so far, including one that is still going on.

    A caller that has just read the monotonic clock can pass the reading as `now_s`.
    """
    return _view.paused_s(time.monotonic() if now_s is None else now_s)


def since_s() -> float:
    """Return the time since a pause last began or ended, or infinity if there has been none."""
    state = _view.state()
    return math.inf if state is None else time.monotonic() - state.changed_mono_s


def excuses_failure() -> bool:
    """Return whether failing storage may be the reason why a process has just failed.

    Such a failure counts neither against the process's restart budget nor against its node.
    """
    state = _view.state()
    if state is None:
        return False
    if state.cause or since_s() < AFTERMATH_S:
        return True
    try:
        if state.run_folder:
            # Test the storage directly, because the supervisor may not have noticed its failure
            # yet.
            probe(Path(state.run_folder))
    except OSError:
        return True
    return False


def patiently(where: Path | str, operation: Callable[[], T]) -> T:
    """Run `operation` and return its result. While the storage fails, pause the job and try again.

    Other errors are raised at once. So is a storage error if no supervisor watches the storage,
    because only the supervisor limits the wait, or if this process must not block (see `follow`).

    Args:
        where: The path that the operation reads or writes, for the message to the user.
        operation: It must start from scratch each time. After a failed `fsync`, the kernel may have
            dropped the written data, and a second `fsync` would succeed all the same.
    """
    with _Attempts(where) as attempts:
        while True:
            began_s = time.monotonic()
            try:
                return operation()
            except Exception as e:
                if not (_view.waits and attempts.excused(e)):
                    raise
            # A trainer turns automatic garbage collection off. On Python 3.12, the error's
            # reference cycle could then keep tensors alive.
            if not gc.isenabled():
                gc.collect()
            # Wait four times as long as the attempt took, so that a large write which keeps failing
            # runs only a fifth of the time.
            delay_s = min(4 * (time.monotonic() - began_s), MAX_RETRY_S)
            for _ in range(1 + int(delay_s / POLL_S)):
                _sleep()


async def patiently_async(where: Path | str, operation: Callable[[], Awaitable[T]]) -> T:
    """Like `patiently` for an async operation, without blocking the event loop."""
    with _Attempts(where) as attempts:
        while True:
            try:
                return await operation()
            except Exception as e:
                if not attempts.excused(e):
                    raise
            # Sleep in a thread, because the event loop's timers may stand still during the pause.
            await asyncio.to_thread(time.sleep, POLL_S)


class _Attempts(contextlib.ExitStack):
    """Keeps one complaint, which asks the supervisor to pause the job, on the board from an
    operation's first storage error until the block ends."""

    def __init__(self, where: Path | str) -> None:
        super().__init__()
        self._where = where
        self._outer = sys.exception()
        self._complained = False

    def excused(self, error: Exception) -> bool:
        """Return whether the operation should be repeated after `error`, and post the complaint if
        so.

        The operation is repeated only after a storage error, and only if a supervisor will see the
        complaint.
        """
        why = storage_failure(error, self._outer)
        if why is None or _view.board is None or _view.board.state() is None:
            return False
        if not self._complained:
            # If the complaint cannot be posted, nobody would limit the wait, so the operation is
            # not repeated.
            with contextlib.suppress(OSError):
                self.enter_context(_view.board.complaint(f"{self._where}: {why}"))
                self._complained = True
        return self._complained


def skippable() -> contextlib.AbstractContextManager[None]:
    """Return a context for a poll that may be skipped, because it is repeated soon anyway.

    In the supervisor, which must not wait for storage, a storage error ends the block silently. In
    any other process, the context does nothing.
    """
    return contextlib.nullcontext() if _view.waits else unless_storage_fails()


def waits() -> bool:
    """Return whether this process may block during a pause. Only the supervisor may not."""
    return _view.waits


def wait() -> None:
    """Block while the job is paused. In the supervisor, return at once."""
    while _view.waits and cause():
        _sleep()


async def wait_async() -> None:
    while cause():
        await asyncio.sleep(POLL_S)


@contextlib.contextmanager
def while_waiting(keep_alive: Callable[[], object]) -> Generator[None]:
    """Within the block, call `keep_alive` periodically whenever this thread waits for the storage.

    A group's first rank uses this to keep the group's other ranks from timing out while they wait
    for that rank.
    """
    outer, _thread.keep_alive = getattr(_thread, "keep_alive", None), keep_alive
    try:
        yield
    finally:
        _thread.keep_alive = outer


def _sleep() -> None:
    keep_alive = getattr(_thread, "keep_alive", None)
    if keep_alive is not None:
        keep_alive()
    time.sleep(POLL_S)
