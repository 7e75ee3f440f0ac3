"""Chooses ports for processes that start later.

Such a process binds its port seconds later, and an engine tens of seconds later. The ports
therefore lie below the ephemeral range, from which the kernel might assign them meanwhile.

To keep other processes from choosing the same port, the chooser claims it: it locks the byte with
that number in a file that all can read. That takes one descriptor, and leaves nothing behind.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import socket
import struct
from collections import deque
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

HOST = "127.0.0.1"
LOCAL_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")
"""The kernel's ephemeral port range."""
LOWEST_PORT = 20000
"""Ray gives the ports below it to its workers."""
PORT_TRIES = 64
LAST_PORT = 65535

CLAIMS_FILE = LOCAL_PORTS
KEPT_CLAIMS = 1024

_OFD_GETLK, _OFD_SETLK = 36, 37  # some builds of Python lack these names
_FLOCK = struct.Struct("hhqqi4x")

_chosen: deque[int] = deque()
"""This process's latest choices. They look free until their owners have started."""

_claims_fd: int | None = None


def free_port() -> int:
    """A loopback port that is free now."""
    return free_ports(1)[0]


def free_ports(n: int, host: str = HOST) -> list[int]:
    """Ports that are free now and differ from one another. An empty `host` means all addresses."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(n)]
        for s in sockets:
            _bind(s, host)
        return [s.getsockname()[1] for s in sockets]


def free_of(numbers: Iterable[int], enough: int = LAST_PORT) -> int:
    """Count the ports in `numbers` that are free on all addresses, up to `enough`. A port in
    TIME_WAIT counts as taken."""
    free = 0
    for port in numbers:
        if free >= enough:
            break
        free += _is_free(port)
    return free


def has_port(address: str) -> bool:
    """Whether `address` has the form HOST:PORT."""
    host, _, port = address.rpartition(":")
    return bool(host) and ":" not in host and port.isdecimal() and 0 < int(port) <= LAST_PORT


def _is_free(port: int) -> bool:
    with socket.socket() as s:
        try:
            s.bind(("", port))
        except OSError:
            return False
        return True


def _bind(s: socket.socket, host: str) -> None:
    lowest = int(LOCAL_PORTS.read_text().split()[0])
    if lowest - LOWEST_PORT >= PORT_TRIES:
        for _ in range(PORT_TRIES):
            port = secrets.randbelow(lowest - LOWEST_PORT) + LOWEST_PORT
            if port in _chosen:
                continue
            if _claim(port):
                with suppress(OSError):
                    s.bind((host, port))
                    _chosen.append(port)
                    if len(_chosen) > KEPT_CLAIMS:
                        _release(_chosen.popleft())
                    return
            _release(port)
    s.bind((host, 0))


def _claim(port: int) -> bool:
    """Whether no other process claims the port. A file that is only readable takes only shared
    locks, so this locks first and then looks for another's lock."""
    _lock(_OFD_SETLK, fcntl.F_RDLCK, port)
    return _lock(_OFD_GETLK, fcntl.F_WRLCK, port) == fcntl.F_UNLCK


def _release(port: int) -> None:
    _lock(_OFD_SETLK, fcntl.F_UNLCK, port)


def _lock(command: int, kind: int, port: int) -> int:
    """Returns the kind of lock that the kernel reports, or F_UNLCK if it has no such locks."""
    global _claims_fd
    try:
        if _claims_fd is None:
            _claims_fd = os.open(CLAIMS_FILE, os.O_RDONLY)
        answer = fcntl.fcntl(_claims_fd, command, _FLOCK.pack(kind, os.SEEK_SET, port, 1, 0))
    except OSError:
        return fcntl.F_UNLCK
    return _FLOCK.unpack(answer)[0]


def _leave_claims_to_parent() -> None:
    """Processes that share the descriptor would not see each other's locks."""
    global _claims_fd
    if _claims_fd is not None:
        with suppress(OSError):
            os.close(_claims_fd)
        _claims_fd = None


os.register_at_fork(after_in_child=_leave_claims_to_parent)
