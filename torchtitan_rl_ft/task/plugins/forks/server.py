"""Forks a process that holds the user's code, on request.

Two kinds of process serve these requests: the fork of the job's script (script.py), and an
environment's template. A request is a `HEADER` with descriptors. The first of them is the new
process's channel to its pool.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
import struct
import traceback
from collections.abc import Callable, Sequence
from typing import NamedTuple, NoReturn

from torchtitan_rl_ft.task.plugins.forks import descriptors, inheritance

FORK = b"f"

DETACH = b"d"
"""Forks twice. The supervisor adopts that worker, and so does not kill it with rollout."""

LOAD = b"l"
"""Makes a template import the user's code itself, instead of forking."""

HEADER = struct.Struct("ci")
"""One of these kinds, and the pid of a fork to reap, or 0. A template's dead worker stays a zombie
until the pool has read its exit code."""

_MAX_DESCRIPTORS = 3


class Request(NamedTuple):
    kind: bytes
    fds: list[int]

    def close(self) -> None:
        for fd in self.fds:
            os.close(fd)


def send(server: socket.socket, kind: bytes, fds: Sequence[int], dead: int = 0) -> None:
    """Send a request. Raises OSError."""
    socket.send_fds(server, [HEADER.pack(kind, dead)], fds)


def receive(client: socket.socket) -> Request | None:
    """Wait for the next request, which the caller must close. Return None if the client has
    hung up."""
    try:
        data, fds, *_ = socket.recv_fds(client, HEADER.size, _MAX_DESCRIPTORS)
    except ConnectionError:
        return None
    if not fds:
        return None
    kind, dead = HEADER.unpack(data)
    if dead:
        with contextlib.suppress(ChildProcessError):  # an earlier template has forked it
            os.waitpid(dead, os.WNOHANG)
    for fd in fds:
        os.set_inheritable(fd, False)
    return Request(kind, fds)


def fork(kind: bytes, leave: Callable[[], None], main: Callable[[], None]) -> int:
    """Start a process that leads a Unix session, and shares no open file with its siblings.

    Args:
        kind: FORK or DETACH.
        leave: Runs first in the new process, and closes the server's own descriptors.
        main: The work of the new process.

    Returns:
        The pid of the child. With DETACH, that child has already ended.
    """

    def become_fork() -> None:
        if kind == DETACH and os.fork():
            os._exit(0)
        leave()
        os.setsid()
        atexit._clear()  # what the import has set up belongs to the server
        if inheritance.current:
            inheritance.current.separate()
        else:
            descriptors.reopen_files()
        main()

    pid = os.fork()
    if pid == 0:
        exit_after(become_fork)
    if kind == DETACH:
        with contextlib.suppress(ChildProcessError):  # the user's code ignores SIGCHLD
            os.waitpid(pid, 0)
    return pid


def exit_after(main: Callable[[], None]) -> NoReturn:
    """Call `main` and exit, because a fork must never return into its parent's code."""
    code = 1
    try:
        main()
        code = 0
    except SystemExit as e:
        code = e.code if isinstance(e.code, int) else int(e.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)
