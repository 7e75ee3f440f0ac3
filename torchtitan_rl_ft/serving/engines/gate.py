"""Serving's side of the gate at which an engine waits (models/platform/sglang_gate.py)."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

from torchtitan_rl_ft.models.platform.sglang_gate import OPEN, SOCKET


class Gate:
    """The engine that waits here ends if this process does, or calls `close` before `open`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.reached = asyncio.Event()
        """Set once a scheduler waits."""
        self._server: asyncio.Server | None = None
        self._waiters: list[asyncio.StreamWriter] = []

    async def listen(self) -> None:
        """Raises OSError."""
        self._server = await asyncio.start_unix_server(self._hold, self._folder / SOCKET)

    def open(self) -> None:
        with contextlib.suppress(OSError):  # the engine then ends, and is replaced
            (self._folder / OPEN).touch()
        self.close()

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        while self._waiters:
            self._waiters.pop().close()

    async def _hold(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._waiters.append(writer)
        if self._server is None:  # it was accepted just before the end
            self.close()
        with contextlib.suppress(OSError):
            if await reader.read(1):
                self.reached.set()
