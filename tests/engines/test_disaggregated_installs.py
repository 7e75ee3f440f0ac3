"""Prefill and decode engines take a version while requests are on their way between them."""

from __future__ import annotations

import asyncio
from pathlib import Path

from policies import tiny_model
from serving_pool import open_pool

from torchtitan_rl_ft.config.sections import EngineGroup

HALVES = [EngineGroup(name="p", role="prefill"), EngineGroup(name="d", role="decode")]


async def test_an_install_under_load_drains_and_keeps_the_unit(tmp_path: Path) -> None:
    async with open_pool(tmp_path / "run", tiny_model(tmp_path / "m"), groups=HALVES) as pool:
        await pool.publish(0)
        await pool.fault(1, token_s=0.2)
        asked = [asyncio.create_task(pool.generate(f"r{i}")) for i in range(3)]
        await asyncio.sleep(0.3)
        await pool.fault(1, stuck_transfer=1)  # as SGLang, the engine now refuses to flush
        published = asyncio.create_task(pool.publish(1, scale=1.1))
        await asyncio.sleep(1.0)
        assert pool.seen("install", version=2, subject="engine-1") == []
        await pool.fault(1, stuck_transfer=0, token_s=0)
        assert await published == (2, [0, 1])
        for samples in await asyncio.gather(*asked):
            assert [(len(s.output_ids), s.min_version, s.max_version) for s in samples] == [
                (8, 1, 2)
            ] * 2
        assert pool.seen("exit") == pool.seen("fault") == []
