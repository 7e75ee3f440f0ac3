"""Starts, awaits and kills processes on this host.

A process is always identified by its pid and start time, so a reused pid is never signalled.

A process is *exiting* from the moment it is killed or calls `exit`, and *gone* once its last thread
has ended. In between it runs no code, but still holds its memory, GPUs, locks and sockets. That
usually takes a moment, but it can last forever if a GPU has failed. So the waits for an exit also
end once a process has been exiting for `EXIT_WAIT_S`, and the waits after a kill have a deadline.

This module uses only the standard library, because the reaper, the process that kills an expired
serving session's engines, imports it.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import math
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Collection, Generator, Iterable, Mapping, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import IO, NamedTuple, Protocol

from torchtitan_rl_ft.base.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.base.host import held_start, open_files, parent_bound, syscalls
from torchtitan_rl_ft.base.run_folder import TICKS_PER_S, ProcessId
from torchtitan_rl_ft.base.storage.polling import is_gone, read_small

_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37
_POLL_S = 0.05

EXIT_WAIT_S = 5.0
"""A process that has been exiting for this long is treated as ended, although it is not gone yet.
"""

_EXIT_POLL_S = 1.0
_PF_EXITING = 0x4
"""The kernel's flag for a process that is exiting, from linux/sched.h."""

_SIGKILL_BIT = 1 << (signal.SIGKILL - 1)

# These are indices into the fields that `_stat` returns.
_STATE, _PARENT, _SESSION, _FLAGS = 0, 1, 3, 6
_START_TICKS, _PENDING_SIGNALS, _EXIT_STATUS = 19, 28, 49

_adopted_before: list[int] = []
"""For each `adopting_orphans` block that is open, the value that this process's subreaper flag had
when the block began. It is restored when a block ends."""


def describe(returncode: int | None) -> str:
    """Describe a return code in words. A negative code stands for a signal, and None for an unknown
    code."""
    if returncode is None:
        return "ended, exit code unknown (it was adopted)"
    if returncode >= 0:
        return f"exit code {returncode}"
    try:
        return f"killed by {signal.Signals(-returncode).name}"
    except ValueError:
        return f"killed by signal {-returncode}"


# Starting -----------------------------------------------------------------------------------


class Handle(Protocol):
    """The part of `subprocess.Popen` that `Child` needs."""

    pid: int
    stdin: IO[bytes] | None

    def poll(self) -> int | None: ...

    def wait(self) -> int: ...

    def send_signal(self, sig: int) -> None: ...


class Child:
    """A child process that leads its own Unix session, so that its orphans can be found and killed
    with it."""

    def __init__(self, popen: Handle, log: Path) -> None:
        self._popen = popen
        self.log = log
        self.id = ProcessId.of(popen.pid)
        self.started_mono_s = time.monotonic()
        self._exiting_since_s = math.inf
        self._exiting_with: int | None = None

    @property
    def pid(self) -> int:
        return self.id.pid

    @property
    def returncode(self) -> int | None:
        """The return code as `subprocess` reports it, or None while the process runs.

        If the process is stuck in its exit, as after a GPU failure, the code is read from /proc,
        once it has been seen exiting for `EXIT_WAIT_S`.
        """
        returncode = self._popen.poll()
        if returncode is None and self._exiting_with is None:
            exiting_with, now_s = _returncode(_stat(self.pid)), time.monotonic()
            if exiting_with is not None:
                self._exiting_since_s = min(self._exiting_since_s, now_s)
            if now_s - self._exiting_since_s >= EXIT_WAIT_S:
                self._exiting_with = exiting_with
        return returncode if self._exiting_with is None else self._exiting_with

    async def wait(self) -> int:
        """Wait until the process has a `returncode`, and return it."""
        while (returncode := self.returncode) is None:
            if not self.id.alive():
                return self._popen.wait()
            await wait_up_to(wait_exit(self.id), _EXIT_POLL_S)
        return returncode

    def resume(self) -> None:
        """Let a process that `spawn(held=True)` has left waiting run its program."""
        if self._popen.stdin is not None:
            with self._popen.stdin as pipe, contextlib.suppress(BrokenPipeError):
                # The pipe is broken if the process was killed while it was held.
                pipe.write(b"1")
            self._popen.stdin = None

    def send(self, signum: signal.Signals) -> None:
        """Signal the process, unless it has exited."""
        self._popen.send_signal(signum)

    def end(self) -> int:
        """Kill the process, block until it has a `returncode`, and return that."""
        self.send(signal.SIGKILL)
        while (returncode := self.returncode) is None:
            time.sleep(0.002)
        return returncode


def bound_to_parent(command: Sequence[str]) -> list[str]:
    """Wrap `command` so that the kernel kills its process when the thread that started it exits."""
    return [sys.executable, "-I", "-S", parent_bound.__file__, str(os.getpid()), *command]


def spawn(
    argv: Sequence[str],
    *,
    log: Path,
    env: Mapping[str, str],
    outlives_parent: bool = False,
    held: bool = False,
    fds: Sequence[int] = (),
) -> Child:
    """Start `argv` in a new Unix session.

    Args:
        argv: The program and its arguments.
        log: The file to which the child's stdout and stderr are appended.
        env: The child's whole environment.
        outlives_parent: If False, the kernel kills the child when this process dies, and the caller
            must be the main thread (see parent_bound.py).
        held: If True, the program runs only after `Child.resume` (see held_start.py).
        fds: The file descriptors that the child inherits.

    Raises:
        OSError: The log cannot be opened, or the process cannot be started.
    """
    # The child inherits the limit on open files. On a Ray node, no earlier code has raised it.
    open_files.raise_limit()
    command = list(argv)
    if held:
        command = [sys.executable, "-I", "-S", held_start.__file__, *command]
    if not outlives_parent:
        command = bound_to_parent(command)
    log.parent.mkdir(parents=True, exist_ok=True)
    with open(log, "ab") as out:
        popen = subprocess.Popen(
            command,
            stdin=subprocess.PIPE if held else subprocess.DEVNULL,
            bufsize=0,
            stdout=out,
            stderr=subprocess.STDOUT,
            env=dict(env),
            start_new_session=True,
            pass_fds=fds,
        )
    return Child(popen, log)


def adopt_orphans() -> None:
    """Make this process the new parent of its descendants whose own parents die (a Linux
    subreaper).

    `descendants` then still finds them. Raises OSError if the kernel refuses.
    """
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


@contextlib.contextmanager
def adopting_orphans() -> Generator[None]:
    """Adopt orphans only during the block. This is for a process that does not call `reap_adopted`.

    The blocks of several tasks may overlap. The last one to end restores the setting that the first
    one found.
    """
    before = ctypes.c_int()
    _prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(before))
    adopt_orphans()
    _adopted_before.append(before.value)
    try:
        yield
    finally:
        _prctl(_PR_SET_CHILD_SUBREAPER, _adopted_before.pop())


def _prctl(option: int, argument: object) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(option, argument, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot adopt orphans: prctl failed")


def reap_adopted(awaited: Collection[int]) -> None:
    """Reap zombie children, except the pids in `awaited`, whose exit codes are still needed."""
    for entry in _process_table():
        if entry.parent == os.getpid() and entry.gone and entry.pid not in awaited:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(entry.pid, os.WNOHANG)


# Observing ----------------------------------------------------------------------------------


def can_run(target: ProcessId) -> bool:
    """Return whether `target` can still run code, which means that it is neither exiting
    nor gone."""
    stat = _stat(target.pid)
    return bool(stat) and _returncode(stat) is None and target.alive()


async def wait_exit(target: ProcessId, poll_s: float | None = None) -> int | None:
    """Wait until `target` is gone, or has been exiting for `EXIT_WAIT_S`. It need not be a child.

    Args:
        target: The process to wait for. The wait ends at once when it is gone.
        poll_s: How often to look whether it is exiting. `EXIT_WAIT_S` is counted in whole polls.

    Returns:
        Its nonzero return code. None if the code is 0 or unknown: its parent may have reaped it
        first, or another user may own it.
    """
    try:
        fd = syscalls.pidfd_open(target.pid)
    except ProcessLookupError:
        return None
    loop = asyncio.get_running_loop()
    gone = loop.create_future()

    def on_gone() -> None:
        if not gone.done():
            gone.set_result(None)

    loop.add_reader(fd, on_gone)
    try:
        # The descriptor was opened by pid, and that pid may already belong to another process.
        if not target.alive():
            return None
        poll_s = poll_s or _EXIT_POLL_S
        exiting_s = 0.0
        while exiting_s < EXIT_WAIT_S and not gone.done():
            await asyncio.wait([gone], timeout=poll_s)
            exiting_s = 0.0 if can_run(target) else exiting_s + poll_s
        # The kernel shows the code 0 to a reader without permission, so 0 is reported as unknown.
        return _returncode(_stat(target.pid)) or None
    finally:
        loop.remove_reader(fd)
        os.close(fd)


async def until_gone(targets: Iterable[ProcessId], timeout_s: float = math.inf) -> list[ProcessId]:
    """Wait until all `targets` are gone, or for `timeout_s`. Return those that still exist."""
    began_s, left = time.monotonic(), list(targets)
    while left := [p for p in left if p.alive()]:
        waited_s = time.monotonic() - began_s
        if waited_s >= timeout_s:
            break
        await asyncio.sleep(min(0.01 + waited_s / 20, _EXIT_POLL_S))
    return left


def descendants(root: ProcessId | None = None) -> list[ProcessId]:
    """Return the living descendants of `root`, or of this process by default. Parents come before
    their children."""
    return descendants_of([root or ProcessId.current()])


def descendants_of(roots: Iterable[ProcessId]) -> list[ProcessId]:
    """Return the living descendants of all `roots`, with a single pass over the process table."""
    children: dict[int, list[_Entry]] = defaultdict(list)
    for entry in _process_table():
        children[entry.parent].append(entry)
    found: list[_Entry] = []
    parents = [root.pid for root in roots if root.alive()]
    while generation := [child for pid in parents for child in children.pop(pid, ())]:
        found += generation
        parents = [entry.pid for entry in generation]
    return _living(found)


def _session_members(leaders: Iterable[ProcessId]) -> list[ProcessId]:
    """Return the living members of the Unix sessions that `leaders` have started, even if a leader
    has exited."""
    # Skip a leader whose pid now belongs to another process. The kernel reuses a pid only after the
    # session with that id has become empty.
    sessions = {p.pid for p in leaders if _identify(p.pid) in (None, p)}
    return _living(entry for entry in _process_table() if entry.session in sessions)


class _Entry(NamedTuple):
    """One process in the table that `_process_table` reads from /proc."""

    pid: int
    parent: int
    session: int
    gone: bool
    start_ticks: int


_shared_table = ContextVar[list[_Entry]]("process table")


@contextlib.contextmanager
def one_process_table() -> Generator[None]:
    """Read the process table once, and reuse it throughout the block and the tasks and threads that
    it awaits.

    The block does not see processes that start later. So it may observe a process tree, but must
    not kill one, because new children would be missed.
    """
    table = _process_table()
    token = _shared_table.set(table)
    try:
        yield
    finally:
        # A task that outlives the block still refers to this list. Emptying it makes that task read
        # /proc again.
        table.clear()
        _shared_table.reset(token)


def _process_table() -> list[_Entry]:
    """Return all processes of this host, from the enclosing `one_process_table` block or else from
    /proc."""
    table = list(_shared_table.get([]))
    if table:
        return table
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        stat = _stat(pid)
        if stat:
            parent, session = int(stat[_PARENT]), int(stat[_SESSION])
            table.append(_Entry(pid, parent, session, is_gone(stat), int(stat[_START_TICKS])))
    return table


def _stat(pid: int) -> list[bytes]:
    """Return the fields of /proc/<pid>/stat that follow the process's name (see proc(5)), or [] if
    /proc does not list the process."""
    return proc_file(pid, "stat").rpartition(b")")[2].split()


def proc_file(pid: int, name: str) -> bytes:
    """Return the content of /proc/<pid>/<name>, or b"" if the file is missing or not readable."""
    try:
        return read_small(f"/proc/{pid}/{name}")
    except OSError:
        return b""


def command_line(pid: int) -> str:
    """Return the arguments of a process, or the title that it has set in their place. Return "" if
    it is gone."""
    return os.fsdecode(proc_file(pid, "cmdline").replace(b"\0", b" "))


def _returncode(stat: list[bytes]) -> int | None:
    """Return the return code of a process that is exiting or a zombie, given its `_stat` fields.

    The result is None for a process that still runs, or that has disappeared from /proc.
    """
    if not stat:
        return None
    # SIGKILL stays pending while the main thread cannot wake up, as in a hung driver. Such a
    # process counts as exiting.
    killed = int(stat[_PENDING_SIGNALS]) & _SIGKILL_BIT
    is_zombie = stat[_STATE] in b"ZX"
    if not (killed or is_zombie or int(stat[_FLAGS]) & _PF_EXITING):
        return None
    status = int(stat[_EXIT_STATUS])
    if status:
        return os.waitstatus_to_exitcode(status)
    return -signal.SIGKILL if killed and not is_zombie else 0


def _identify(pid: int) -> ProcessId | None:
    """Return the identity of the process that has this pid now, or None if there is none."""
    try:
        return ProcessId.of(pid)
    except ProcessLookupError:
        return None


def _living(entries: Iterable[_Entry]) -> list[ProcessId]:
    return [ProcessId(e.pid, e.start_ticks / TICKS_PER_S) for e in entries if not e.gone]


# Killing ------------------------------------------------------------------------------------


def kill(target: ProcessId, signum: signal.Signals = signal.SIGKILL) -> bool:
    """Send a signal to `target`, but not to its descendants. Return False if it is already gone."""
    if not target.alive():
        return False
    try:
        os.kill(target.pid, signum)
    except ProcessLookupError:
        return False
    return True


async def stop_alone(
    target: ProcessId, timeout_s: float, signum: signal.Signals = signal.SIGKILL
) -> None:
    """Signal `target` but not its descendants, and wait up to `timeout_s` for its exit."""
    kill(target, signum)
    await until_gone([target], timeout_s)


def freeze(roots: Iterable[ProcessId]) -> set[ProcessId]:
    """Stop `roots` and all their descendants with SIGSTOP, and return the stopped processes.

    This repeats until it finds no new descendant. A stopped process cannot fork, so none is missed.
    """
    frozen: set[ProcessId] = set()
    fresh = {p for p in roots if p.alive()}
    while fresh:
        for target in fresh:
            kill(target, signal.SIGSTOP)
        frozen |= fresh
        fresh = set(descendants_of(frozen)) - frozen
    return frozen


def _freeze_and_kill(roots: Iterable[ProcessId]) -> set[ProcessId]:
    frozen = freeze(roots)
    for target in frozen:
        kill(target)
    return frozen


async def kill_until_gone(targets: Iterable[ProcessId], deadline_mono_s: float) -> list[ProcessId]:
    """Kill `targets` and their descendants, and wait until they are gone. Return those that still
    exist at the deadline."""
    # Stopping and killing happen in one call in a thread, so that a cancelled caller leaves no
    # process stopped but alive.
    known = await asyncio.to_thread(_freeze_and_kill, list(targets))
    while True:
        known = {p for p in known if p.alive()}
        if not known or time.monotonic() >= deadline_mono_s:
            return sorted(known, key=lambda p: p.pid)
        for target in known:
            kill(target)
        await asyncio.sleep(_POLL_S)


async def kill_sessions(
    leaders: Collection[ProcessId], deadline_mono_s: float, others: Iterable[ProcessId] = ()
) -> list[ProcessId]:
    """Kill `leaders`, `others`, their descendants, and all members of the leaders' Unix sessions.

    The sessions matter because an orphan is no longer a descendant, but stays in its session.
    Returns the processes that still exist at the deadline.
    """
    left = {*leaders, *others, *await asyncio.to_thread(_session_members, leaders)}
    while left := {p for p in left if p.alive()}:
        survivors = await kill_until_gone(left, deadline_mono_s)
        if survivors:
            return survivors
        left = set(await asyncio.to_thread(_session_members, leaders))
    return []
