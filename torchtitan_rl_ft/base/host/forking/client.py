"""Keeps a fork server running, and requests forks from it. No process depends on the server: while
it is unavailable, the caller starts programs as usual."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO

from torchtitan_rl_ft.base.concurrency.repeats import doubling
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.host.forking.server import OwnServer
from torchtitan_rl_ft.base.host.stop_signal import wait_if_terminated

IMPORT_WAIT_S = 120.0
"""How long after its start callers wait for a server that is still importing."""

IMPORT_TIMEOUT_S = 600.0
"""A server that is not ready after this long is replaced."""

FORK_TIMEOUT_S = 5.0
"""A server that has not forked after this long is replaced."""

RESTART_DELAY_S, MAX_RESTART_DELAY_S = 2.0, 300.0
"""The pause before a restart. It doubles as long as servers last less than the maximum."""

_UNKNOWN_EXIT_CODE = 255


class ForkServer:
    """Use it from the main thread, like `process.spawn`."""

    def __init__(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        next_log: Callable[[], Path],
        warn: Callable[[str], object],
        inherited: OwnServer | None = None,
    ) -> None:
        """`command` calls `server.run`, and gets its socket's descriptor as the last argument. With
        `inherited`, it is needed only if that server fails."""
        self._command, self._env, self._next_log, self._warn = command, env, next_log, warn
        self._inherited = inherited
        self._ready: tuple[process.Child, socket.socket] | None = None
        self._not_importing = asyncio.Event()

    async def run(self) -> None:
        """Keep the server running until cancelled, or until it finds that forks are unsafe."""
        pauses = doubling(RESTART_DELAY_S, MAX_RESTART_DELAY_S)
        while True:
            began_s = time.monotonic()
            try:
                failure = await self._run_once()
            except OSError as e:
                failure = f"cannot be started: {e}"
            if failure is None:
                return
            if time.monotonic() - began_s > MAX_RESTART_DELAY_S:
                pauses = doubling(RESTART_DELAY_S, MAX_RESTART_DELAY_S)
            delay_s = next(pauses)
            self._warn(f"{failure}; restarting it in {delay_s:g} s")
            await asyncio.sleep(delay_s)

    async def wait_for_imports(self) -> None:
        """Waiting for the server is faster than importing beside it. `run` must be running."""
        await self._not_importing.wait()

    async def fork(
        self,
        argv: Sequence[str],
        *,
        log: Path,
        env: Mapping[str, str],
        outlives_parent: bool = False,
        held: bool = False,
    ) -> process.Child | None:
        """Like `process.spawn`, but returns None if the server is unavailable. Raises OSError if
        the log cannot be opened."""
        await self.wait_for_imports()
        ready = self._ready
        if ready is None:
            return None
        server, control = ready
        program = json.dumps([list(argv), dict(env), outlives_parent])
        log.parent.mkdir(parents=True, exist_ok=True)
        with open(log, "ab") as out:
            try:
                async with asyncio.timeout(FORK_TIMEOUT_S):
                    forked = await _request(control, out.fileno(), program)
                child = process.Child(forked, log)
                if not held:
                    child.resume()
                return child
            except OSError as e:
                if self._ready is ready:
                    self._ready = None
                    self._warn(f"did not fork: {str(e) or f'no answer in {FORK_TIMEOUT_S:g} s'}")
                    server.send(signal.SIGKILL)
                return None

    async def _run_once(self) -> str | None:
        """Returns how the server has failed, or None if another one would be unsafe too."""
        self._not_importing.clear()
        try:
            server, control = self._start()
            with control:
                try:
                    return await self._watch(server, control)
                finally:
                    self._ready = None
                    server.end()
        finally:
            self._not_importing.set()

    def _start(self) -> tuple[process.Child, socket.socket]:
        log = self._next_log()
        if self._inherited is not None:
            (pid, ours), self._inherited = self._inherited, None
            return process.Child(_Forked(pid), log), ours
        ours, theirs = socket.socketpair()
        with theirs:
            command = [*self._command, str(theirs.fileno())]
            return process.spawn(command, log=log, env=self._env, fds=[theirs.fileno()]), ours

    async def _watch(self, server: process.Child, control: socket.socket) -> str | None:
        control.setblocking(False)
        patience = asyncio.get_running_loop().call_later(IMPORT_WAIT_S, self._not_importing.set)
        try:
            async with asyncio.timeout(IMPORT_TIMEOUT_S):
                hazard = await _read_line(control)
        except TimeoutError:
            return f"was not ready after {IMPORT_TIMEOUT_S:g} s; log: {server.log}"
        except ConnectionError:  # it is exiting
            pass
        else:
            if hazard:
                self._warn(f"is off, because after its imports {hazard}")
                return None
            self._ready = server, control
        finally:
            patience.cancel()
        self._not_importing.set()
        returncode, self._ready = await server.wait(), None
        await wait_if_terminated(returncode)
        return f"has ended: {process.describe(returncode)}; log: {server.log}"


async def _request(control: socket.socket, log_fd: int, program: str) -> _Forked:
    """Returns a fork that is held. Raises OSError."""
    ours, theirs = socket.socketpair()
    with ours, process.adopting_orphans():
        with theirs:
            socket.send_fds(control, [b"f"], [theirs.fileno(), log_fd])
        ours.setblocking(False)
        pid = int(await _read_line(ours))
        await asyncio.get_running_loop().sock_sendall(ours, f"{program}\n".encode())
        ours.setblocking(True)
        return _Forked(pid, os.fdopen(ours.detach(), "wb", buffering=0))


async def _read_line(peer: socket.socket) -> str:
    line = b""
    while not line.endswith(b"\n"):
        more = await asyncio.get_running_loop().sock_recv(peer, 4096)
        if not more:
            raise ConnectionError("it closed the connection")
        line += more
    return line.decode().strip()


class _Forked:
    """A `process.Handle` for a child that `subprocess` did not start."""

    def __init__(self, pid: int, stdin: IO[bytes] | None = None) -> None:
        self.pid, self.stdin = pid, stdin
        self._returncode: int | None = None

    def poll(self) -> int | None:
        return self._reap(os.WNOHANG)

    def wait(self) -> int:
        returncode = self._reap(0)
        assert returncode is not None
        return returncode

    def send_signal(self, sig: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, sig)

    def _reap(self, options: int) -> int | None:
        if self._returncode is None:
            try:
                pid, status = os.waitpid(self.pid, options)
                self._returncode = os.waitstatus_to_exitcode(status) if pid else None
            except ChildProcessError:  # `reap_adopted` came before the caller knew the pid
                self._returncode = _UNKNOWN_EXIT_CODE
        return self._returncode
