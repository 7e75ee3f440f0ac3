"""What the kernel can tell about a process that reports no progress, even while its GIL is held."""

from __future__ import annotations

import contextlib
import os
import re
from dataclasses import dataclass

import psutil

from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.liveness import pulse
from torchtitan_rl_ft.run_folder import ProcessId

BUSY_SHARE = 0.05
"""The least share of a core that counts as work. An idle process uses less than a fifth of it."""

MAIN_BYTES_PER_S = 2**12
BYTES_PER_S = 2**18
"""The slowest transfer that counts. Other threads than the main one also write heartbeats."""

_INTERRUPTIBLE_IN_STORAGE = re.compile(rb"request_wait_answer|_*fuse_(?!dev)|ptlrpc_|ldlm_")
"""The kernel functions in which FUSE and Lustre wait for their server in state S."""

_GPU_FILES = ("/dev/nvidia", "/dev/kfd", "/dev/dri/")


@dataclass(frozen=True, kw_only=True)
class Activity:
    """The state of a process, and counters since its start."""

    stopped: bool = False  # by a signal
    in_storage: bool = False  # a working thread waits for a file system, as in `fsync`
    housekeeping: frozenset[tuple[int, int]] = frozenset()
    """Such waits of threads that keep house (pulse.py): the thread, and its count of waits."""

    running_s: float = 0.0  # the main thread was on a CPU
    queued_s: float = 0.0  # it waited for one
    children_s: float = 0.0  # CPU time of its descendants
    main_bytes: int = 0  # read and written by the main thread
    all_bytes: int = 0
    resident_bytes: int = 0

    def moved_data(self, before: Activity, seconds: float) -> bool:
        """Memory that grows counts, because mapped files and sockets have no counter."""
        grown = max(0, self.resident_bytes - before.resident_bytes)
        return (
            self.main_bytes - before.main_bytes > MAIN_BYTES_PER_S * seconds
            or self.all_bytes - before.all_bytes + grown > BYTES_PER_S * seconds
        )

    def awaits_storage(self, before: Activity) -> bool:
        """A heartbeat waits for a network volume all the time. It counts only if one wait lasts
        from reading to reading: the server then stalls, and the process cannot report its work."""
        return self.in_storage or not self.housekeeping.isdisjoint(before.housekeeping)

    def children_worked(self, before: Activity, seconds: float) -> bool:
        return self.children_s - before.children_s > BUSY_SHARE * seconds

    def was_runnable(self, before: Activity, seconds: float) -> bool:
        runnable_s = self.running_s + self.queued_s - before.running_s - before.queued_s
        return runnable_s > BUSY_SHARE * seconds


def activity_of(target: ProcessId) -> Activity | None:
    """Returns None if the process is gone. A counter that the kernel lacks stays 0."""
    try:
        found = psutil.Process(target.pid)
        children_s = sum(found.cpu_times()[2:4])  # of those that have ended
        for child in process.descendants(target):
            with contextlib.suppress(psutil.Error):
                children_s += sum(psutil.Process(child.pid).cpu_times()[:4])
        schedstat = process.proc_file(target.pid, "schedstat").split()
        running_ns, queued_ns = schedstat[:2] if schedstat else (0, 0)
        waiting = {thread.id for thread in found.threads() if _in_storage(target.pid, thread.id)}
        keepers = {thread for thread in waiting if _keeps_house(target.pid, thread)}
        return Activity(
            stopped=found.status() == psutil.STATUS_STOPPED,
            in_storage=bool(waiting - keepers),
            housekeeping=frozenset((thread, _wait_count(target.pid, thread)) for thread in keepers),
            running_s=int(running_ns) / 1e9,
            queued_s=int(queued_ns) / 1e9,
            children_s=children_s,
            main_bytes=_transferred(target.pid, f"task/{target.pid}/io"),
            all_bytes=_transferred(target.pid, "io"),
            resident_bytes=found.memory_info().rss,
        )
    except psutil.Error:
        return None


def _in_storage(pid: int, thread: int) -> bool:
    """Most such waits are uninterruptible: state D, or I on Lustre."""
    stat = process.proc_file(pid, f"task/{thread}/stat")
    kernel_function = process.proc_file(pid, f"task/{thread}/wchan")
    state = stat.rpartition(b") ")[2][:1]
    if state in (b"D", b"I"):
        return not _in_gpu_driver(pid, thread)
    return bool(_INTERRUPTIBLE_IN_STORAGE.match(kernel_function))


def _in_gpu_driver(pid: int, thread: int) -> bool:
    """Whether the first argument of its system call is a GPU's file. False if that is hidden."""
    try:
        fd = int(process.proc_file(pid, f"task/{thread}/syscall").split()[1], 16)
        return os.readlink(f"/proc/{pid}/fd/{fd}").startswith(_GPU_FILES)
    except (IndexError, ValueError, OSError):
        return False


def _keeps_house(pid: int, thread: int) -> bool:
    """A forked child inherits the name for its main thread."""
    name = process.proc_file(pid, f"task/{thread}/comm").rstrip()
    return name == pulse.HOUSEKEEPER and thread != pid


def _wait_count(pid: int, thread: int) -> int:
    status = process.proc_file(pid, f"task/{thread}/status")
    return sum(map(int, re.findall(rb"\nvoluntary_ctxt_switches:\s*(\d+)", status)))


def _transferred(pid: int, file: str) -> int:
    return sum(map(int, re.findall(rb"[rw]char: (\d+)", process.proc_file(pid, file))))
