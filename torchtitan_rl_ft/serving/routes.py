"""The serving role's HTTP interface (docs/architecture.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from aiohttp import web

from torchtitan_rl_ft.engines.memory import ReleaseFailed
from torchtitan_rl_ft.engines.scaling import ScaleRefused
from torchtitan_rl_ft.rpc.server import RequestError, json_body
from torchtitan_rl_ft.serving.policy.releases import Announcement, PublishLate, PublishRefused
from torchtitan_rl_ft.serving.sampling.route import GenerateRoute
from torchtitan_rl_ft.serving.service import NotColocated, ServingService
from torchtitan_rl_ft.serving.session.ownership import NotOwner, Ownership
from torchtitan_rl_ft.weights.transports.base import WeightsLost

MAX_LONG_POLL_S = 30.0
CLOSED_POLL_S = 1.0


class Routes:
    """`stop` is called by /v1/shutdown once the engines are gone. Without `ownership` nobody owns
    the session: nothing is fenced."""

    def __init__(
        self,
        service: ServingService,
        stop: Callable[[], None],
        ownership: Ownership | None = None,
    ) -> None:
        self._service, self._stop, self._ownership = service, stop, ownership
        self._generate = GenerateRoute(service.sampler, service.admission, lambda: service.version)

    def table(self) -> list[web.RouteDef]:
        return [
            web.post("/v1/publish", self.publish),
            web.get("/v1/version", self.version),
            web.get("/v1/weights", self.weights),
            web.post("/v1/generate", self._generate.handle),
            web.get("/v1/status", self.status),
            web.post("/v1/check", self.check),
            web.post("/v1/release", self.release),
            web.post("/v1/scale", self.scale),
            web.post("/v1/shutdown", self.shutdown),
        ]

    async def publish(self, request: web.Request) -> web.Response:
        body = await json_body(request)
        wait = body.get("wait", "none")
        if wait not in ("first", "all", "none"):
            raise RequestError(400, f"wait is {wait!r}: first, all or none")
        attempt, ownership = body.get("attempt"), self._ownership

        def permit() -> None:
            if ownership is not None:
                ownership.check_publisher(attempt)

        try:
            permit()
            answer = await self._publish(body, wait, permit)
        except (PublishRefused, NotOwner) as e:
            raise RequestError(409, str(e)) from e
        except PublishLate as e:
            raise RequestError(503, str(e)) from e
        if ownership is not None:
            await ownership.published(attempt)
        return web.json_response(answer)

    async def _publish(
        self, body: dict[str, Any], wait: str, permit: Callable[[], None]
    ) -> dict[str, Any]:
        step, token = _field(body, "step", int), _field(body, "token", str)
        deadline_s = _number(body, "deadline_s")
        if "path" in body:
            version, installed = await self._service.publish(
                step,
                token,
                Path(_field(body, "path", str)),
                _field(body, "manifest_digest", str),
                wait,
                deadline_s,
                permit,
            )
            return {"version": version, "installed": installed}
        asked = Announcement(
            step,
            token,
            None,
            "",
            permit,
            _field(body, "layout_digest", str),
            _positive(body, "nbytes"),
        )
        wait_relays = body.get("wait_relays", "first")
        if wait_relays not in ("first", "all"):
            raise RequestError(400, f"wait_relays is {wait_relays!r}: first or all")
        version, installed, relays = await self._service.publish_image(
            asked, wait, wait_relays, deadline_s
        )
        return {"version": version, "installed": installed, "relays": relays}

    async def version(self, request: web.Request) -> web.Response:
        try:
            after = int(request.query.get("after", "0"))
            timeout_s = float(request.query.get("timeout_s", "0"))
        except ValueError as e:
            raise RequestError(400, f"after and timeout_s are numbers: {e}") from e
        timeout_s = min(timeout_s, MAX_LONG_POLL_S)
        if not await self._service.admission.opened(min(timeout_s, CLOSED_POLL_S)):
            # To the owner's rollouts nothing is served before its trainer has published.
            answer = await self._service.wait_version(after, 0.0)
            awaits = self._ownership.awaits_publish if self._ownership is not None else None
            return web.json_response({**answer, "serving": 0, "awaits_publish": awaits})
        if (awaits := self._service.awaits_publish) is not None:
            # Its trainer writes the same state once more.
            answer = await self._service.wait_version(after, min(timeout_s, CLOSED_POLL_S))
            return web.json_response({**answer, "awaits_publish": awaits})
        return web.json_response(await self._service.wait_version(after, timeout_s))

    async def weights(self, request: web.Request) -> web.Response:
        try:
            step, token = int(request.query["step"]), request.query["token"]
        except (KeyError, ValueError) as e:
            raise RequestError(400, "an integer step and a token are required") from e
        try:
            path = self._service.weights_folder(step, token)
        except WeightsLost as e:
            raise RequestError(410, str(e)) from e
        if path is None:
            raise RequestError(503, f"no relay holds step {step} at the moment")
        return web.json_response({"path": str(path)})

    async def status(self, request: web.Request) -> web.Response:
        owned = self._ownership.status() if self._ownership is not None else {}
        return web.json_response({**self._service.status(), **owned})

    async def check(self, request: web.Request) -> web.Response:
        timeout_s = _number(await json_body(request), "timeout_s")
        return web.json_response(await self._service.check(timeout_s))

    async def release(self, request: web.Request) -> web.Response:
        timeout_s = _number(await json_body(request), "timeout_s")
        try:
            released = await self._service.release(timeout_s)
        except NotColocated as e:
            raise RequestError(409, str(e)) from e
        except ReleaseFailed as e:
            raise RequestError(504, str(e)) from e
        return web.json_response({"released": released})

    async def scale(self, request: web.Request) -> web.Response:
        engines = (await json_body(request)).get("engines")
        if engines is not None and type(engines) is not int:
            raise RequestError(400, f"engines is {engines!r}: expected an integer or null")
        try:
            return web.json_response(await self._service.scale(engines))
        except ScaleRefused as e:
            raise RequestError(409, str(e)) from e

    async def shutdown(self, request: web.Request) -> web.Response:
        await self._service.close()
        asyncio.get_running_loop().call_soon(self._stop)
        return web.json_response({})


# Bodies ---------------------------------------------------------------------------------------


def _field(body: dict[str, Any], name: str, kind: type) -> Any:
    value = body.get(name)
    if not isinstance(value, kind) or isinstance(value, bool):
        raise RequestError(400, f"{name} is missing or no {kind.__name__}")
    return value


def _number(body: dict[str, Any], name: str) -> float:
    value = body.get(name)
    if not isinstance(value, int | float) or isinstance(value, bool) or not value > 0:
        raise RequestError(400, f"{name} is missing or no positive number")
    return float(value)


def _positive(body: dict[str, Any], name: str) -> int:
    if (value := _field(body, name, int)) <= 0:
        raise RequestError(400, f"{name} is {value}: a positive number")
    return value
