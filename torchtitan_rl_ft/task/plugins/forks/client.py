"""Starts a process for the user's code: a fork of the job's script, or a new interpreter."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
from collections import Counter
from collections.abc import Generator
from dataclasses import asdict, dataclass, field
from signal import Signals
from typing import Any

from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.base.exit_codes import Transient
from torchtitan_rl_ft.base.host import process, syscalls
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.task.plugins.forks import server
from torchtitan_rl_ft.task.plugins.time_limit import call_limit
from torchtitan_rl_ft.task.plugins.workers.process import WorkerDied

SERVER_ENV = "TORCHTITAN_RL_FT_FORK_SERVER"
"""The private folder with the server's socket. If it is set, nothing else may stand in for a fork:
a new interpreter would lack the script's state."""

SOCKET = "forks.socket"
FORK_TIMEOUT_S = 60.0

_running = Counter[tuple[str, ...]]()  # by command


@dataclass
class Program:
    """What a process runs. It finds its channel, a socket, as its standard input."""

    command: list[str]
    """Starts it in a new interpreter. `ps` shows this for a fork too."""

    function: str
    """What a fork calls instead, as `module:name`."""

    arguments: dict[str, Any]
    env: dict[str, str]
    folder: str = field(default_factory=os.getcwd)
    has_twin: bool = False
    """Whether the same program is running already. The two must not draw the same numbers."""


class Fork:
    """Like `asyncio.subprocess.Process`. It leads a Unix session, and dies with this process."""

    def __init__(
        self,
        pid: int,
        command: list[str],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self.pid = pid
        self.returncode: int | None = None
        """None while it runs, and if the server has died."""
        self._exit = in_background(self._until_exit(tuple(command), reader, writer))

    async def wait(self) -> int | None:
        await asyncio.shield(self._exit)
        return self.returncode

    def send_signal(self, signum: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            if not self._exit.done():
                process.kill(ProcessId.of(self.pid), Signals(signum))

    async def _until_exit(
        self, command: tuple[str, ...], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            with contextlib.suppress(ConnectionError, ValueError):
                self.returncode = int(await reader.readline())
        finally:
            _running[command] -= 1
            writer.close()


Child = asyncio.subprocess.Process | Fork


def has_server() -> bool:
    return bool(os.getenv(SERVER_ENV))


def advice_on_timeouts() -> str:
    """A sentence to append to the error of a late call. Empty in a job without a script."""
    advice = (
        ". A fork of the script lacks the script's other threads: if the call waits for one, or "
        "for a lock that one held, create that on first use"
    )
    return advice if has_server() else ""


async def start(program: Program, channel: int, *, needs_script: bool) -> Child:
    """Start a process that leads a Unix session, and writes its output to this process's stderr.

    With `needs_script`, it is a fork of the job's script, if there is one. Raises WorkerDied,
    OSError.
    """
    if needs_script and has_server():
        return await _fork(program, channel)
    return await asyncio.create_subprocess_exec(
        *process.bound_to_parent(program.command),
        stdin=channel,
        stdout=2,
        env=program.env,
        start_new_session=True,
    )


async def _fork(program: Program, channel: int) -> Fork:
    command = tuple(program.command)
    program.has_twin = _running[command] > 0
    with contextlib.ExitStack() as undo:
        _running[command] += 1
        undo.callback(_running.subtract, [command])
        connection = undo.enter_context(socket.socket(socket.AF_UNIX))
        try:
            connection.setblocking(False)
            with open(syscalls.memfd_create("program"), "w+") as file:
                json.dump(asdict(program), file)
                file.seek(0)
                with address(os.environ[SERVER_ENV]) as path:
                    connection.connect(path)
                server.send(connection, server.FORK, [channel, 2, file.fileno()])
            reader, writer = await asyncio.open_connection(sock=connection)
            undo.callback(writer.close)
            async with call_limit(FORK_TIMEOUT_S):
                pid = int(await reader.readline())
        except (OSError, ValueError) as e:
            problem = f"the script's fork server does not answer ({type(e).__name__}: {e})"
            raise WorkerDied(Transient(f"{problem}. Run the script again")) from e
        undo.pop_all()
    return Fork(pid, program.command, reader, writer)


@contextlib.contextmanager
def address(folder: str, name: str = SOCKET) -> Generator[str]:
    """A path to a socket that is short enough for one, however long the folder's is."""
    fd = os.open(folder, os.O_PATH)
    try:
        yield f"/proc/self/fd/{fd}/{name}"
    finally:
        os.close(fd)
