"""HTTP servers of the roles. They bind to loopback by default and require the run's secret."""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, cast, override

import msgspec
from aiohttp import web

from torchtitan_rl_ft.base.concurrency.fairness import turn
from torchtitan_rl_ft.base.limits import BODY_TOO_LARGE, MAX_BODY_BYTES
from torchtitan_rl_ft.base.liveness import epochs
from torchtitan_rl_ft.base.rpc import RouteRefusal

logger = logging.getLogger(__name__)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

MOST_CONNECTIONS = 128
"""Per server. Further connections are closed at once, to leave the process file descriptors."""

KEEPALIVE_S = 15.0
"""An idle connection is closed after this time; aiohttp's default is an hour."""


class RequestError(RouteRefusal):
    """A refusal that needs no type of its own."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def require_epoch(request: web.Request) -> None:
    """Raises RequestError (403) if the sender has an epoch that is no longer valid."""
    epoch = request.headers.get(epochs.EPOCH_HEADER)
    if epoch and not epochs.is_valid(epoch):
        raise RequestError(403, "the supervisor has replaced this process")


async def read_body[T](
    request: web.Request,
    body_type: type[T],
    check: Callable[[bytes | bytearray], None] | None = None,
) -> T:
    """Decode the JSON body into `body_type`, usually a `msgspec.Struct`. No body counts as `{}`.

    Raises RequestError (400) that names the invalid field. A ValueError in the struct's
    `__post_init__` becomes the same error. `check` may refuse the body before it is decoded.
    """
    data = await _read(request)
    if check:
        check(data)
    await turn(len(data) // 2048)  # the small requests of the ledger never wait
    require_epoch(request)  # again: the sender may have frozen between its headers and its body
    return _decode(data, body_type)


async def read_large_body[T](
    request: web.Request, body_type: type[T], parsers: Mapping[str, Callable[[bytes], object]]
) -> T:
    """Like `read_body`, but decode in a thread. `parsers` decode the JSON of some fields, and raise
    ValueError."""
    data = await _read(request)

    def decode() -> T:
        try:
            fields = msgspec.json.decode(data, type=dict[str, msgspec.Raw]).items()
            values = {key: parsers.get(key, msgspec.json.decode)(bytes(raw)) for key, raw in fields}
            return msgspec.convert(values, body_type)
        except (ValueError, RecursionError):  # the slower way accepts more, or words the error
            return _decode(data, body_type)

    body = await asyncio.to_thread(decode)
    require_epoch(request)
    return body


async def _read(request: web.Request) -> bytes | bytearray:
    data = bytearray()  # `request.read` would keep the body until the response ends
    async for part in request.content.iter_any():
        data += part
        if len(data) > MAX_BODY_BYTES:
            raise RequestError(413, BODY_TOO_LARGE)
    return data or b"{}"


def _decode[T](data: bytes | bytearray, body_type: type[T]) -> T:
    try:
        try:
            body = msgspec.json.decode(data)
        except ValueError:  # such as the NaN and Infinity that Python clients send
            body = json.loads(data)
    except (ValueError, RecursionError) as e:  # RecursionError: nested too deeply
        raise RequestError(400, f"body is not JSON: {e}") from e
    if not isinstance(body, dict):
        raise RequestError(400, "body is not a JSON object")
    try:
        return msgspec.convert(body, body_type)
    except msgspec.ValidationError as e:
        raise RequestError(400, f"invalid request: {e}") from e


def read_query[T](request: web.Request, kind: type[T]) -> T:
    """Raises RequestError (400)."""
    try:
        return msgspec.convert(dict(request.query), kind, strict=False)
    except msgspec.ValidationError as e:
        raise RequestError(400, f"invalid query: {e}") from e


def error_response(status: int, message: str) -> web.Response:
    return web.json_response({"error": message}, status=status)


def authorised(secret: str) -> Any:
    """Middleware that answers 401 before a handler runs unless the run's secret is presented, and
    403 to a process whose epoch has been revoked."""

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        given = request.headers.get("Authorization", "")
        if not hmac.compare_digest(given.encode(), f"Bearer {secret}".encode()):
            return error_response(401, "missing or wrong token")
        try:
            require_epoch(request)
            return await handler(request)
        except RouteRefusal as e:
            return error_response(e.status, str(e))
        except web.HTTPException:
            raise
        except Exception as e:
            logger.exception("%s %s failed", request.method, request.path)
            return error_response(500, f"{type(e).__name__}: {e}")

    return check


def make_app(token: str, routes: list[web.RouteDef]) -> web.Application:
    """An application that requires the secret `token` on every route, even one added later."""
    app = web.Application(middlewares=[authorised(token)], client_max_size=MAX_BODY_BYTES)
    app.router.add_routes(routes)
    return app


async def start(
    app: web.Application,
    host: str = "127.0.0.1",
    port: int = 0,
    *,
    grace_s: float = 2.0,
    limited: bool = False,
) -> tuple[str, web.AppRunner]:
    """Start serving and return (url, runner). `port=0` picks a free port. The runner's cleanup
    waits `grace_s` for pending responses. `limited` caps the number of connections.

    Raises OSError when the port is in use.
    """
    make = LimitedRunner if limited else web.AppRunner
    runner = make(app, access_log=None, shutdown_timeout=grace_s)
    await runner.setup()
    site = web.TCPSite(runner, host, port)
    await site.start()
    bound = runner.addresses[0][1]
    return f"http://{host}:{bound}", runner


class LimitedRunner(web.AppRunner):
    """A server for unauthenticated clients, which accepts at most MOST_CONNECTIONS at a time."""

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
