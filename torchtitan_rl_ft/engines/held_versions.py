"""Asks adopted engines for their version, so that no number is reused if the file was lost."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import aiohttp

from torchtitan_rl_ft.engines.client import EngineClient, EngineRefused, EngineUnreachable
from torchtitan_rl_ft.engines.records import EngineRecord
from torchtitan_rl_ft.engines.samples import AnswerInvalid

ASK_TIMEOUT_S = 2.0


async def highest_held(http: aiohttp.ClientSession, records: Iterable[EngineRecord]) -> int:
    """The highest version number that an engine reports, or 0. Engines with their start weights
    ("default") and engines that do not answer are ignored."""
    return max(await asyncio.gather(*(_held(http, r) for r in records)), default=0)


async def _held(http: aiohttp.ClientSession, record: EngineRecord) -> int:
    client = EngineClient(http, record.url, f"engine-{record.slot}", api_key=record.api_key)
    try:
        return await client.held_version(ASK_TIMEOUT_S) or 0
    except (EngineUnreachable, EngineRefused, AnswerInvalid):
        return 0
