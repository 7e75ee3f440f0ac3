"""A Python without the user's variables. It forks and watches a confined process for each run.

A request of sandbox.py has the limits, and the descriptors of the run's files. Only the fork reads
those files. It writes a byte to a pipe whenever the program's clock starts anew, so what it does
before the first one does not count.
"""

from __future__ import annotations

import contextlib
import gc
import marshal
import os
import resource
import select
import shutil
import signal
import site
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import NamedTuple, NoReturn

from torchtitan_rl_ft.task.rewards.programs import confinement, harness

MAX_BYTES = 64 << 20
"""The limit on each output of a program, and on its files together."""

MAX_THREADS = 256
FILE_BYTES = 4096
"""What a file counts for beyond its content."""

TICK_S = 0.02
MESSAGE_BYTES = 1 << 20
PRIVATE_FOLDER = "/scratch"
"""The only writable folder in bubblewrap."""


class Setup(NamedTuple):
    packages: list[str]
    """The folders of the installed packages."""

    preloaded: tuple[str, ...]
    """Modules that are slow to import."""

    readable: list[str]
    landlock_abi: int
    """0 if Landlock is not to be used."""

    folder: str
    """The working folder, which exists only during a run, unless it is the PRIVATE_FOLDER."""


def serve(connection: socket.socket, setup: Setup) -> NoReturn:
    """Answer each request with the exit code and the exceeded limit, until the connection ends."""
    sys.path += setup.packages
    site.setquit()
    harness.preload(setup.preloaded)
    confinement.seccomp_filter()
    folder = setup.folder
    if folder == PRIVATE_FOLDER:
        confinement.prctl(confinement.PR_SET_DUMPABLE, 0)  # as Landlock, close it to the programs
    gc.freeze()
    while True:
        request, files, _, _ = socket.recv_fds(connection, MESSAGE_BYTES, 5)
        if not request:
            os._exit(0)
        time_s, total_s, laps, memory_bytes = marshal.loads(request)
        if folder != PRIVATE_FOLDER:
            os.mkdir(folder, 0o700)
        clock, starter = os.pipe()
        pid = os.fork()
        if not pid:
            connection.close()
            os.close(clock)
            _run(setup, files, starter, memory_bytes)
        for fd in (*files, starter):
            os.close(fd)
        try:
            reply = _Watch(pid, folder, time_s, total_s, laps).until_exit(clock, connection)
        finally:
            os.close(clock)
            _remove(folder)
        connection.send(marshal.dumps(reply))


def _run(setup: Setup, files: list[int], starter: int, memory_bytes: int) -> NoReturn:
    *streams, job_file, report = files
    for target, source in enumerate(streams):
        os.dup2(source, target)
        os.close(source)
    with open(job_file, "rb") as file:
        job = marshal.loads(file.read())
    os.chdir(folder := setup.folder)
    os.environ["HOME"] = os.environ["TMPDIR"] = tempfile.tempdir = folder
    confinement.drop_privileges()
    confinement.prctl(confinement.PR_SET_PDEATHSIG, signal.SIGKILL)
    confinement.prctl(confinement.PR_SET_DUMPABLE, 1)  # the runner looks at its open files
    _limit(resource.RLIMIT_FSIZE, MAX_BYTES)
    _limit(resource.RLIMIT_CORE, 0)
    _limit(resource.RLIMIT_NOFILE, 256)
    _limit(resource.RLIMIT_STACK, memory_bytes)
    if setup.landlock_abi:
        confinement.limit_files(setup.landlock_abi, setup.readable, folder)
    confinement.limit_calls()

    def start_clock() -> None:
        os.write(starter, b".")
        _limit(resource.RLIMIT_AS, memory_bytes)  # only now, so that a failure is the program's

    harness.run(job, report, start_clock)


def _limit(kind: int, value: int) -> None:
    """A program may raise the limit of its stack, which is a part of its address space."""
    hard = resource.getrlimit(kind)[1]
    value = value if hard == resource.RLIM_INFINITY else min(value, hard)
    resource.setrlimit(kind, (value, hard if kind == resource.RLIMIT_STACK else value))


class _Watch:
    """Enforces the limits that the kernel cannot enforce for an ordinary user.

    Args:
        pid: The program's process.
        folder: Its working folder.
        time_s: The limit on its CPU time, and that on its sleep, after each start of the clock.
        total_s: The limit on both together, after the first start.
        laps: How often the clock may start.
    """

    def __init__(self, pid: int, folder: str, time_s: float, total_s: float, laps: int) -> None:
        self._pid, self._folder, self._time_s, self._total_s = pid, folder, time_s, total_s
        self._laps, self._starts = laps, 0
        self._cpu_s = self._slept_s = self._first_cpu_s = 0.0
        self._lap = (0.0, 0.0)

    def until_exit(self, clock: int, connection: socket.socket) -> tuple[int | None, str, float]:
        """The exit code, the exceeded limit and the seconds used. The code is None if the process
        has ended before the program began."""
        ended, events = confinement.pidfd_open(self._pid), select.poll()
        for fd in (clock, ended, connection):
            events.register(fd, select.POLLIN)
        exceeded, ready, tick_s = "", {}, time.monotonic() + TICK_S
        try:
            while not (exceeded or ended in ready or connection.fileno() in ready):
                ready = dict(events.poll(max(0, tick_s - time.monotonic()) * 1000))
                self._cpu_s = time.clock_gettime(~self._pid << 3 | 2)  # as clock_getcpuclockid(3)
                if clock in ready:
                    self._start_laps(count := len(os.read(clock, MESSAGE_BYTES)))
                    if not count or self._starts >= self._laps:
                        events.unregister(clock)
                if self._starts and time.monotonic() >= tick_s:
                    exceeded = self._tick()
                if time.monotonic() >= tick_s:
                    tick_s = time.monotonic() + TICK_S
                exceeded = exceeded or ("time" if self._starts and self._is_late() else "")
        finally:
            os.close(ended)
            os.kill(self._pid, signal.SIGKILL)
            code = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
        return code if self._starts else None, exceeded, self._used_s()

    def _start_laps(self, count: int) -> None:
        if count:
            self._first_cpu_s = self._first_cpu_s if self._starts else self._cpu_s
            self._starts += count
            self._lap = self._cpu_s, self._slept_s

    def _used_s(self) -> float:
        return self._cpu_s - self._first_cpu_s + self._slept_s

    def _is_late(self) -> bool:
        lap_s = max(self._cpu_s - self._lap[0], self._slept_s - self._lap[1])
        return lap_s > self._time_s or self._used_s() > self._total_s

    def _tick(self) -> str:
        """Count sleep, and name an exceeded limit. A wait for a core or a disk is no sleep."""
        threads = os.listdir(f"/proc/{self._pid}/task")
        if len(threads) > MAX_THREADS:
            return "threads"
        if not any(map(self._is_busy, threads)):
            self._slept_s += TICK_S
        size = 0
        try:
            for file in self._files():
                size = size + FILE_BYTES + file.st_size
                if size > MAX_BYTES:
                    return "files"
        except OSError:  # it has made a folder that cannot be measured
            return "files"
        return ""

    def _is_busy(self, thread: str) -> bool:
        try:
            with open(f"/proc/{self._pid}/task/{thread}/stat", "rb") as file:
                return file.read().rpartition(b") ")[2][:1] in b"RD"
        except OSError:  # it has just ended
            return True

    def _files(self) -> Iterator[os.stat_result]:
        """Those in the folder, and those that the program has removed from it but keeps open."""
        folders = [self._folder]
        while folders:
            gone = contextlib.suppress(FileNotFoundError, NotADirectoryError)
            with gone, os.scandir(folders.pop()) as entries:
                for entry in entries:
                    yield entry.stat(follow_symlinks=False)
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(entry.path)
        with contextlib.suppress(OSError), os.scandir(f"/proc/{self._pid}/fd") as entries:
            for entry in entries:
                file = entry.stat()
                if not file.st_nlink and "/memfd:" not in os.readlink(entry):
                    yield file


def _remove(folder: str) -> None:
    with contextlib.suppress(RecursionError):
        shutil.rmtree(folder, ignore_errors=True)
    if os.path.exists(folder) and os.listdir(folder):  # its folders are too deep, or closed
        script = 'chmod -R u+rwx "$0"; rm -rf "$0" 2>/dev/null'
        os.waitpid(os.posix_spawn("/bin/sh", ["sh", "-c", script, folder], os.environ), 0)
