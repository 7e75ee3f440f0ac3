"""Serving names the engine of each token, examines its engines, and retires a wrong one."""

import contextlib
from dataclasses import replace

import pytest
from policies import tiny_model, token_of
from router_bench import Bench, answers, say, token
from serving_pool import open_pool

from torchtitan_rl_ft.base.rpc import server
from torchtitan_rl_ft.base.rpc.serving import Examine
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.journal.samples import GenerateRequest, RequestFailed
from torchtitan_rl_ft.journal.specimens import engine_names
from torchtitan_rl_ft.rollout.serving_client import ServingClient
from torchtitan_rl_ft.serving.engines.client import EngineUnreachable
from torchtitan_rl_ft.serving.routes import Routes

pytestmark = pytest.mark.extended

EXAMINE = Examine(token_of(0), [[3, 4], [3, 4, 5], [6]], 4, 4, 6, 1.0, 10.0)


@contextlib.asynccontextmanager
async def serving(folder, **rollout):
    async with open_pool(folder, tiny_model(folder / "m"), **rollout) as pool:
        app = server.make_app("t", Routes(pool.service, lambda: None).table())
        url, runner = await server.start(app, grace_s=0.1)
        try:
            await pool.publish(0)
            yield pool, ServingClient(pool.http, lambda: url, "t")
        finally:
            await runner.cleanup()


async def test_a_slot_that_stays_wrong_is_parked_however_long_a_step_takes(tmp_path):
    budget = {"max_restarts": 1, "restart_window_s": 1e-3}
    async with serving(tmp_path, **budget) as (pool, client):
        request = GenerateRequest("r", [3, 4], 1, {"max_new_tokens": 2}, [1], 10.0)
        (first,) = await client.generate(request)
        source = first.sources[0][2]
        (slot,) = (slot for slot in pool.service.pool.slots if slot.name == first.engine)
        await client.retire_wrong([source])
        assert (await client.generate(request))[0].sources != first.sources
        await pool.until(lambda: pool.states() == ["serving"] * 2)
        await client.retire_wrong([source])  # a repeated request spares the replacement
        assert pool.states() == ["serving"] * 2
        await client.retire_wrong([slot.engine.source])
        await pool.until(lambda: slot.parked_reason)
        assert pool.seen("park")[0]["delay_s"] is None
        assert not (await client.examine(EXAMINE)).starting
        await pool.service.scale(None)
        await pool.until(lambda: pool.states() == ["serving"] * 2)


async def test_a_test_without_an_engine_that_is_set_aside_is_not_the_last_word(tmp_path):
    async with serving(tmp_path) as (pool, client):
        prober = pool.service.pool._shared.prober
        prober.judge_by(replace(prober._limits, sets_aside=False))  # it would bring the engine back
        pool.service.pool.slots[1].engine.set_aside(True)
        found = await client.examine(EXAMINE)
    assert {name for c in found.continuations for name in engine_names(c.source)} == {"engine-0"}
    assert found.starting


async def test_convictions_outlast_a_restart_of_serving(tmp_path):
    for convictions in (1, 2):
        async with serving(tmp_path, max_restarts=1) as (pool, client):
            slot = pool.service.pool.slots[0]
            await pool.until(lambda slot=slot: slot.up)
            await client.retire_wrong([slot.engine.source])
            await pool.until(lambda slot=slot: slot.up or slot.parked_reason)
            assert ("log-probs 2 time(s)" in str(slot.parked_reason)) == (convictions == 2)


async def test_colocated_engines_take_their_memory_back_to_be_examined(tmp_path):
    async with serving(tmp_path, placement="colocated") as (_, client):
        await client.free_memory(10, 10)
        found = (await client.examine(EXAMINE)).continuations
    assert [(*engine_names(c.source), c.prompt, len(c.logprobs)) for c in found] == [
        (engine, *rest) for engine in ("engine-0", "engine-1") for rest in ((0, 4), (1, 3))
    ]


async def test_a_pair_is_examined_and_retired_as_one(tmp_path):
    groups = [EngineGroup(name=role, role=role, engines=1) for role in ("prefill", "decode")]
    async with serving(tmp_path, groups=groups) as (pool, client):
        (source,) = {c.source for c in (await client.examine(EXAMINE)).continuations}
        await client.retire_wrong([source])
        ended = sorted(e["subject"] for e in pool.seen("exit"))
        assert ended == engine_names(source) == ["engine-0", "engine-1"]


async def test_a_sample_that_moved_names_both_engines():
    async def dies(engine, body, take):
        say(engine, body, take, 0, 0, 4)
        raise EngineUnreachable("gone")

    (sample,) = await Bench(dies, answers).generate(1)
    assert sample.sources == [(0, 4, "engine-0@1"), (4, 10, "engine-1@1")]


async def test_nan_convicts_an_engine_only_if_another_answers_the_request():
    async def gives_nan(engine, body, take):
        say(engine, body, take, 0, 0, 1, output_token_logprobs=[[None, token(1, 0), None]])

    def named(bench):
        return [e["parts"] for e in bench.events.events if e["kind"] == "fault"]

    await (bench := Bench(gives_nan, answers)).generate(1)
    assert named(bench) == [["engine-0"]]
    with pytest.raises(RequestFailed):
        await (bench := Bench(gives_nan, gives_nan)).generate(1)
    assert named(bench) == []
