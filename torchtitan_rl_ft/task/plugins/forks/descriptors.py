"""Gives a fork descriptors of its own, under the numbers of those that it has inherited.

Forks that share a connection read each other's replies, and forks that share an open file move each
other's position.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import stat
from collections.abc import Collection


def listing() -> dict[int, os.stat_result]:
    """The open descriptors, except the three standard ones."""
    found = {}
    for fd in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # that of the listing
            if fd > 2:
                found[fd] = os.fstat(fd)
    return found


def is_stream(status: os.stat_result) -> bool:
    """Whether it is a socket, a pipe or a source of events, and not a file, folder or device."""
    return stat.S_IFMT(status.st_mode) in (stat.S_IFSOCK, stat.S_IFIFO, 0)


def replace(fds: Collection[int], source: int) -> None:
    for fd in fds:
        os.dup2(source, fd, os.get_inheritable(fd))


def take_stdin() -> int:
    """Return a copy of the standard input, which then reads /dev/null. A worker's channel arrives
    there, and neither the user's code nor its subprocesses may read from it."""
    copy = os.dup(0)
    with open(os.devnull, "rb") as nothing:
        replace([0], nothing.fileno())
    return copy


def cut(fds: Collection[int]) -> tuple[os.stat_result, socket.socket]:
    """Make `fds` a connection that the other side has ended, so that clients open a new one.

    Returns its status, and a socket that receives what is still written to it.
    """
    ended, written = _tcp_pair()
    with ended:
        ended.setblocking(False)
        written.setblocking(False)
        written.shutdown(socket.SHUT_WR)
        replace(fds, ended.fileno())
        return os.fstat(ended.fileno()), written


def _tcp_pair() -> tuple[socket.socket, socket.socket]:
    """Not a Unix pair: clients read a connection's address before they find it ended."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ours = socket.socket()
        ours.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        ours.connect(listener.getsockname())
        while (accepted := listener.accept())[1] != ours.getsockname():
            accepted[0].close()
    return ours, accepted[0]


def reopen_files() -> None:
    """Give each readable file a position of its own. One that is only written keeps the shared
    position, so that no fork overwrites another's output."""
    for fd, status in listing().items():
        flags = fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND | os.O_PATH)
        if stat.S_ISREG(status.st_mode) and not flags & (os.O_WRONLY | os.O_PATH):
            copy = os.open(f"/proc/self/fd/{fd}", flags)
            os.lseek(copy, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
            replace([fd], copy)
            os.close(copy)
