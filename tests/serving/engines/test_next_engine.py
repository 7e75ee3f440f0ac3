"""Engines that start ahead of time, and wait at a gate. They are fakes, behind the real gate."""

import asyncio
import os
import signal
import subprocess
import sys
from dataclasses import replace

import pytest
from policies import tiny_model, token_of, write_policy
from serving_pool import open_pool
from waiting import until

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.liveness.device_claims import DeviceClaim
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.models.platform import sglang_gate
from torchtitan_rl_ft.serving.engines import workers
from torchtitan_rl_ft.serving.engines.gate import Gate
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands
from torchtitan_rl_ft.serving.engines.out_of_memory import Shortage
from torchtitan_rl_ft.supervisor.launchers.local import LocalPlace

WARM = {"engines": 1, "warm": True, "engine_start_timeout_s": 60.0}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_model(tmp_path_factory.mktemp("model") / "m")


async def next_engine(pool, count=1):
    await until(lambda: len(pool.seen("note", phase="warm")) >= count, None)
    return pool.service.pool.slots[0]._next._process


async def replace_engine(pool):
    """Kill the engine, and return its successor once that serves."""
    slot = pool.service.pool.slots[0]
    old = slot.engine
    process.kill(old.process.id)
    await until(lambda: slot.engine not in (None, old) and slot.engine.version is not None, None)
    return slot.engine.process


async def test_the_waiting_engine_replaces_a_killed_one_and_gets_a_successor(tmp_path, model):
    async with open_pool(tmp_path, model, **WARM) as pool:
        await pool.publish(0)
        before, waiting = await pool.generate(seeds=[1, 2]), await next_engine(pool)
        assert not await waiting.listens()
        assert await replace_engine(pool) is waiting
        after = await pool.generate("again", seeds=[1, 2])
        assert [s.output_ids for s in after] == [s.output_ids for s in before]
        assert pool.folder.log_file("engine-0", 2).resolve() == waiting.main.log
        last = await next_engine(pool, 2)
        assert not pool.seen("warn")
    assert not last.id.alive() and not last.scratch[""].exists()


@pytest.mark.parametrize("why", ["dead", "outdated"])
async def test_a_slot_starts_a_new_engine_if_the_waiting_one_is(tmp_path, model, why):
    async with open_pool(tmp_path, model, **WARM) as pool:
        await pool.publish(0)
        waiting = await next_engine(pool)
        if why == "dead":
            process.kill(waiting.id)
            await until(lambda: pool.seen("warn"), None)
            (warning,) = pool.seen("warn", phase="warm")
            assert "started ahead of time has ended: killed by SIGKILL" in warning["cause"]
        pool.commands.outdated = why == "outdated"
        assert await replace_engine(pool) is not waiting
        assert not waiting.id.alive() and len(pool.seen("exit")) == 1


async def test_an_engine_that_never_reaches_its_gate_is_not_taken(tmp_path, model):
    async with open_pool(tmp_path, model, **WARM) as pool:
        await pool.publish(0)
        stuck, slot = await next_engine(pool), pool.service.pool.slots[0]
        slot._next._settled.clear()
        slot._shared.rollout = replace(slot._shared.rollout, engine_start_timeout_s=0.01)
        await slot._next.wait_until_warm()
        (warning,) = pool.seen("warn", phase="warm")
        assert "was not warm within" in warning["cause"] and not stuck.id.alive()
        assert await slot._next.take(2) is None


async def test_kept_engines_have_replacements_only_while_their_job_wants_them(tmp_path, model):
    async with open_pool(tmp_path, model, **WARM) as pool:
        await pool.publish(0)
        first = await next_engine(pool)
        await pool.service.keep_warm(False)
        assert not first.id.alive()
        await replace_engine(pool)
        assert not pool.service.pool.slots[0]._next.exists
        await pool.service.keep_warm(True)
        second = await next_engine(pool, 2)
        assert await replace_engine(pool) is second and not pool.seen("warn")


async def test_an_engine_imports_during_a_trainers_turn_and_loads_after_it(tmp_path, model):
    claim = DeviceClaim(RunFolder(tmp_path), "trainer-0.0")
    claim.acquire()
    async with open_pool(tmp_path, model, placement="colocated", **WARM) as pool:
        slot = pool.service.pool.slots[0]
        await until(lambda: slot._next._process, None)
        waiting = slot._next._process
        await waiting.gate.reached.wait()
        assert await pool.service.release(5.0) == [] and slot.engine is None
        claim.release()
        path, digest = write_policy(pool.folder.weights, model, 0)
        assert await pool.announce(0, token_of(0), path, digest, "all", 60.0) == (1, [0])
        assert slot.engine.process is waiting


@pytest.mark.parametrize(("opens", "code"), [(True, 0), (False, -signal.SIGKILL)])
async def test_an_engine_ends_itself_if_its_gate_closes_without_opening(
    tmp_path_factory, opens, code
):
    gate = Gate(folder := tmp_path_factory.mktemp("gate"))
    await gate.listen()
    program = f"import {sglang_gate.__name__} as gate; gate.wait(arrived=True)"
    env = os.environ | {sglang_gate.FOLDER_ENV: str(folder)}
    waiter = process.spawn([sys.executable, "-c", program], log=folder / "log", env=env)
    await gate.reached.wait()
    assert waiter.returncode is None
    gate.open() if opens else gate.close()
    assert await waiter.wait() == code and folder.exists() == opens


async def test_a_lack_of_memory_outdates_the_waiting_engines_settings(tmp_path, model):
    commands = SGLangCommands(RolloutSection(), model, RunFolder(tmp_path), on_cpu=True, warm=True)
    running = await commands.prepare(0, [LocalPlace()])
    for adapts in (False, True):
        ahead = await commands.prepare(0, [LocalPlace()], ahead=True)
        assert ahead.envs[0][sglang_gate.FOLDER_ENV] == str(ahead.scratch[""])
        ahead.scratch[""].rmdir()
        assert commands.use_ahead(0) == (True, "")  # as by a start that then finds the disk full
        if adapts:
            assert commands.adapt(0, Shortage("out of memory"), 0)[0]
        assert commands.use_ahead(0) == (not adapts, "")
    assert running.scratch[""].exists() and sglang_gate.FOLDER_ENV not in running.envs[0]


@pytest.mark.parametrize("folder", ["cached_ops/sampling", "sampling/build-1f/.staging-2e"])
async def test_a_build_is_named_after_its_library(tmp_path, folder):
    (tmp_path / folder).mkdir(parents=True)
    command = ["/bin/ninja", "600"]
    with subprocess.Popen(command, executable="sleep", cwd=tmp_path / folder) as ninja:
        try:
            found = await asyncio.to_thread(workers.builds, ProcessId.current())
        finally:
            ninja.kill()
    assert found == {"sampling"}
