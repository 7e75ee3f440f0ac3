"""Listens at environment.endpoint_address, and passes each connection to the episode of its key.

    client --- TCP ---> Gate (rollout role) --- the open socket ---> Endpoint (the episode's worker)

The gate reads only a request's headers, and keeps no table: a key names the Unix socket of its
endpoint, which vanishes with the episode or its worker. So any gate can serve any episode of its
port, and several may share that port, as those of a job and of a `preview` beside it do.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import socket

from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.base.host import open_files
from torchtitan_rl_ft.base.host.address import accept, host_and_port, listen, public_address
from torchtitan_rl_ft.base.limits import MAX_HEADER_BYTES
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments.endpoint import WRONG_KEY, inbox
from torchtitan_rl_ft.task.environments.openai_format import Refusal

MAX_STRANGERS = 1024
"""Connections that have not shown a key. A further one replaces the oldest, so that idle ones
cannot keep agents out."""

STRANGER_S = 60.0
"""The time for a request's headers."""

KEEPALIVE_S = 60
"""A request is silent while engines recover, and a NAT forgets a silent connection."""

_FULL_BACKLOG_S = 0.01
_KEY = re.compile(rb"^(?:authorization:[ \t]*bearer |x-api-key:)[ \t]*(\S+)", re.I | re.M)
_TOO_LONG = Refusal("invalid_request", f"the headers exceed {MAX_HEADER_BYTES >> 10} KiB", 431)


class Gate:
    def __init__(self, address: str) -> None:
        """Listens until `close`. Raises ConfigError."""
        try:
            self._listening = listen(address, shared=True)
        except OSError as e:
            raise ConfigError(
                f"cannot listen at environment.endpoint_address = {address!r} ({e.strerror or e}): "
                "choose an address of this host, and a free port"
            ) from e
        self._listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        self.address = public_address(address)
        """HOST:PORT for the agents' `base_url`."""
        self._port = host_and_port(address)[1]
        self._most = min(MAX_STRANGERS, open_files.raise_limit() // 8)
        self._strangers: dict[socket.socket, asyncio.Task[None]] = {}
        self._accepting = in_background(self._accept())

    async def close(self) -> None:
        tasks = [self._accepting, *self._strangers.values()]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        self._listening.close()

    async def _accept(self) -> None:
        while True:
            connection = await accept(self._listening)
            if len(self._strangers) >= self._most:
                self._strangers.pop(next(iter(self._strangers))).cancel()
            self._strangers[connection] = in_background(self._greet(connection))
            await asyncio.sleep(0)  # the task now owns the connection

    async def _greet(self, connection: socket.socket) -> None:
        try:
            with contextlib.suppress(OSError):  # which includes the timeout
                async with asyncio.timeout(STRANGER_S):
                    await self._route(connection)
        finally:
            self._strangers.pop(connection, None)
            connection.close()

    async def _route(self, connection: socket.socket) -> None:
        data = bytearray()
        searched = 0
        while (end := data.find(b"\r\n\r\n", searched)) < 0:
            if len(data) == MAX_HEADER_BYTES:
                return await _refuse(connection, _TOO_LONG)
            searched = max(0, len(data) - 3)
            more = await _receive(connection, MAX_HEADER_BYTES - len(data))
            if not more:
                return None
            data += more
        for key in _KEY.findall(bytes(data[:end]))[:2]:  # a client may send both headers
            with contextlib.suppress(ConnectionError):  # no episode has this key
                return await _pass_on(connection, bytes(data), inbox(self._port, key))
        return await _refuse(connection, WRONG_KEY)


async def _pass_on(connection: socket.socket, data: bytes, name: str) -> None:
    """Send the connection, and the `data` that was read from it, to the Unix socket `name`."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as line:
        line.setblocking(False)
        while True:
            with contextlib.suppress(BlockingIOError):
                line.connect(name)
                break
            await asyncio.sleep(_FULL_BACKLOG_S)
        socket.send_fds(line, [data], [connection.fileno()])


async def _refuse(connection: socket.socket, refusal: Refusal) -> None:
    body = json.dumps(refusal.body())
    lines = f"HTTP/1.0 {refusal.status} Refused", "Content-Type: application/json"
    text = "\r\n".join([*lines, f"Content-Length: {len(body)}", "", body])
    await asyncio.get_running_loop().sock_sendall(connection, text.encode())
    connection.shutdown(socket.SHUT_WR)
    # Closing with unread data would reset the connection before the client has read the answer.
    for _ in range(256):
        if not await _receive(connection, MAX_HEADER_BYTES):
            break


async def _receive(connection: socket.socket, most: int) -> bytes:
    await asyncio.sleep(0)  # `sock_recv` does not yield while a client keeps sending
    return await asyncio.get_running_loop().sock_recv(connection, most)
