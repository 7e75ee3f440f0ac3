"""An engine stalls in a sync job of short steps. oracle.py checks every token meanwhile."""

import asyncio
import functools

import pytest

from simulation.generation.calls import CALL, Call
from simulation.generation.scenario import Scenario
from simulation.generation.task import TOKENIZER
from simulation.generation.world import World
from torchtitan_rl_ft.base.liveness.stalls import SHORTEST_S
from torchtitan_rl_ft.journal.samples import GenerateRequest, RequestFailed
from torchtitan_rl_ft.serving.engines.states import EngineState

STEPS = 24


def run(script, engines=2):
    """Run a job, and `script(world)` from the time at which it has learned its limits."""

    async def strike(world):
        await until(lambda: world.serving.has_learned_limits)
        await script(world)

    job = Scenario(seed=1, steps=STEPS, engines=engines, mean_tokens=40, train_s=0.2)
    return World(job, strike).run()


@functools.cache
def undisturbed():
    return run(lambda world: asyncio.sleep(0)).oracle.trained


async def until(condition):
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def first(world):
    return world.serving.pool.slots[0].engine


def generates(engine):
    """Whether it has sent tokens of a sample that needs further batches."""
    return any(a.length > a.start and a.end - a.length > 32 for a in engine.client.running)


def installs(engine):
    return engine.state is EngineState.INSTALLING


def idles(engine):
    return engine.state is EngineState.SERVING and not engine.in_flight


def story(world):
    """What befell the engines and the requests, with "commit" for each series of steps."""
    told = []
    for event in world.events:
        if event["kind"] in ("note", "fault", "move"):
            told.append(event.get("phase") or event["kind"])
        elif event["kind"] == "commit" and told[-1:] != ["commit"]:
            told.append("commit")
    return told


@pytest.mark.parametrize("moment", [generates, installs, idles])
def test_steps_go_on_without_a_hung_engine_until_it_is_replaced(moment):
    async def script(world):
        await until(lambda: moment(first(world)))
        world.faults.hang((hung := first(world)).client)
        await until(lambda: first(world) is not hung and first(world).in_flight)

    world = run(script)
    [aside] = [e for e in world.events if e.get("phase") == "set_aside"]
    [fault] = [e for e in world.events if e["kind"] == "fault"]
    assert aside["cause"].startswith("engine-0 is set aside: engine-0 scheduler has done no work")
    assert (fault["phase"], fault["subject"], fault["limit_s"]) == (
        "wedged",
        "engine-0",
        SHORTEST_S,
    )
    commits = [
        e for e in world.events if e["kind"] == "commit" and aside["s"] < e["s"] < fault["s"]
    ]
    assert len(commits) >= 2  # so one whole step, with its publish and its check
    assert story(world) == ["commit", "set_aside", "commit", "wedged", "commit"]
    assert world.oracle.trained == undisturbed()


def test_an_engine_returns_after_its_stall_and_is_not_set_aside_for_another_as_long():
    async def script(world):
        for _ in range(2):
            await until(lambda: generates(first(world)))
            version = first(world).version
            world.faults.stall(first(world).client, 12)
            await asyncio.sleep(11.9)
            assert first(world).version == version
            await until(lambda v=version: first(world).version > v and first(world).in_flight)

    world = run(script)
    assert story(world) == ["commit", "set_aside", "commit", "back", "commit"]
    assert world.seen["left a stall"] and len(world.serving.incarnations) == 2
    assert world.oracle.trained == undisturbed()


@pytest.mark.parametrize("engines", [1, 2])
def test_no_engine_is_set_aside_if_all_stall(engines):
    async def script(world):
        await until(lambda: generates(first(world)))
        for engine in world.serving.pool.engines:
            world.faults.stall(engine.client, 12)

    world = run(script, engines)
    assert story(world) == ["commit"]
    assert world.oracle.trained == undisturbed()


def ask(world, **sampling):
    request = GenerateRequest(
        "own", TOKENIZER.encode("own?").ids, 4, sampling, [-1, -2, -3, -4], timeout_s=600
    )
    CALL.set(Call(request))
    return world.serving.sampler.generate(request)


def test_a_sample_that_would_start_over_waits_for_its_engine():
    async def script(world):
        asked = asyncio.create_task(ask(world, frequency_penalty=0.5, max_new_tokens=400))

        def holders():
            running = ((c, a) for c in world.serving.incarnations for a in c.running)
            own = ((c, a) for c, a in running if "frequency_penalty" in a.sampling)
            return [c for c, a in own if a.length > a.start and a.end - a.length > 32]

        await until(holders)
        world.faults.stall(holders()[0], 12)
        await asked

    world = run(script)
    assert [phase for phase in story(world) if phase != "commit"] == ["set_aside", "back"]
    assert world.seen["wasted_tokens"] == 0


@pytest.mark.parametrize("engines", [2, 3, 6])
def test_a_prompt_that_hangs_engines_leaves_only_the_first_and_is_found(engines):
    async def script(world):
        world.faults.poison = TOKENIZER.encode("own?").ids
        asked = asyncio.create_task(ask(world, max_new_tokens=100))
        await until(lambda: world.seen["fault"])
        assert len(world.faults.killed) == 2
        with pytest.raises(RequestFailed, match="crashes or hangs its engine"):
            await asked

    world = run(script, engines)
    dead = [own.engine for client, own in world.serving.incarnations.items() if not client.alive]
    assert len(world.faults.killed) == 4
    assert [engine.incident.excused for engine in dead if engine.dead_reason] == [True] * 4
    assert world.oracle.trained == undisturbed()
