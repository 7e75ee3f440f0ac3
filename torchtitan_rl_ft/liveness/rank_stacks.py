"""Reads the stacks of a rank on this host from outside, so that it works while the rank hangs."""

from __future__ import annotations

import signal
import stat
import time
from pathlib import Path

import psutil

from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.liveness.phase_file import PhaseRecord

STACKS_SIGNAL = signal.SIGUSR1
"""Makes a rank write the stacks of all threads to its log, even while the GIL is held."""


STACKS_TIMEOUT_S = 3.0
QUIET_S = 0.2
"""A stack dump is complete once the log has not grown for this long."""

_STACK_LINES = ("Thread 0x", "Current thread 0x", "  File ", "  ...")


class StacksUnavailable(Exception):
    """The rank cannot be asked for its stacks."""


class NoStacksWritten(StacksUnavailable):
    """The rank was asked, but wrote nothing in time."""


def state_of(record: PhaseRecord) -> str:
    """The kernel's state of the process (running, sleeping, stopped), which needs no answer."""
    try:
        return psutil.Process(record.pid).status()
    except psutil.NoSuchProcess:
        return "gone"


def read_stacks(record: PhaseRecord, signum: signal.Signals) -> str:
    """Make the rank dump its stacks to its log with faulthandler, and read them from there. Raises
    StacksUnavailable."""
    if state_of(record) == psutil.STATUS_STOPPED:
        raise StacksUnavailable(f"process {record.pid} is stopped (SIGSTOP) and cannot dump stacks")
    log = _log_of(record)
    begin = log.stat().st_size
    if not process.kill(record.id, signum):
        raise StacksUnavailable(f"process {record.pid} has just ended")
    end, size, grown_s = time.monotonic() + STACKS_TIMEOUT_S, begin, time.monotonic()
    while (now_s := time.monotonic()) < end:
        if (new := log.stat().st_size) != size:
            size, grown_s = new, now_s
        elif size > begin and now_s - grown_s > QUIET_S:
            break
        time.sleep(0.02)
    with open(log, "rb") as f:
        f.seek(begin)
        lines = f.read().decode(errors="replace").splitlines()
    text = "\n".join(line for line in lines if line.startswith(_STACK_LINES))
    if not text:
        raise NoStacksWritten(f"process {record.pid} wrote no stacks to {log}")
    return text


def _log_of(record: PhaseRecord) -> Path:
    """The file that receives the process's stderr. That of a supervised rank is a pipe, which is
    relayed to the file of its stdout (storage/output.py)."""
    try:
        for path in (Path(f"/proc/{record.pid}/fd/{fd}") for fd in (2, 1)):
            if stat.S_ISREG(path.stat().st_mode):
                return path.resolve()
    except OSError as e:
        raise StacksUnavailable(f"cannot find the log of process {record.pid}: {e}") from e
    raise StacksUnavailable(f"stderr of process {record.pid} is not a file, so it cannot be read")
