"""The process that imports the user's code once, and forks the workers.

Each request is a `REQUEST` with the descriptor of a new channel, on which JSON lines follow.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import gc
import os
import socket
import stat
import struct
import traceback
from pathlib import Path
from typing import Any, NoReturn

from torchtitan_rl_ft.base.host import hangup
from torchtitan_rl_ft.base.host.forking.safety import fork_hazard
from torchtitan_rl_ft.task.environments import names, worker
from torchtitan_rl_ft.task.environments.hosting import EnvironmentHost
from torchtitan_rl_ft.task.plugins.forks import descriptors, inheritance
from torchtitan_rl_ft.task.plugins.stacks import log_stack_on_signals
from torchtitan_rl_ft.task.plugins.workers.child import ParentChannel

LOAD, FORK, DETACH = b"l", b"f", b"d"
"""DETACH forks twice. The supervisor adopts that worker, and so does not kill it with rollout."""

REQUEST = struct.Struct("ci")
"""One of these kinds, and the pid of a worker to reap, or 0. A dead worker stays a zombie until the
pool has read its exit code."""


def serve(control_fd: int) -> None:
    hangup.unblock_for_users_code()
    log_stack_on_signals()
    names.take(names.TEMPLATE)
    os.set_inheritable(control_fd, False)
    control, host = socket.socket(fileno=control_fd), EnvironmentHost()
    before = _descriptors()  # in a fork of a script, `separate` deals with its descriptors
    while True:
        data, fds, *_ = socket.recv_fds(control, REQUEST.size, 1)
        if not fds:
            with contextlib.suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
            return
        request, dead = REQUEST.unpack(data)
        if dead:
            with contextlib.suppress(ChildProcessError):  # an earlier template has forked it
                os.waitpid(dead, os.WNOHANG)
        os.set_inheritable(fds[0], False)
        with socket.socket(fileno=fds[0]) as channel:
            channel.setblocking(True)  # the user's code may have set a default timeout
            if request == LOAD:
                pool = ParentChannel(fds[0], fds[0])
                if load := pool.receive():
                    pool.send(worker.call(host, load) | _after_import({*before, *fds}))
            elif (pid := os.fork()) == 0:
                control.close()
                _become_worker(host, channel, detach=request == DETACH)
            elif request == DETACH:
                with contextlib.suppress(ChildProcessError):  # the user's code ignores SIGCHLD
                    os.waitpid(pid, 0)


def _after_import(own: set[int]) -> dict[str, Any]:
    gc.collect()
    gc.freeze()  # or each worker's collector would copy all pages
    shared = [f"{os.readlink(f'/proc/self/fd/{fd}')} is open" for fd in _descriptors() - own]
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    hazard = shared[0] if shared else fork_hazard()
    return {"hazard": hazard, "bytes": pages * os.sysconf("SC_PAGE_SIZE")}


def _descriptors() -> set[int]:
    """The open ones that forks cannot use side by side. They can use devices, the job's log, and
    files that are only read or only appended to."""
    found = set()
    for fd, status in descriptors.listing().items():
        mode = fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
        is_log = mode == os.O_WRONLY | os.O_APPEND or os.path.sameopenfile(fd, 2)
        is_read = stat.S_ISREG(status.st_mode) and mode == os.O_RDONLY
        if not (is_log or is_read or stat.S_ISCHR(status.st_mode)):
            found.add(fd)
    return found


def _become_worker(host: EnvironmentHost, channel: socket.socket, detach: bool) -> NoReturn:
    try:
        if detach and os.fork():
            os._exit(0)
        os.setsid()
        atexit._clear()  # what the import has set up belongs to the template
        if inheritance.current:
            inheritance.current.separate()
        else:
            descriptors.reopen_files()
        worker.serve(host, channel)
    except BaseException:
        traceback.print_exc()
    os._exit(1)
