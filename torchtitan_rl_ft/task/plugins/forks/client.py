"""Asks the fork server of the job's script for a fork."""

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
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.task.plugins.time_limit import call_limit
from torchtitan_rl_ft.task.plugins.workers.process import WorkerDied

SERVER_ENV = "TORCHTITAN_RL_FT_FORK_SERVER"
"""The private folder with the server's socket. If it is set, nothing else may stand in for a fork:
a new interpreter would lack the script's state."""

SOCKET = "forks.socket"
FORK_TIMEOUT_S = 60.0

_running = Counter[tuple[str, ...]]()  # by title


@dataclass
class Program:
    function: str
    """As `module:name`. It gets the descriptor of its channel, and `arguments`."""

    arguments: dict[str, Any]
    title: list[str]
    """The command line that `ps` shows."""

    env: dict[str, str]
    folder: str = field(default_factory=os.getcwd)
    has_twin: bool = False
    """Whether the same program is running already. The two must not draw the same numbers."""


class Fork:
    """Like `asyncio.subprocess.Process`. It leads a Unix session, and dies with this process."""

    def __init__(
        self, pid: int, title: list[str], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.pid = pid
        self.returncode: int | None = None
        """None while it runs, and if the server has died."""
        self._exit = in_background(self._until_exit(tuple(title), reader, writer))

    async def wait(self) -> int | None:
        await asyncio.shield(self._exit)
        return self.returncode

    def send_signal(self, signum: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            if not self._exit.done():
                process.kill(ProcessId.of(self.pid), Signals(signum))

    async def _until_exit(
        self, title: tuple[str, ...], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            with contextlib.suppress(ConnectionError, ValueError):
                self.returncode = int(await reader.readline())
        finally:
            _running[title] -= 1
            writer.close()


def has_server() -> bool:
    return bool(os.getenv(SERVER_ENV))


def advice_on_timeouts() -> str:
    """A sentence to append to the error of a late call. Empty in a job without a script."""
    advice = (
        ". A fork of the script lacks the script's other threads: if the call waits for one, or "
        "for a lock that one held, create that on first use"
    )
    return advice if has_server() else ""


async def start(program: Program, channel: int) -> Fork:
    """The fork writes its output to this process's stderr. Raises WorkerDied."""
    title = tuple(program.title)
    program.has_twin = _running[title] > 0
    with contextlib.ExitStack() as undo:
        _running[title] += 1
        undo.callback(_running.subtract, [title])
        connection = undo.enter_context(socket.socket(socket.AF_UNIX))
        try:
            connection.setblocking(False)
            with address(os.environ[SERVER_ENV]) as path:
                connection.connect(path)
            socket.send_fds(connection, [b"f"], [channel, 2])
            reader, writer = await asyncio.open_connection(sock=connection)
            undo.callback(writer.close)
            writer.write(json.dumps(asdict(program)).encode() + b"\n")
            async with call_limit(FORK_TIMEOUT_S):
                pid = int(await reader.readline())
        except (OSError, ValueError) as e:
            problem = f"the script's fork server does not answer ({type(e).__name__}: {e})"
            raise WorkerDied(Transient(f"{problem}. Run the script again")) from e
        undo.pop_all()
    return Fork(pid, program.title, reader, writer)


@contextlib.contextmanager
def address(folder: str, name: str = SOCKET) -> Generator[str]:
    """A path to a socket that is short enough for one, however long the folder's is."""
    fd = os.open(folder, os.O_PATH)
    try:
        yield f"/proc/self/fd/{fd}/{name}"
    finally:
        os.close(fd)
