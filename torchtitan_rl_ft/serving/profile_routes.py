"""The route through which the rollout role starts and stops the engines' profilers."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import msgspec
from aiohttp import web

from torchtitan_rl_ft.engines.profiles import EngineProfiles
from torchtitan_rl_ft.rpc.server import read_body


class Profile(msgspec.Struct):
    action: Literal["start", "stop"]
    folder: Annotated[str, msgspec.Meta(min_length=1)]


class ProfileRoutes:
    def __init__(self, profiles: EngineProfiles) -> None:
        self._profiles = profiles

    def table(self) -> list[web.RouteDef]:
        return [web.post("/v1/profile", self.profile)]

    async def profile(self, request: web.Request) -> web.Response:
        """Start or stop the profilers, which write into `folder`. Answers with their `slots`."""
        asked = await read_body(request, Profile)
        act = self._profiles.start if asked.action == "start" else self._profiles.stop
        return web.json_response({"slots": await act(Path(asked.folder))})
