"""Reads the stacks of a process on this host from outside, so that it works during a hang."""

from __future__ import annotations

import contextlib
import ctypes
import re
import signal
import stat
import time
from pathlib import Path

import psutil

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.base.liveness.pulse import STACKS_SIGNAL, position
from torchtitan_rl_ft.base.run_folder import ProcessId

STACKS_TIMEOUT_S = 3.0
LAST_TIMEOUT_S = 1.0
THAW_S = 0.02
QUIET_S = 0.2
"""A stack dump is complete once the log has not grown for this long."""

_STACK_LINES = ("Thread 0x", "Current thread 0x", "  File ", "  ...")
_TOP_FRAME = re.compile(r'first\):\n  File "(.*)", line (\S+) in (.*)')


class StacksUnavailable(Exception):
    """The rank cannot be asked for its stacks."""


class NoStacksWritten(StacksUnavailable):
    """The rank was asked, but wrote nothing in time."""


def state_of(target: ProcessId) -> str:
    """The kernel's state of the process (running, sleeping, stopped), which needs no answer."""
    try:
        return psutil.Process(target.pid).status()
    except psutil.NoSuchProcess:
        return "gone"


def read_stacks(record: PhaseRecord) -> str:
    """Make the rank dump its stacks to its log with faulthandler, and read them from there. Raises
    StacksUnavailable."""
    if state_of(record.id) == psutil.STATUS_STOPPED:
        raise StacksUnavailable(f"process {record.pid} is stopped (SIGSTOP) and cannot dump stacks")
    return _dump(record.id, STACKS_TIMEOUT_S)


def last_position(target: ProcessId) -> str:
    """Make a process that is about to be killed log its stacks, even if it is stopped. Returns the
    line of its main thread, or "" if that is unknown."""
    with contextlib.suppress(StacksUnavailable, OSError):
        tops = _TOP_FRAME.findall(_dump(target, LAST_TIMEOUT_S))
        if tops:
            return position(*tops[-1])  # faulthandler lists the main thread last
    return ""


def _dump(target: ProcessId, timeout_s: float) -> str:
    caught = re.search(rb"SigCgt:\s*(\w+)", process.proc_file(target.pid, "status"))
    if caught and not int(caught[1], 16) >> (STACKS_SIGNAL - 1) & 1:  # the signal would kill it
        raise StacksUnavailable(f"process {target.pid} does not offer its stacks")
    log = _log_of(target)
    begin = log.stat().st_size
    if target.alive() and state_of(target) == psutil.STATUS_STOPPED:
        _dump_stopped(target)
    elif not process.kill(target, STACKS_SIGNAL):
        raise StacksUnavailable(f"process {target.pid} has just ended")
    end, size, grown_s = time.monotonic() + timeout_s, begin, time.monotonic()
    while (now_s := time.monotonic()) < end:
        new = log.stat().st_size
        if new != size:
            size, grown_s = new, now_s
        elif size > begin and now_s - grown_s > QUIET_S:
            break
        time.sleep(0.02)
    with open(log, "rb") as f:
        f.seek(begin)
        lines = f.read().decode(errors="replace").splitlines()
    text = "\n".join(line for line in lines if line.startswith(_STACK_LINES))
    if not text:
        raise NoStacksWritten(f"process {target.pid} wrote no stacks to {log}")
    return text


def _dump_stopped(target: ProcessId) -> None:
    """Signal the main thread itself, or it would leave its line while another thread dumps it."""
    tgkill = getattr(ctypes.CDLL(None), "tgkill", None)
    if tgkill:  # since glibc 2.30
        tgkill(target.pid, target.pid, STACKS_SIGNAL)
    else:
        process.kill(target, STACKS_SIGNAL)
    process.kill(target, signal.SIGCONT)
    time.sleep(THAW_S)
    process.kill(target, signal.SIGSTOP)


def _log_of(target: ProcessId) -> Path:
    """The file that receives the process's stderr. That of a supervised rank is a pipe, which is
    relayed to the file of its stdout (base/storage/output.py)."""
    try:
        for path in (Path(f"/proc/{target.pid}/fd/{fd}") for fd in (2, 1)):
            if stat.S_ISREG(path.stat().st_mode):
                return path.resolve()
    except OSError as e:
        raise StacksUnavailable(f"cannot find the log of process {target.pid}: {e}") from e
    raise StacksUnavailable(f"stderr of process {target.pid} is not a file, so it cannot be read")
