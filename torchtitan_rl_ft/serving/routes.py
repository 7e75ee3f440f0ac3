"""The serving role's HTTP routes for publishing versions, reporting status and scaling.

Each handler decodes its request and calls `ServingService` (service.py). The handler for sample
requests is in sampling/route.py.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable

import msgspec
from aiohttp import web

from torchtitan_rl_ft.base.rpc.server import RequestError, read_body, read_large_body, read_query
from torchtitan_rl_ft.base.rpc.serving import (
    STATUS_ROUTE,
    VERSION_ROUTE,
    ReleaseRequest,
    ScaleRequest,
    TakeUsage,
    TimedRequest,
    VersionQuery,
)
from torchtitan_rl_ft.journal.samples import GenerateRequest
from torchtitan_rl_ft.serving import wrong_engines
from torchtitan_rl_ft.serving.policy.manifests import ManifestParser
from torchtitan_rl_ft.serving.sampling.route import GenerateRoute
from torchtitan_rl_ft.serving.service import ServingService
from torchtitan_rl_ft.serving.session.ownership import Ownership
from torchtitan_rl_ft.weights.messages import (
    CopyRequest,
    PublishRequest,
    ReserveCopy,
    ReserveRequest,
)
from torchtitan_rl_ft.weights.server.client import ServerError

MAX_LONG_POLL_S = 30.0
"""The longest time that a request for the next version waits, whatever timeout it asks for."""

CLOSED_POLL_S = 1.0
"""The longest wait for the next version while serving needs the trainer to publish."""


class Routes:
    """The HTTP handlers of one serving role.

    Args:
        stop: Ends the role. `/v1/shutdown` calls it once the engines are gone.
        ownership: Tracks which job owns the session, so that only that job can publish. If it is
            None, any job can.
    """

    def __init__(
        self,
        service: ServingService,
        stop: Callable[[], None],
        ownership: Ownership | None = None,
    ) -> None:
        self._service, self._stop, self._ownership = service, stop, ownership
        self._generate = GenerateRoute(service.sampler, service.admission, lambda: service.version)
        self._parsers = {"manifest": ManifestParser()}

    def table(self) -> list[web.RouteDef]:
        """Return the routes to add to serving's HTTP server."""
        return [
            *(self._in_memory() if self._service.weight_servers is not None else []),
            web.post(PublishRequest.route, self.publish),
            web.get(VERSION_ROUTE, self.version),
            web.post(GenerateRequest.route, self._generate.handle),
            web.get(STATUS_ROUTE, self.status),
            web.post(TimedRequest.route, self.check),
            web.post(TakeUsage.route, self.usage),
            *wrong_engines.routes(self._service, self._generate.forget),
            web.post(ReleaseRequest.route, self.release),
            web.post(ScaleRequest.route, self.scale),
            web.post("/v1/shutdown", self.shutdown),
        ]

    def _in_memory(self) -> list[web.RouteDef]:
        """Return the routes that exist only if the session has weight servers."""

        return [
            web.post(ReserveRequest.route, self.reserve),
            web.post(ReserveCopy.route, functools.partial(self.reserve, copy=True)),
            web.post(CopyRequest.route, self.copy),
            web.get("/v1/holders", self.weight_servers),
        ]

    async def reserve(self, request: web.Request, copy: bool = False) -> web.Response:
        """Reserve shared memory for a trainer group to write a version into (see `ReserveRequest`).

        With `copy`, the group is not the publisher, and offers to write a copy for its own node.
        """
        body = await read_body(request, ReserveRequest)
        servers = self._service.weight_servers
        assert servers is not None
        self._check_publisher(body.attempt)
        reserve = servers.reserve_copy if copy else servers.reserve
        try:
            uploads = await asyncio.wait_for(reserve(body), body.deadline_s)
        except (ServerError, TimeoutError) as e:
            why = str(e) or f"a weight server did not answer within {body.deadline_s:g} s"
            raise RequestError(503, f"no memory is reserved for step {body.step}: {why}") from e
        return web.json_response(msgspec.to_builtins(uploads))

    async def copy(self, request: web.Request) -> web.Response:
        """Record that a replica group which is not the publisher has written a version into its own
        node's weight server (see `CopyRequest`)."""
        body = await read_large_body(request, CopyRequest, self._parsers)
        servers = self._service.weight_servers
        assert servers is not None
        self._check_publisher(body.attempt)
        # The commit continues after a timeout. Otherwise the weight server could hold a copy that
        # serving has no record of.
        try:
            await asyncio.wait_for(asyncio.shield(servers.commit_copy(body)), body.deadline_s)
        except (ServerError, TimeoutError) as e:
            why = str(e) or f"{body.upload.server} did not answer within {body.deadline_s:g} s"
            raise RequestError(503, why) from e
        return web.json_response({})

    async def publish(self, request: web.Request) -> web.Response:
        """Give a trainer's weights a version number, and have engines install them (see
        `PublishRequest`)."""
        body = await read_large_body(request, PublishRequest, self._parsers)
        self._check_publisher(body.attempt)
        published = await self._service.versions.publish(
            body, lambda: self._check_publisher(body.attempt)
        )
        if self._ownership is not None:
            await self._ownership.published(body.attempt)
        return web.json_response(msgspec.to_builtins(published))

    def _check_publisher(self, job_id: str | None) -> None:
        """Refuse the request if it names a job, `job_id`, that does not own the session."""
        if self._ownership is not None:
            self._ownership.check_publisher(job_id)

    async def version(self, request: web.Request) -> web.Response:
        """Wait until engines serve a version above `after`, or until the timeout, and answer with
        the current version.

        If serving needs the trainer to publish its current weights, `awaits_publish` in the answer
        gives the reason.
        """
        query = read_query(request, VersionQuery)
        service = self._service
        timeout_s = min(query.timeout_s, MAX_LONG_POLL_S)
        if not await service.admission.opened(min(timeout_s, CLOSED_POLL_S)):
            # A job that has just attached to the session gets no samples until its own trainer has
            # published. Until then, report that no engine is serving.
            answer = await service.wait_version(query.after, 0.0)
            awaits = self._ownership.awaits_publish if self._ownership is not None else None
            return web.json_response({**answer, "serving": 0, "awaits_publish": awaits})
        awaits = service.versions.awaits_publish
        if awaits is not None:
            answer = await service.wait_version(query.after, min(timeout_s, CLOSED_POLL_S))
            return web.json_response({**answer, "awaits_publish": awaits})
        return web.json_response(await service.wait_version(query.after, timeout_s))

    async def weight_servers(self, request: web.Request) -> web.Response:
        """List the versions that engines need, and what each weight server holds and sends."""
        servers = self._service.weight_servers
        assert servers is not None
        return web.json_response(servers.directory())

    async def status(self, request: web.Request) -> web.Response:
        """Report the served version, and the state of engines, weight servers and session."""
        owned = self._ownership.status() if self._ownership is not None else {}
        return web.json_response({**self._service.status(), **owned})

    async def check(self, request: web.Request) -> web.Response:
        """Probe the serving engines now, except those that have just sent a token, and retire those
        that fail."""
        body = await read_body(request, TimedRequest)
        return web.json_response(await self._service.check(body.timeout_s, body.recent_s))

    async def usage(self, request: web.Request) -> web.Response:
        """Report the engines' token counts and idle time since the last call (see `TakeUsage`)."""
        return web.json_response(msgspec.to_builtins(self._service.take_usage()))

    async def release(self, request: web.Request) -> web.Response:
        """Have colocated engines free their device memory for the trainer."""
        body = await read_body(request, ReleaseRequest)
        released = await self._service.release(body.timeout_s, body.wait_s, body.claim)
        if released is None:
            return web.json_response({"released": [], "pending": True})
        return web.json_response({"released": released})

    async def scale(self, request: web.Request) -> web.Response:
        """Set the number of policy engines, and retry all processes parked after failures.

        If the request's `engines` is null, the number stays as it is.
        """
        body = await read_body(request, ScaleRequest)
        return web.json_response(await self._service.scale(body.engines, body.gpus))

    async def shutdown(self, request: web.Request) -> web.Response:
        """Stop all engines and weight servers, and then end the serving role."""
        await self._service.close()
        asyncio.get_running_loop().call_soon(self._stop)
        return web.json_response({})
