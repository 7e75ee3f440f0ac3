"""A worker's requests to its job. They are repeated while the job is away."""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import urllib.request
from collections.abc import Awaitable, Callable

import aiohttp
import msgspec
from yarl import URL

from torchtitan_rl_ft import __version__
from torchtitan_rl_ft.base.host.address import host_and_port
from torchtitan_rl_ft.base.host.terminal import duration
from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.serving.joining import messages as m
from torchtitan_rl_ft.serving.joining.link import MAX_MESSAGE_BYTES, Link
from torchtitan_rl_ft.serving.joining.ticket import Ticket
from torchtitan_rl_ft.weights.manifest import Manifest, decode_manifest

RETRY_S = 0.5
CONNECT_S = 10.0
STALL_S = m.POLL_S + 10.0

_NEW_TICKET = "get the current one with `torchtitan ticket RUN`"


class JobEnded(Exception):
    """The worker's task is done."""


class SettingsChanged(Exception):
    """The job has come back with another offer than the one that this worker has taken."""


class JobUnreachable(Exception):
    """The job has not answered for as long as the worker waits."""


class JobClient:
    """Use it in `async with`. Its requests raise JobEnded, SettingsChanged, JobUnreachable, and
    ConfigError if the job refuses this worker."""

    def __init__(self, ticket: Ticket, wait_s: float, say: Callable[[str], None]) -> None:
        self.url, self._address = f"https://{ticket.address}", ticket.address
        self._wait_s, self._say = wait_s, say
        self._absence: Deadline | None = None
        self._proxy = _proxy_for(ticket.address)

        # aiohttp would also send a header of the session to the proxy, unencrypted.
        async def with_secret(
            request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
        ) -> aiohttp.ClientResponse:
            request.headers["Authorization"] = f"Bearer {ticket.secret}"
            return await send(request)

        self.http = aiohttp.ClientSession(
            proxy=self._proxy,
            connector=aiohttp.TCPConnector(limit=0, ssl=aiohttp.Fingerprint(ticket.certificate)),
            headers={m.RELEASE_HEADER: __version__},
            middlewares=[with_secret],
            timeout=aiohttp.ClientTimeout(sock_connect=CONNECT_S, sock_read=STALL_S),
        )

    async def __aenter__(self) -> JobClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.http.close()

    async def offer(self) -> m.Offer:
        """Take the job's current settings. Later requests work only for as long as they hold."""
        self.http.headers.pop(m.OFFER_HEADER, None)
        encoded = await self._get(m.OFFER_ROUTE)
        self.http.headers[m.OFFER_HEADER] = m.offer_digest(encoded)
        return msgspec.msgpack.decode(encoded, type=m.Offer)

    async def next_manifest(self, after: str) -> Manifest:
        """Wait until the job's version is another one than that with the digest `after`."""
        while not (data := await self._get(f"{m.MANIFEST_ROUTE}?after={after}")):
            pass
        return await asyncio.to_thread(decode_manifest, data, "the job's manifest")

    async def link(self, id: str) -> Link:
        host = re.sub(r"[^A-Za-z0-9_.-]", "_", socket.gethostname())[:64] or "_"

        async def connect() -> Link:
            async with asyncio.timeout(STALL_S):
                url, hello = self.url + m.LINK_ROUTE, msgspec.to_builtins(m.Hello(id, host))
                opened = self.http.ws_connect(url, params=hello, max_msg_size=MAX_MESSAGE_BYTES)
                return Link(await opened)

        return await self._patiently(connect)

    async def _get(self, route: str) -> bytes:
        async def get() -> bytes:
            async with self.http.get(self.url + route) as response:
                body = await response.read()
            if response.status == m.ENDED:
                raise JobEnded
            if response.status == 401:
                raise ConfigError(f"the job refuses this ticket's secret: {_NEW_TICKET}")
            if response.status == 412:
                raise ConfigError(msgspec.json.decode(body)["error"])
            response.raise_for_status()
            return body

        return await self._patiently(get)

    async def _patiently[T](self, request: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                answer = await request()
            except aiohttp.ServerFingerprintMismatch:
                raise ConfigError(
                    f"the ticket was revoked, or is not for the job at {self._address}: "
                    f"{_NEW_TICKET}"
                ) from None
            except (aiohttp.ClientError, OSError) as e:
                is_changed = isinstance(e, aiohttp.ClientResponseError) and e.status == m.CHANGED
                if is_changed and not isinstance(e, aiohttp.ClientHttpProxyError):
                    self._absence = None
                    raise SettingsChanged from None
                self._note_absence(e)
                await asyncio.sleep(RETRY_S)
                continue
            if self._absence is not None:
                self._say("the job answers")
            self._absence = None
            return answer

    def _note_absence(self, error: Exception) -> None:
        cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
        if isinstance(error, aiohttp.ClientResponseError):  # its text can have the proxy's password
            cause = f"{error.status} {error.message}"
        way = f" through the proxy {self._proxy.host_port_subcomponent}" if self._proxy else ""
        problem = f"no job answers at {self._address}{way} ({str(cause) or 'timeout'})"
        if self._absence is None and self._wait_s:
            self._say(f"{problem}; trying for {duration(self._wait_s)}")
        self._absence = self._absence or Deadline(self._wait_s)
        if self._absence.expired():
            remedy = "this machine can reach that port"
            if self._proxy:
                remedy = "the proxy allows that port, or add the job's host to NO_PROXY"
            raise JobUnreachable(f"{problem}: check that the job runs, and that {remedy}")


def _proxy_for(address: str) -> URL | None:
    """The proxy that HTTPS_PROXY and NO_PROXY choose. Raises ConfigError.

    aiohttp's `trust_env` would also read ~/.netrc, whose password conflicts with the ticket's.
    """
    named = urllib.request.getproxies().get("https")
    if not named or any(map(urllib.request.proxy_bypass, (address, host_and_port(address)[0]))):
        return None
    with contextlib.suppress(ValueError):
        proxy = URL(named if "://" in named else f"http://{named}")
        if proxy.scheme == "http" and proxy.host:
            return proxy
    raise ConfigError(
        "HTTPS_PROXY must have the form http://[USER:PASSWORD@]HOST:PORT: correct it, or add the "
        "job's host to NO_PROXY"
    )
