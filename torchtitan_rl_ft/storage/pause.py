"""A process's part in a pause: it repeats what has failed, and liveness/clock.py stands still."""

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

from torchtitan_rl_ft.storage.board import BOARD_ENV, Board, State
from torchtitan_rl_ft.storage.errors import probe, storage_failure, unless_storage_fails

T = TypeVar("T")

POLL_S = 0.25
STATE_AGE_S = 0.05
MAX_RETRY_S = 60.0
AFTERMATH_S = 5.0
"""A process that ends this soon after a pause may have met the error during it."""


class _View:
    """This process's view of its job's board."""

    def __init__(self, board: Board | None, waits: bool = True) -> None:
        self.board, self.waits = board, waits
        self._state: State | None = None
        self._read_s = -math.inf
        self._paused_s: dict[int, float] = {}  # by supervisor, because serving outlives them

    def state(self) -> State | None:
        if self.board is not None:
            now_s = time.monotonic()
            if now_s - self._read_s >= STATE_AGE_S:
                self._state, self._read_s = self.board.state(), now_s
        return self._state

    def paused_s(self, now_s: float) -> float:
        state = self.state()
        job_has_paused = state is not None and (state.cause or state.earlier_s)
        if not job_has_paused and not self._paused_s:
            return 0.0  # most jobs never pause, and every reading of the clock comes here
        if state is not None:
            self._paused_s[state.pid] = state.paused_s(now_s)
        return sum(self._paused_s.values())


_view = _View(Board(Path(os.environ[BOARD_ENV])) if BOARD_ENV in os.environ else None)
_thread = threading.local()


def follow(board: Board | None, *, waits: bool = True) -> None:
    """Use another board than that of the environment. Without `waits`, no call here blocks."""
    _view.board, _view.waits = board, waits
    _view._state, _view._read_s = None, -math.inf


def board_for(run_folder: Path) -> Board | None:
    """The board, if a supervisor watches this folder."""
    state = _view.state()
    return _view.board if state is not None and state.run_folder == str(run_folder) else None


def cause() -> str:
    """Why the job is paused. Empty if it is not."""
    state = _view.state()
    return "" if state is None else state.cause


def paused_s(now_s: float | None = None) -> float:
    """The length of all pauses so far. `now_s` is the monotonic time, if the caller has it."""
    return _view.paused_s(time.monotonic() if now_s is None else now_s)


def since_s() -> float:
    """The time since the last pause began or ended."""
    state = _view.state()
    return math.inf if state is None else time.monotonic() - state.changed_mono_s


def excuses_failure() -> bool:
    """Whether the storage may be the reason why a process has just failed."""
    if (state := _view.state()) is None:
        return False
    if state.cause or since_s() < AFTERMATH_S:
        return True
    try:
        if state.run_folder:
            probe(Path(state.run_folder))  # the supervisor may not have noticed yet
    except OSError:
        return True
    return False


def patiently(where: Path | str, operation: Callable[[], T]) -> T:
    """Return `operation()`, which reads or writes `where`. While the storage fails, pause the job
    and repeat it. The supervisor limits the wait.

    `operation` must start from scratch each time: after a failed `fsync`, the kernel may have
    dropped what was written, and a second `fsync` succeeds.
    """
    with _Attempts(where) as attempts:
        while True:
            began_s = time.monotonic()
            try:
                return operation()
            except Exception as e:
                if not (_view.waits and attempts.excused(e)):
                    raise
            if not gc.isenabled():  # as in a trainer
                gc.collect()  # on Python 3.12, the error's reference cycle can hold tensors
            # A large write that keeps failing gets a fifth of the time.
            delay_s = min(4 * (time.monotonic() - began_s), MAX_RETRY_S)
            for _ in range(1 + int(delay_s / POLL_S)):
                _sleep()


async def patiently_async(where: Path | str, operation: Callable[[], Awaitable[T]]) -> T:
    """Like `patiently`, without blocking the event loop."""
    with _Attempts(where) as attempts:
        while True:
            try:
                return await operation()
            except Exception as e:
                if not attempts.excused(e):
                    raise
            await asyncio.to_thread(time.sleep, POLL_S)  # the loop's timers may stand still


class _Attempts(contextlib.ExitStack):
    """Holds one complaint from the first failure of an operation until its end."""

    def __init__(self, where: Path | str) -> None:
        super().__init__()
        self._where = where
        self._outer = sys.exception()
        self._complained = False

    def excused(self, error: Exception) -> bool:
        why = storage_failure(error, self._outer)
        if why is None or _view.board is None or _view.board.state() is None:
            return False
        if not self._complained:
            with contextlib.suppress(OSError):  # nobody would limit the wait
                self.enter_context(_view.board.complaint(f"{self._where}: {why}"))
                self._complained = True
        return self._complained


def skippable() -> contextlib.AbstractContextManager[None]:
    """For a read that is repeated anyway. The supervisor cannot wait, so it leaves the block at a
    storage error."""
    return contextlib.nullcontext() if _view.waits else unless_storage_fails()


def waits() -> bool:
    """False in the supervisor, which must not block."""
    return _view.waits


def wait() -> None:
    """Block while the job is paused."""
    while _view.waits and cause():
        _sleep()


async def wait_async() -> None:
    while cause():
        await asyncio.sleep(POLL_S)


@contextlib.contextmanager
def while_waiting(keep_alive: Callable[[], object]) -> Generator[None]:
    """Call `keep_alive` periodically whenever this thread waits for the storage in the block."""
    outer, _thread.keep_alive = getattr(_thread, "keep_alive", None), keep_alive
    try:
        yield
    finally:
        _thread.keep_alive = outer


def _sleep() -> None:
    if (keep_alive := getattr(_thread, "keep_alive", None)) is not None:
        keep_alive()
    time.sleep(POLL_S)
