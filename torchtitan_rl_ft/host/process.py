"""Start, await and kill processes on this host.

A process is always identified by its pid and start time, so a reused pid is never signalled.

A process is *exiting* from the moment it is killed or calls `exit`, and *gone* once its last thread
has ended. In between it runs no code, but still holds its memory, GPUs, locks and sockets. That
usually takes a moment, and for ever if a GPU has failed, so no wait here depends on it alone.

This module uses only the standard library, because the session's reaper imports it.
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

from torchtitan_rl_ft.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.host import held_start, open_files, parent_bound, syscalls
from torchtitan_rl_ft.run_folder import TICKS_PER_S, ProcessId
from torchtitan_rl_ft.storage.polling import is_gone, read_small

_PR_SET_CHILD_SUBREAPER, _PR_GET_CHILD_SUBREAPER = 36, 37
_POLL_S = 0.05

EXIT_WAIT_S = 5.0
"""A process that has been exiting for this long counts as ended, although it is not gone."""

_EXIT_POLL_S = 1.0
_PF_EXITING = 0x4  # linux/sched.h
_SIGKILL_BIT = 1 << (signal.SIGKILL - 1)

_STATE, _PARENT, _SESSION, _FLAGS = 0, 1, 3, 6
_START_TICKS, _PENDING_SIGNALS, _EXIT_STATUS = 19, 28, 49

_adopted_before: list[int] = []
"""The subreaper flag at the start of each open `adopting_orphans`."""


def describe(returncode: int | None) -> str:
    """Put a return code into words. It is negative for a signal, and None if it is unknown."""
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
    """A child process that leads its own Unix session."""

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
        """The return code as `subprocess` reports it. None until the process is gone, or has been
        seen exiting for `EXIT_WAIT_S`."""
        returncode = self._popen.poll()
        if returncode is None and self._exiting_with is None:
            exiting_with, now_s = _returncode(_stat(self.pid)), time.monotonic()
            if exiting_with is not None:
                self._exiting_since_s = min(self._exiting_since_s, now_s)
            if now_s - self._exiting_since_s >= EXIT_WAIT_S:
                self._exiting_with = exiting_with
        return returncode if self._exiting_with is None else self._exiting_with

    async def wait(self) -> int:
        while (returncode := self.returncode) is None:
            if not self.id.alive():
                return self._popen.wait()
            await wait_up_to(wait_exit(self.id), _EXIT_POLL_S)
        return returncode

    def resume(self) -> None:
        """Let a process that was started `held` run its program."""
        if self._popen.stdin is not None:
            with self._popen.stdin as pipe, contextlib.suppress(BrokenPipeError):
                pipe.write(b"1")  # it may have been killed meanwhile
            self._popen.stdin = None

    def send(self, signum: signal.Signals) -> None:
        """Signal the process, unless it has exited."""
        self._popen.send_signal(signum)

    def end(self) -> int:
        """Kill the process, and block like `wait`. Returns its return code."""
        self.send(signal.SIGKILL)
        while (returncode := self.returncode) is None:
            time.sleep(0.002)
        return returncode


def bound_to_parent(command: Sequence[str]) -> list[str]:
    """Wrap `command` so that the kernel kills it when the thread that starts it exits."""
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
    """Start `argv` in a new Unix session, and append its stdout and stderr to `log`.

    Unless `outlives_parent` is set, the kernel kills the child when this process dies, and the
    caller must be the main thread (see parent_bound.py). With `held`, the program runs only after
    `Child.resume` (see held_start.py). The child inherits the descriptors `fds`. Raises OSError.
    """
    open_files.raise_limit()  # on a Ray node, nothing else has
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
    """Become the parent of orphaned descendants, so that `descendants` finds them. Raises
    OSError."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


@contextlib.contextmanager
def adopting_orphans() -> Generator[None]:
    """`adopt_orphans` for a moment, in a process that does not call `reap_adopted`. Uses in several
    tasks may overlap: the last to end restores what the first found."""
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
    """Whether `target` is neither exiting nor gone. If not, it will send nothing any more."""
    stat = _stat(target.pid)
    return bool(stat) and _returncode(stat) is None and target.alive()


async def wait_exit(target: ProcessId, poll_s: float | None = None) -> int | None:
    """Wait until `target` is gone, or has been exiting for `EXIT_WAIT_S`, counted in whole polls.
    It need not be a child.

    Returns its return code, or None if its parent reaped it first or another user owns it.
    `poll_s` is how often to look whether it is exiting. That it is gone is seen at once.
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
        if not target.alive():  # the pid may already belong to another process
            return None
        poll_s = poll_s or _EXIT_POLL_S
        exiting_s = 0.0
        while exiting_s < EXIT_WAIT_S and not gone.done():
            await asyncio.wait([gone], timeout=poll_s)
            exiting_s = 0.0 if can_run(target) else exiting_s + poll_s
        # The kernel shows 0 to a reader without permission.
        return _returncode(_stat(target.pid)) or None
    finally:
        loop.remove_reader(fd)
        os.close(fd)


async def until_gone(targets: Iterable[ProcessId], timeout_s: float = math.inf) -> list[ProcessId]:
    """Wait for processes that are exiting. Returns those that still exist after `timeout_s`."""
    began_s, left = time.monotonic(), list(targets)
    while left := [p for p in left if p.alive()]:
        waited_s = time.monotonic() - began_s
        if waited_s >= timeout_s:
            break
        await asyncio.sleep(min(0.01 + waited_s / 20, _EXIT_POLL_S))
    return left


def descendants(root: ProcessId | None = None) -> list[ProcessId]:
    """The living descendants of `root`, which defaults to this process. Parents come first."""
    return descendants_of([root or ProcessId.current()])


def descendants_of(roots: Iterable[ProcessId]) -> list[ProcessId]:
    """The same for several roots, with one pass over the process table."""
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
    """The living members of the Unix sessions of `leaders`, which may have exited."""
    # The kernel reuses a pid only after the session with that id has become empty.
    sessions = {p.pid for p in leaders if _identify(p.pid) in (None, p)}
    return _living(entry for entry in _process_table() if entry.session in sessions)


class _Entry(NamedTuple):
    pid: int
    parent: int
    session: int
    gone: bool
    start_ticks: int


_shared_table = ContextVar[list[_Entry]]("process table")


@contextlib.contextmanager
def one_process_table() -> Generator[None]:
    """Read /proc once for the whole block, including the tasks and threads that it awaits. The
    block misses processes that start later, so it may observe, but must not kill a tree."""
    table = _process_table()
    token = _shared_table.set(table)
    try:
        yield
    finally:
        table.clear()  # for tasks that outlive the block
        _shared_table.reset(token)


def _process_table() -> list[_Entry]:
    table = list(_shared_table.get([]))
    if table:
        return table
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        if stat := _stat(pid):
            parent, session = int(stat[_PARENT]), int(stat[_SESSION])
            table.append(_Entry(pid, parent, session, is_gone(stat), int(stat[_START_TICKS])))
    return table


def _stat(pid: int) -> list[bytes]:
    """The fields of /proc/<pid>/stat that follow the name (see proc(5)); empty if it is gone."""
    return proc_file(pid, "stat").rpartition(b")")[2].split()


def proc_file(pid: int, name: str) -> bytes:
    """The content of /proc/<pid>/<name>. Empty if the process is gone or hides it."""
    try:
        return read_small(f"/proc/{pid}/{name}")
    except OSError:
        return b""


def command_line(pid: int) -> str:
    """The arguments of a process, or the title that it has set. Empty if it is gone."""
    return os.fsdecode(proc_file(pid, "cmdline").replace(b"\0", b" "))


def _returncode(stat: list[bytes]) -> int | None:
    """The return code of a process that is exiting or a zombie, and None for any other."""
    if not stat:
        return None
    # pending, because the main thread cannot wake up
    killed = int(stat[_PENDING_SIGNALS]) & _SIGKILL_BIT
    is_zombie = stat[_STATE] in b"ZX"
    if not (killed or is_zombie or int(stat[_FLAGS]) & _PF_EXITING):
        return None
    if status := int(stat[_EXIT_STATUS]):
        return os.waitstatus_to_exitcode(status)
    return -signal.SIGKILL if killed and not is_zombie else 0


def _identify(pid: int) -> ProcessId | None:
    try:
        return ProcessId.of(pid)
    except ProcessLookupError:
        return None


def _living(entries: Iterable[_Entry]) -> list[ProcessId]:
    return [ProcessId(e.pid, e.start_ticks / TICKS_PER_S) for e in entries if not e.gone]


# Killing ------------------------------------------------------------------------------------


def kill(target: ProcessId, signum: signal.Signals = signal.SIGKILL) -> bool:
    """Signal this one process. Returns False if it is already gone."""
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
    """Send SIGSTOP to `roots` and their descendants, and return them all.

    A stopped process cannot fork, so the result is complete.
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
    """Kill `targets` and their descendants. Returns those still alive at the deadline."""
    # Both steps share one thread call, so that a cancelled caller leaves no process stopped.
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
    """Like `kill_until_gone` for `leaders` and `others`, but also kill the Unix sessions of
    `leaders`: an orphan is no longer a descendant, but it stays in its session."""
    left = {*leaders, *others, *await asyncio.to_thread(_session_members, leaders)}
    while left := {p for p in left if p.alive()}:
        if survivors := await kill_until_gone(left, deadline_mono_s):
            return survivors
        left = set(await asyncio.to_thread(_session_members, leaders))
    return []
