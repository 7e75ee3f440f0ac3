"""The process that imports the user's code once, and forks the workers.

Each request (forks/server.py) brings a new channel, on which JSON lines follow.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import gc
import os
import socket
import stat
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.host import hangup
from torchtitan_rl_ft.base.host.forking.safety import fork_hazard
from torchtitan_rl_ft.task.environments import names, worker
from torchtitan_rl_ft.task.environments.hosting import EnvironmentHost
from torchtitan_rl_ft.task.plugins.forks import descriptors, server
from torchtitan_rl_ft.task.plugins.stacks import log_stack_on_signals
from torchtitan_rl_ft.task.plugins.workers.child import ParentChannel


def serve() -> None:
    """Answer the requests that arrive on the standard input, until the pool hangs up."""
    hangup.unblock_for_users_code()
    log_stack_on_signals()
    names.take(names.TEMPLATE)
    control, host = socket.socket(fileno=descriptors.take_stdin()), EnvironmentHost()
    control.setblocking(True)  # the script may have set a default timeout
    before = _descriptors()  # in a fork of a script, `separate` deals with its descriptors
    while request := server.receive(control):
        with socket.socket(fileno=request.fds[0]) as channel:
            channel.setblocking(True)
            if request.kind == server.LOAD:
                _load(host, channel.fileno(), before)
            else:
                work = functools.partial(worker.serve, host, channel)
                server.fork(request.kind, control.close, work)
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _load(host: EnvironmentHost, channel: int, before: set[int]) -> None:
    pool = ParentChannel(channel, channel)
    request = pool.receive()
    if request is not None:
        pool.send(worker.call(host, request) | _after_import({*before, channel}))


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
