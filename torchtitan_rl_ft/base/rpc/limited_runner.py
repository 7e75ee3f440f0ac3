"""An HTTP server for unauthenticated clients, which limits the connections they can hold."""

from __future__ import annotations

import asyncio
from typing import Any, cast, override

from aiohttp import web

MOST_CONNECTIONS = 128
"""Per server. Further connections are closed at once, to leave the process file descriptors."""

KEEPALIVE_S = 15.0
"""An idle connection is closed after this time; aiohttp's default is an hour."""


class LimitedRunner(web.AppRunner):
    """A web.AppRunner that accepts at most MOST_CONNECTIONS connections at a time."""

    def __init__(self, app: web.Application, **more: Any) -> None:
        super().__init__(app, keepalive_timeout=KEEPALIVE_S, **more)
        self._most = MOST_CONNECTIONS

    @property
    @override
    def server(self) -> web.Server | None:
        """The protocol factory, which asyncio calls for each connection."""
        made = super().server
        return None if made is None else cast(web.Server, _Limited(made, self._most))


class _Limited:
    def __init__(self, server: web.Server, most: int) -> None:
        self._server, self._most = server, most

    def __call__(self) -> asyncio.BaseProtocol:
        full = len(self._server.connections) >= self._most
        return _Refused() if full else self._server()


class _Refused(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).abort()
