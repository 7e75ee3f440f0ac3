"""The routes through which a job's supervisor borrows an engine slot for a trainer."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web

from torchtitan_rl_ft.engines.lending import NotLent
from torchtitan_rl_ft.rpc.server import RequestError, read_body
from torchtitan_rl_ft.serving.service import ServingService
from torchtitan_rl_ft.serving.session.ownership import NotOwner, Ownership


class Lend(msgspec.Struct):
    timeout_s: Annotated[float, msgspec.Meta(gt=0)]
    attempt: str | None = None
    """The job id."""
    devices: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The least number of devices that the slot must have."""
    borrower: str | None = None
    """Makes the request idempotent."""


class Return(msgspec.Struct):
    slot: int
    attempt: str | None = None


class LendingRoutes:
    def __init__(self, service: ServingService, ownership: Ownership) -> None:
        self._service, self._ownership = service, ownership

    def table(self) -> list[web.RouteDef]:
        return [web.post("/v1/lend", self.lend), web.post("/v1/return", self.give_back)]

    async def lend(self, request: web.Request) -> web.Response:
        """Drain an engine for up to `timeout_s`, stop it, and answer with its `slot` and `devices`.

        Answers 409 if no slot can be spared.
        """
        asked = await read_body(request, Lend)
        try:
            borrows = self._ownership.borrower(asked.attempt)
            slot = await self._service.lending.lend(
                borrows, asked.borrower or "", asked.timeout_s, asked.devices
            )
        except (NotOwner, NotLent) as e:
            raise RequestError(409, str(e)) from e
        return web.json_response({"slot": slot, "devices": self._service.devices(slot)})

    async def give_back(self, request: web.Request) -> web.Response:
        """Start an engine in the lent `slot` again. Idempotent."""
        asked = await read_body(request, Return)
        try:
            self._ownership.borrower(asked.attempt)
            await self._service.lending.give_back(asked.slot)
        except (NotOwner, NotLent) as e:
            raise RequestError(409, str(e)) from e
        return web.json_response({})
