"""The routes through which a job's supervisor borrows an engine slot for a trainer."""

from __future__ import annotations

from aiohttp import web

from torchtitan_rl_ft.engines.lending import NotLent
from torchtitan_rl_ft.rpc.server import RequestError, json_body
from torchtitan_rl_ft.serving.service import ServingService
from torchtitan_rl_ft.serving.session.ownership import NotOwner, Ownership


class LendingRoutes:
    def __init__(self, service: ServingService, ownership: Ownership) -> None:
        self._service, self._ownership = service, ownership

    def table(self) -> list[web.RouteDef]:
        return [web.post("/v1/lend", self.lend), web.post("/v1/return", self.give_back)]

    async def lend(self, request: web.Request) -> web.Response:
        """Drain an engine for up to `timeout_s`, stop it, and answer with its `slot` and `devices`.

        Optional fields: `attempt` (the job id), `devices` (the least number needed), and
        `borrower`, which makes the request idempotent. Answers 409 if no slot can be spared.
        """
        body = await json_body(request)
        try:
            timeout_s, borrower = float(body["timeout_s"]), str(body.get("borrower") or "")
        except (KeyError, ValueError, TypeError) as e:
            raise RequestError(400, f"timeout_s is needed: {type(e).__name__}: {e}") from e
        if not timeout_s > 0:
            raise RequestError(400, f"timeout_s must be a positive number, not {timeout_s}")
        devices = body.get("devices", 0)
        if type(devices) is not int or devices < 0:
            raise RequestError(400, f"devices must be a non-negative integer, not {devices!r}")
        try:
            borrows = self._ownership.borrower(body.get("attempt"))
            slot = await self._service.lending.lend(borrows, borrower, timeout_s, devices)
        except (NotOwner, NotLent) as e:
            raise RequestError(409, str(e)) from e
        return web.json_response({"slot": slot, "devices": self._service.devices(slot)})

    async def give_back(self, request: web.Request) -> web.Response:
        """Start an engine in the lent `slot` again. Idempotent."""
        body = await json_body(request)
        slot = body.get("slot")
        if type(slot) is not int:
            raise RequestError(400, f"slot must be an integer, not {slot!r}")
        try:
            self._ownership.borrower(body.get("attempt"))
            await self._service.lending.give_back(slot)
        except (NotOwner, NotLent) as e:
            raise RequestError(409, str(e)) from e
        return web.json_response({})
