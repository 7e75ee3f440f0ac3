"""A scripted engine of 32 ranks, which starts and loads as slowly as the model implies."""

from __future__ import annotations

import asyncio
import re
import time
from pathlib import Path

from aiohttp import web

from benchmarks.real_size.large import model, rates
from benchmarks.real_size.load import current
from benchmarks.real_size.scripted_servers import Engine

from torchtitan_rl_ft.weights.manifest import MANIFEST_FILE

PARAMETERS = 850


class LargeEngine(Engine):
    def __init__(self) -> None:
        super().__init__()
        self._up_s, self._digest = time.monotonic() + rates.ENGINE_START_S / current().speed, ""

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if time.monotonic() < self._up_s:
            await asyncio.sleep(1.0)
            request.transport.close()
            return web.Response()
        return await super().handle(request)

    async def load(self, path: str) -> None:
        """The folder must be complete before and after the load."""
        before = _model_digest(path)
        await asyncio.sleep(model.engine_rank_bytes() / rates.RANK_COPY / current().speed)
        self._digest = before + _model_digest(path)

    async def checksums(self) -> list[dict[str, str]]:
        await asyncio.sleep(rates.CHECKSUMS_S / current().speed)
        names = (f"model.layers.{i}.weight" for i in range(PARAMETERS))
        return [dict.fromkeys(names, self._digest)] * model.ENGINE_RANKS


def _model_digest(folder: str) -> str:
    with Path(folder, MANIFEST_FILE).open() as manifest:
        return re.search(r'"model_digest":"(.{8})', manifest.read(100))[1]
