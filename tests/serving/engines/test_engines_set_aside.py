"""The real stall watch sets a fake engine aside, whose worker spins in a prefill."""

import asyncio
import contextlib

import pytest
from policies import tiny_model
from serving_pool import open_pool
from waiting import until

from torchtitan_rl_ft.base.liveness import stalls
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.models.platform.sglang_pulse import GENERATE
from torchtitan_rl_ft.serving.engines import pulses

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.light]

PAIRS = [EngineGroup(name=role, role=role, engines=2) for role in ("prefill", "decode")]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_model(tmp_path_factory.mktemp("model") / "m")


@pytest.fixture(autouse=True)
def learned_limits(monkeypatch):
    """The phase is known from the start, and no engine is killed within a test."""
    monkeypatch.setattr(stalls, "SHORTEST_S", 600.0)
    monkeypatch.setattr(pulses, "StallLimits", lambda: stalls.StallLimits({GENERATE: 0.0}))


@contextlib.asynccontextmanager
async def stalled_pool(run, model, seconds, **keys):
    """Yields the pool and a request, whose prefill keeps engine 0 from working for `seconds`."""
    async with open_pool(run, model, request_timeout_s=600.0, **keys) as pool:
        await pool.publish(0)
        await pool.fault(0, prefill_s=seconds)
        asked = asyncio.create_task(pool.generate(n=1, seeds=[1], timeout_s=600.0))
        while pool.service.pool.slots[0].engine.in_flight == 0:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.5)
        yield pool, asked


@pytest.mark.parametrize(
    "keys", [{}, {"placement": "colocated", "offload": False}], ids=["separate", "resident"]
)
async def test_nobody_waits_for_an_engine_that_is_set_aside(tmp_path, model, keys):
    async with stalled_pool(tmp_path, model, 600, **keys) as (pool, asked), asyncio.timeout(60):
        assert await pool.service.check(600.0) == {"checked": 2, "retired": []}
        assert pool.seen("note", phase="set_aside", subject="engine-0")
        [sample] = await asked
        assert sample.engine == "engine-1"
        assert await pool.service.check(600.0) == {"checked": 1, "retired": []}
        assert await pool.publish(1, deadline_s=600.0, scale=1.1) == (2, [1])
        assert pool.states() == ["stale", "serving"]
        assert not pool.seen("fault") and not pool.seen("move")


async def test_a_stall_that_is_excused_brings_no_engine_back(tmp_path, model, monkeypatch):
    async with stalled_pool(tmp_path, model, 600) as (pool, asked):
        await asked
        looks = []

        def a_compiler_runs(watch):
            looks.append(None)
            for part in watch.parts.values():
                part.stall_s = 0.0

        monkeypatch.setattr(pulses.StallWatch, "_excuse_hosts_that_compile", a_compiler_runs)
        await until(lambda: len(looks) >= 3, 60)
        assert [note["phase"] for note in pool.seen("note")] == ["set_aside"]


async def test_a_stall_that_outlasts_the_limit_of_an_install_costs_no_restart(tmp_path, model):
    async with stalled_pool(tmp_path, model, 14, install_timeout_s=2.0) as (pool, asked):
        await asked
        assert await pool.publish(1, scale=1.1) == (2, [1])
        await pool.until(lambda: len(pool.service.pool.servers("policy")) == 2, 60)
        assert [note["phase"] for note in pool.seen("note")] == ["set_aside", "back"]
        assert not pool.seen("fault") and not pool.seen("exit")


@pytest.mark.parametrize(
    "keys", [{"placement": "colocated"}, {"groups": PAIRS}], ids=["colocated", "pairs"]
)
async def test_an_engine_that_others_need_is_waited_for(tmp_path, model, keys):
    async with stalled_pool(tmp_path, model, 8, **keys) as (pool, asked):
        assert len(await asked) == 1
        assert not pool.seen("note") and not pool.seen("fault")
