"""Records the plug-in calls in progress, so that a crash can be traced to them afterwards.

Each process keeps two files in the run's `plugins/` folder and removes them on an orderly exit:
`ID.calls` has a fixed-size slot per call, and `ID.stack` receives faulthandler's output.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.plugins.stacks import intercept_exit, real_exit
from torchtitan_rl_ft.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.storage import pause
from torchtitan_rl_ft.storage.errors import unless_storage_fails

SLOT_BYTES = 64


@dataclass(frozen=True)
class Crash:
    calls: set[str]
    """Keys of the calls that were in progress."""

    dump: str
    """The stacks of all threads. Empty if the process had no chance to write them (SIGKILL)."""


def plugins_folder(run: RunFolder) -> Path:
    return run.path / "plugins"


def died_in_call(run: RunFolder, process: ProcessId) -> bool:
    """True if the ended process was inside a reward or filter. Its exit code then means nothing."""
    return bool(_read(_path(run, process, "calls")).split())


def take_crashes(run: RunFolder) -> Iterator[Crash]:
    """Read and remove the files of dead processes."""
    for calls in plugins_folder(run).glob("*-*.calls"):
        pid, _, start_time = calls.stem.partition("-")
        if ProcessId(int(pid), float(start_time)).alive():
            continue
        stack = calls.with_suffix(".stack")
        crash = Crash(set(_read(calls).split()), _read(stack))
        stack.unlink(missing_ok=True)
        calls.unlink(missing_ok=True)
        yield crash


class CallLog:
    """The files of this process. Takes over faulthandler and `os._exit` until it is closed."""

    def __init__(self, run: RunFolder) -> None:
        """Raises OSError."""
        plugins_folder(run).mkdir(parents=True, exist_ok=True)
        self._undo = contextlib.ExitStack()
        self._calls = self._open(run, "calls")
        self._stack = self._open(run, "stack", os.O_APPEND)
        self._slots = 0
        self._free: list[int] = []
        if faulthandler.is_enabled() and sys.__stderr__ is not None:
            self._undo.callback(faulthandler.enable, sys.__stderr__)
        self._undo.callback(faulthandler.disable)
        self._undo.callback(self.disarm)
        faulthandler.enable(self._stack)
        self._undo.enter_context(intercept_exit(self._on_exit))
        closed = threading.Event()
        self._undo.callback(closed.set)
        threading.Thread(target=self._disarm_in_pauses, args=[closed], daemon=True).start()

    def begin(self, key: str) -> int:
        """Returns the slot to pass to `end`."""
        if not self._free:
            self._free.append(self._slots)
            self._slots += 1
        slot = self._free.pop()
        self._write(slot, key)
        return slot

    def end(self, slot: int) -> None:
        self._write(slot, "")
        self._free.append(slot)

    def arm(self, limit_s: float) -> None:
        """Write the stacks and exit unless armed again or disarmed in time. Needs no GIL."""
        with contextlib.suppress(OSError):  # a forked child that crashed writes here too
            os.ftruncate(self._stack, 0)
        faulthandler.dump_traceback_later(limit_s, exit=True, file=self._stack)

    def disarm(self) -> None:
        faulthandler.cancel_dump_traceback_later()

    def _disarm_in_pauses(self, closed: threading.Event) -> None:
        """The timer that calls `arm` again stands still while the job waits for its storage."""
        while not closed.wait(pause.POLL_S):
            if pause.cause():
                self.disarm()

    def abort(self, cause: str) -> NoReturn:
        """Write `cause` and the stacks, and end the process."""
        with contextlib.suppress(OSError):
            os.write(self._stack, f"{cause}\n".encode())
        faulthandler.dump_traceback(self._stack)
        real_exit(ExitCode.FAILED)

    def close(self) -> None:
        with unless_storage_fails():
            self._undo.close()
        self._calls = self._stack = -1  # a call may end later

    def _on_exit(self, status: int) -> None:
        if len(self._free) < self._slots:
            self.abort(f"os._exit({status})")

    def _open(self, run: RunFolder, suffix: str, flags: int = 0) -> int:
        path = _path(run, ProcessId.current(), suffix)
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | flags, 0o644)
        self._undo.callback(path.unlink, missing_ok=True)
        self._undo.callback(os.close, fd)
        return fd

    def _write(self, slot: int, key: str) -> None:
        # No fsync: the page cache outlives the process. A full disk must not fail the call.
        with contextlib.suppress(OSError):
            os.pwrite(self._calls, key.encode().ljust(SLOT_BYTES), slot * SLOT_BYTES)


def _path(run: RunFolder, process: ProcessId, suffix: str) -> Path:
    return plugins_folder(run) / f"{process.pid}-{process.start_time:.3f}.{suffix}"


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
