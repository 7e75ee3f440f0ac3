"""Deadly prompts and full queues, with the real pool and its health checks over fake engines."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
from policies import tiny_model
from serving_pool import Pool, open_pool

from torchtitan_rl_ft.base.concurrency.tasks import cancel_and_wait
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.journal.samples import RequestFailed
from torchtitan_rl_ft.serving.engines.pool import PoolFailed
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.light]

DEADLY = [7, 7]
PAIR = [EngineGroup(name="p", role="prefill"), EngineGroup(name="d", role="decode")]
LAYOUTS = {"pair": {"groups": PAIR}, "two": {}}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_model(tmp_path_factory.mktemp("model") / "m")


async def failures(pool: Pool, **fields: Any) -> list[int]:
    """Ask for twelve prompts as rollout does, and return those that failed."""

    async def fails(token: int) -> bool:
        while True:
            try:
                return not await pool.generate(f"r{token}", input_ids=[7, token], **fields)
            except RequestFailed as e:
                if e.tried:
                    return True

    return [i for i, failed in enumerate(await asyncio.gather(*map(fails, range(12)))) if failed]


async def check_deadly(run: Path, model: Path, fault: str, **keys: Any) -> None:
    start = [{fault: DEADLY, "token_s": 0.005}]
    async with open_pool(run, model, faults={0: start, 1: start}, **keys) as pool:
        await pool.publish(0)
        for _epoch in range(2):
            assert await failures(pool) == [7]
        await pool.until(lambda: set(pool.states()) == {"serving"})
        assert len(pool.seen("exit")) == 3 * (2 if "groups" in keys else 1)
        assert not pool.seen("park")
        for slot in pool.service.pool.slots:  # as if nothing had happened
            assert slot.next_retry().delay_s == 0


async def test_a_prompt_that_crashes_the_only_engine(tmp_path: Path, model: Path) -> None:
    await check_deadly(tmp_path, model, "poison", engines=1)


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_a_prompt_that_crashes_any_engine(tmp_path: Path, model: Path, layout: str) -> None:
    await check_deadly(tmp_path, model, "poison", **LAYOUTS[layout])


@pytest.mark.parametrize("engines", [1, 2])
async def test_a_prompt_that_exhausts_the_memory_at_every_setting(
    tmp_path: Path, model: Path, engines: int
) -> None:
    start = [{"too_large": DEADLY, "token_s": 0.005}]
    async with open_pool(tmp_path, model, faults={0: start, 1: start}, engines=engines) as pool:
        await pool.publish(0)
        for _epoch in range(2):
            assert await failures(pool) == [7]
        await pool.until(lambda: set(pool.states()) == {"serving"})
        assert len(pool.seen("exit")) <= 2 * engines + 3  # the fake has two other settings
        assert not pool.seen("park")


async def test_the_pool_fails_if_every_prompt_exhausts_the_memory(
    tmp_path: Path, model: Path
) -> None:
    faults, keys = {0: [{"too_large": [7]}]}, {"engines": 1, "max_restarts": 0}
    parking = ParkingTimes(0.01, 600)
    async with open_pool(tmp_path, model, faults=faults, parking=parking, **keys) as pool:
        await pool.publish(0)
        asking = asyncio.create_task(failures(pool))
        with pytest.raises(PoolFailed, match="ran out of GPU memory"):
            await pool.service.run_until_failed()
        await cancel_and_wait(asking)


@pytest.mark.parametrize(
    "keys",
    [{"request_timeout_s": 1.5}, {"health_check_first_wait": 0.0, "health_check_interval": 0.5}],
    ids=["request times out", "health check"],
)
async def test_a_prompt_that_hangs_its_engine(tmp_path: Path, model: Path, keys: dict) -> None:
    await check_deadly(tmp_path, model, "hang", health_check_timeout=2.0, **keys)


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_a_full_queue_fails_nothing(tmp_path: Path, model: Path, layout: str) -> None:
    start = [{"max_samples": 4, "token_s": 0.002}]
    async with open_pool(tmp_path, model, faults={0: start, 1: start}, **LAYOUTS[layout]) as pool:
        await pool.publish(0)
        assert await failures(pool, n=6) == []
        assert pool.service.status()["refused_requests"]
        assert {move["phase"] for move in pool.seen("move")} == {"overload"}


def test_neither_a_full_queue_nor_a_stall_of_serving_fails_a_health_check(
    tmp_path: Path, model: Path
) -> None:
    async def main() -> None:
        async with open_pool(tmp_path, model, engines=1, health_check_timeout=1.0) as pool:
            await pool.publish(0)
            await pool.fault(0, max_samples=0)
            assert (await pool.service.check(10.0))["retired"] == []
            await pool.fault(0, max_samples=9)
            os.kill(pid := pool.service.pool.slots[0].engine.process.id.pid, signal.SIGSTOP)
            checking = asyncio.create_task(pool.service.check(10.0))
            await asyncio.sleep(0.05)
            time.sleep(1.5)
            await asyncio.sleep(0.05)
            os.kill(pid, signal.SIGCONT)
            assert (await checking)["retired"] == []
            await pool.fault(0, probe_hang=True)
            assert (await pool.service.check(10.0))["retired"] == [0]

    clock.run(main())
