"""Lets a fork server begin its imports before its client may start.

    python -m torchtitan_rl_ft.base.host.forking.early SOCKET_FD SCRATCH KEY SERVER_COMMAND...

A client can adopt forks only if their server descends from it. So this program starts the server,
waits for an order, and then executes the client. The server in turn imports what it can, and waits
for the client's order with the rest of its arguments. Without an order, both end.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.host.forking.server import OwnServer
from torchtitan_rl_ft.base.host.parent_bound import die_with

SERVER_ENV = "TORCHTITAN_RL_FT_EARLY_SERVER"
"""Tells the client its server's pid, socket and key."""

ANSWER_TIMEOUT_S = 5.0
"""A waiting process that takes no order, or does not end, is killed after this long."""

_NO_LOG = Path(os.devnull)


class EarlyStart:
    """The process that will be the client. It needs no run folder."""

    def __init__(self, module: str, env: Mapping[str, str]) -> None:
        """The server, `module`, gets a temporary folder and its socket as arguments. It calls
        `receive_order` during its imports. Raises OSError."""
        self._scratch = tempfile.TemporaryDirectory(prefix="rl_ft-", ignore_cleanup_errors=True)
        self._channel, theirs = socket.socketpair()
        server, fd = [sys.executable, "-m", module], theirs.fileno()
        argv = [sys.executable, "-m", __name__, str(fd), self._scratch.name, _key(server, env)]
        with theirs:  # if this process dies, the other sees the channel close, and cleans up
            self._waiting: process.Child | None = process.spawn(
                [*argv, *server], log=_NO_LOG, env=env, outlives_parent=True, fds=[fd]
            )

    def become(
        self, argv: Sequence[str], *, log: Path, env: Mapping[str, str], outlives_parent: bool
    ) -> process.Child | None:
        """Like `process.spawn`, but returns None if the process is used or gone."""
        child = self._waiting
        if child is None:
            return None
        parent = None if outlives_parent else os.getpid()
        try:
            self._channel.settimeout(ANSWER_TIMEOUT_S)
            _send_order(self._channel, log, [list(argv), dict(env), parent])
        except OSError:
            self.close()
            return None
        self._waiting = None
        child.log, child.started_mono_s = log, time.monotonic()
        return child

    def close(self) -> None:
        """End both processes, unless the client has started."""
        child = self._waiting
        if child is not None:
            self._waiting = None
            with contextlib.suppress(OSError):
                self._channel.settimeout(ANSWER_TIMEOUT_S)
                self._channel.shutdown(socket.SHUT_WR)
                self._channel.recv(1)
            child.end()
        self._channel.close()
        self._scratch.cleanup()


def take_server(command: Sequence[str], env: Mapping[str, str], log: Path) -> OwnServer | None:
    """The server that this process was given, which continues as if `command` had started it. It is
    offered once, and is ended if it began with another module or environment."""
    given = os.environ.pop(SERVER_ENV, "")
    if not given:
        return None
    client, pid, fd, key = json.loads(given)
    if client != os.getpid():
        return None
    control = socket.socket(fileno=fd)
    control.set_inheritable(False)
    with contextlib.suppress(OSError):
        if key == _key(command, env):
            _send_order(control, log, list(command[3:]))
            return OwnServer(pid, control)
    control.close()
    _end(pid)
    return None


def receive_order(channel: socket.socket) -> Any:
    """Wait for an order, and send all further output to its log. Raises EOFError."""
    fds = socket.recv_fds(channel, 1, 1)[1]
    if fds:
        os.dup2(fds[0], 1)
        os.dup2(fds[0], 2)
        os.close(fds[0])
    with channel.makefile("rb") as reader:
        line = reader.readline()
        if not line.endswith(b"\n"):
            raise EOFError("no order has come")
    return json.loads(line)


def _send_order(channel: socket.socket, log: Path, order: object) -> None:
    log.parent.mkdir(parents=True, exist_ok=True)
    with open(log, "ab") as out:
        socket.send_fds(channel, [b"o"], [out.fileno()])
    channel.sendall(f"{json.dumps(order)}\n".encode())


def _key(command: Sequence[str], env: Mapping[str, str]) -> str:
    return hashlib.sha256(json.dumps([command[:3], sorted(env.items())]).encode()).hexdigest()


def _end(server: int) -> None:
    with contextlib.suppress(ProcessLookupError, ChildProcessError):
        os.killpg(server, signal.SIGKILL)  # imports start programs too
        os.waitpid(server, 0)


def main(channel_fd: str, scratch: str, key: str, *command: str) -> None:
    channel, (ours, theirs) = socket.socket(fileno=int(channel_fd)), socket.socketpair()
    with theirs:
        fd = theirs.fileno()
        server = process.spawn([*command, scratch, str(fd)], log=_NO_LOG, env=os.environ, fds=[fd])
    with channel:
        try:
            argv, env, parent = receive_order(channel)
        except EOFError:
            _end(server.pid)
            shutil.rmtree(scratch, ignore_errors=True)
            return
    if parent is not None:
        die_with(parent)
    signal.pthread_sigmask(signal.SIG_SETMASK, {signal.SIGHUP})  # as in parent_bound.py
    ours.set_inheritable(True)
    env[SERVER_ENV] = json.dumps([os.getpid(), server.pid, ours.fileno(), key])
    os.execvpe(argv[0], argv, env)


if __name__ == "__main__":
    main(*sys.argv[1:])
