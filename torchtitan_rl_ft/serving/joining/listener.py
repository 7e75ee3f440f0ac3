"""Accepts TLS connections from anywhere, and bounds those that have not shown a ticket yet."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from typing import NamedTuple

from aiohttp import web

from torchtitan_rl_ft.base.host.address import accept

MAX_STRANGERS = 64
"""A further connection replaces the oldest, so that idle ones cannot keep workers out."""

STRANGER_S = 10.0
"""The time for the handshake and the first request."""


class _Stranger(NamedTuple):
    task: asyncio.Task[None]
    admitted: asyncio.Event


class Listener:
    """Hands connections to `server`, with the TLS context that `tls` returns at that time."""

    def __init__(self, server: web.Server, tls: Callable[[], ssl.SSLContext]) -> None:
        self._server, self._tls = server, tls
        self._strangers: dict[web.RequestHandler, _Stranger] = {}

    async def run(self, listening: socket.socket) -> None:
        """Until cancelled. It then closes `listening`."""
        try:
            while True:
                connection = await accept(listening)
                if len(self._strangers) >= MAX_STRANGERS:
                    self._strangers.pop(next(iter(self._strangers))).task.cancel()
                handler, admitted = self._server(), asyncio.Event()
                task = asyncio.create_task(self._greet(connection, handler, admitted))
                self._strangers[handler] = _Stranger(task, admitted)
                await asyncio.sleep(0)  # the task now owns the connection
        finally:
            listening.close()
            for stranger in self._strangers.values():
                stranger.task.cancel()

    def admit(self, handler: web.RequestHandler) -> None:
        """Let a connection stay, because it has shown the ticket."""
        stranger = self._strangers.pop(handler, None)
        if stranger is not None:
            stranger.admitted.set()

    async def _greet(
        self, connection: socket.socket, handler: web.RequestHandler, admitted: asyncio.Event
    ) -> None:
        secure, transport = asyncio.get_running_loop().connect_accepted_socket, None
        try:
            with contextlib.suppress(OSError):  # which includes the timeout
                async with asyncio.timeout(STRANGER_S):
                    transport, _ = await secure(lambda: handler, connection, ssl=self._tls())
                    await admitted.wait()
        finally:
            self._strangers.pop(handler, None)
            if transport is not None and not admitted.is_set():
                transport.abort()
