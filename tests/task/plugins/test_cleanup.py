"""However an episode or a reward's call ends, the user's `finally`, `with` and `close` run."""

import asyncio
import json
import os
import signal
import sys
import time
from pathlib import Path

import pytest
from environment_pools import ROW, call, opened, reply, started
from waiting import until

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import RUN_ENV, ProcessId
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.supervisor.user_workers import end_workers
from torchtitan_rl_ft.task.environments.pool import InstanceLost
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.plugins.workers import finding
from torchtitan_rl_ft.task.plugins.workers.ending import LATE_SIGNAL
from torchtitan_rl_ft.task.plugins.workers.process import Cleanup, WorkerDied
from torchtitan_rl_ft.task.rewards.pool import Question, WorkerPool
from torchtitan_rl_ft.task.rewards.spawning import spawn

CODE = '''
import asyncio, contextlib, json, os, pathlib, time, urllib.request
from concurrent.futures import ThreadPoolExecutor
HERE = pathlib.Path(__file__).parent

def note(word):
    with open(HERE / "notes", "a") as notes:
        notes.write(word + " ")

@contextlib.contextmanager
def box():
    try:
        note("busy")
        yield
    finally:
        time.sleep(0.25)  # longer than the time between two tries to interrupt
        note("freed")

def plain():
    with box():
        time.sleep(600)

def polls():
    with box():
        while True:
            time.sleep(0.01)

def catches():
    with contextlib.suppress(BaseException):
        plain()
    return 1

def own_loop():
    asyncio.run(waits())

def in_executor():
    with ThreadPoolExecutor() as pool:
        pool.submit(polls)

def cleaning():
    try:
        pass
    finally:
        note("busy")
        time.sleep(0.5)
        note("freed")
    time.sleep(600)

def stubborn():
    note("busy")
    while True:
        with contextlib.suppress(BaseException):
            while True:
                time.sleep(600)

async def waits():
    try:
        note("busy")
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(0.25)
        note("freed")

async def blocks():
    try:
        note("busy")
        time.sleep(600)
    finally:
        await asyncio.sleep(0.25)
        note("freed")

async def gathers():
    await asyncio.gather(asyncio.sleep(600), waits())

async def in_thread():
    await asyncio.to_thread(polls)

async def catches_later():
    with contextlib.suppress(BaseException):
        await waits()
    return 1

class Shell:
    def __init__(self):
        self.is_open = True

    def reset(self):
        assert self.is_open

    def run(self, name: str):
        """Run.

        Args:
            name: A function.
        """
        return globals()[name]()

    def close(self):
        self.is_open = False
        note("closed")

class Door(Shell):
    def close(self, which: str):
        pass

def agent(base_url, api_key, row):
    return globals()[row["name"]]()

def asks_first(base_url, api_key, messages):
    body = json.dumps({"messages": messages}).encode()
    headers = {"Authorization": f"Bearer {api_key}"}
    request = urllib.request.Request(f"{base_url}/chat/completions", body, headers)
    with contextlib.suppress(OSError):
        urllib.request.urlopen(request)
    plain()

class Reward:
    def __init__(self, context=None):
        pass

    def __call__(self, prompt, response):
        return globals()[prompt.text]()

    def close(self):
        note("closed")

reward = Reward()
'''
KINDS = [
    *("plain", "catches", "own_loop", "in_executor", "cleaning"),
    *("waits", "blocks", "gathers", "in_thread", "catches_later"),
]


def notes(folder):
    return sorted((folder / "notes").read_text().split()) if (folder / "notes").exists() else []


async def busy(folder, count=1):
    await until(lambda: notes(folder).count("busy") == count, timeout_s=None)


def step(instance, name):
    return asyncio.create_task(instance.step(reply(call("run", name=name)), "e", 1))


def played(instance, name):
    return asyncio.create_task(instance.reset(ROW | {"name": name}, 0))


@pytest.mark.parametrize("how", ["stop", "abandon", signal.SIGTERM, LATE_SIGNAL])
async def test_every_kind_of_step_cleans_up_and_gives_no_result(tmp_path, how):
    async with opened(tmp_path, CODE, factory="@Shell") as pool:
        instances = [await started(pool) for _ in KINDS]
        steps = list(map(step, instances, KINDS))
        await busy(tmp_path, len(KINDS))
        for instance, running in zip(instances, steps, strict=True):
            if how == "abandon":
                running.cancel()
                instance.release()
            elif how != "stop":
                process.kill(instance._worker.id, how)
        if how != "stop":
            await asyncio.gather(*(process.wait_exit(each._worker.id) for each in instances))
    results = await asyncio.gather(*steps, return_exceptions=True)
    assert all(isinstance(each, InstanceLost | asyncio.CancelledError) for each in results)
    assert notes(tmp_path) == sorted(["busy", "freed", "closed"] * len(KINDS))
    assert pool.warnings == []


async def test_every_kind_of_agent_cleans_up_at_a_stop(tmp_path):
    async with opened(tmp_path, CODE, agent="@agent") as pool:
        resets = [played(await pool.acquire(), name) for name in KINDS]
        await busy(tmp_path, len(KINDS))
    results = await asyncio.gather(*resets, return_exceptions=True)
    assert all(isinstance(each, InstanceLost) for each in results)
    assert notes(tmp_path) == sorted(["busy", "freed"] * len(KINDS))
    assert pool.warnings == []


async def test_an_agent_that_goes_on_after_its_episode_is_interrupted(tmp_path):
    async with opened(tmp_path, CODE, agent="@asks_first") as pool:
        instance = await started(pool)
        instance.release()
        await process.wait_exit(instance._worker.id)
        assert (notes(tmp_path), pool.warnings) == (["busy", "freed"], [])


async def test_the_agent_of_a_repeated_reset_is_ended_and_not_killed(tmp_path):
    async with opened(tmp_path, CODE, agent="@asks_first") as pool:
        assert await pool._resets({"row": ROW, "seed": 0})
        assert pool.warnings == []


async def test_a_late_step_has_cleaned_up_when_it_fails(tmp_path):
    async with opened(tmp_path, CODE, factory="@Shell") as pool:
        instance = await started(pool)
        instance._timeout_s = 1.0
        with pytest.raises(InstanceLost) as lost:
            await step(instance, "catches")
        assert lost.value.failure.timed_out
        assert notes(tmp_path) == ["busy", "closed", "freed"]


async def test_episodes_that_do_not_end_are_killed_and_named(tmp_path):
    async with opened(tmp_path, CODE, agent="@agent") as pool:
        pool._template.cleanup.limit_s = 0.3
        instances = [await pool.acquire() for _ in "ab"]
        resets = [played(instance, "stubborn") for instance in instances]
        for instance, name in zip(instances, "ab", strict=True):
            instance.name(f"episode {name}")
        await busy(tmp_path, 2)
    await asyncio.gather(*resets, return_exceptions=True)
    said = " ".join(pool.warnings)
    assert all(part in said for part in ("killed", "episode a", "episode b", "cleanup_timeout"))
    assert not any(instance._worker.id.alive() for instance in instances)


async def test_close_is_no_tool_and_a_closed_instance_is_not_reused(tmp_path):
    async with opened(tmp_path, CODE, factory="@Shell", workers=1) as pool:
        for _ in range(2):
            instance = await pool.acquire()
            _, tools = await instance.reset(ROW, 0)
            assert [tool["function"]["name"] for tool in tools] == ["run"]
            instance.release()
    assert (notes(tmp_path), pool.warnings) == (["closed"] * 2, [])
    with pytest.raises(ConfigError, match="give a tool another name"):
        async with opened(tmp_path, CODE, factory="@Door"):
            pass


def reward_setup(folder):
    (folder / "mine.py").write_text(CODE)
    specs = [f"{folder}/mine.py:reward"]
    return {"key": "rl.reward", "specs": specs, "seed": 0, "model_path": ".", "args": {}}


def reward_request(setup, name):
    response = {"text": "", "token_ids": [], "finish_reason": "stop"}
    request = {"spec": setup["specs"][0], "prompt": Prompt(name).to_json(), "step": 0}
    return request | {"responses": [response], "prompt_ids": [], "sample": 0}


@pytest.mark.parametrize(
    ("name", "how"), [("catches", "SIGTERM"), ("waits", "abandon"), ("catches_later", "stop")]
)
async def test_a_reward_cleans_up_and_gives_no_score(tmp_path, name, how):
    setup, answers = reward_setup(tmp_path), []
    pool = WorkerPool(
        lambda cleanup: spawn(setup, cleanup),
        size=1,
        close_timeout_s=60,
        on_close_failed=pytest.fail,
        cleanup=Cleanup(60, pytest.fail),
    )
    question = Question(name, reward_request(setup, name), 600)
    asking = asyncio.create_task(pool.ask_in_order([question], answers))
    await busy(tmp_path)
    if how == "SIGTERM":
        process.kill(next(iter(pool._calls)).id, signal.SIGTERM)
    elif how == "abandon":
        asking.cancel()
    else:
        await pool.close()
    with pytest.raises((WorkerDied, asyncio.CancelledError)):
        await asking
    assert (notes(tmp_path), answers) == (["busy", "closed", "freed"], [])


ROLE = """
import asyncio, json, pathlib, sys
from environment_pools import ROW, opened
from torchtitan_rl_ft.task.plugins.workers.process import Cleanup
from torchtitan_rl_ft.task.rewards.spawning import spawn

async def main(folder, code, setup, request):
    async with opened(pathlib.Path(folder), code, agent="@agent") as pool:
        worker = await spawn(setup, Cleanup(60))
        await worker.ask(None, 600)
        agents = [(await pool.acquire()).reset(ROW | {"name": n}, 0) for n in ("plain", "stubborn")]
        await asyncio.gather(*agents, worker.ask_overlapping(request, 600, lambda: None))
asyncio.run(main(*json.loads(sys.argv[1])))
"""


async def test_workers_clean_up_after_their_role_is_killed(tmp_path):
    setup, run = reward_setup(tmp_path), tmp_path / "run"
    arguments = json.dumps([str(tmp_path), CODE, setup, reward_request(setup, "waits")])
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), RUN_ENV: str(run)}
    role = await asyncio.create_subprocess_exec(sys.executable, "-c", ROLE, arguments, env=env)
    await busy(tmp_path, 3)
    process.kill(ProcessId.of(role.pid))
    await role.wait()
    await until(lambda: len(finding.of_job(run, finding.ALL)) == 1, timeout_s=None)
    assert notes(tmp_path) == ["busy"] * 3 + ["closed", "freed", "freed"]
    (stubborn,) = finding.of_job(run, finding.ALL)
    assert f"killed env-episode {stubborn.pid} " in await end_workers(run, finding.ALL, 0.1, 0.0)
    await process.wait_exit(stubborn)


@pytest.mark.parametrize(("names", "told"), [(finding.OF_ROLLOUT, False), (finding.ALL, True)])
async def test_a_step_for_the_next_rollout_is_spared_before_it_says_so(monkeypatch, names, told):
    worker, signals = ProcessId.of(os.getpid()), []
    shown = [finding.STEPPING, finding.ORPHAN]
    monkeypatch.setattr(finding, "of_job", lambda run, names: [worker])
    monkeypatch.setattr(finding, "name_of", lambda pid: shown.pop(0) if shown else "")
    monkeypatch.setattr(process, "kill", lambda worker, signum: signals.append(signum))
    assert await end_workers(Path("run"), names, 60, time.monotonic()) == ""
    assert bool(signals) == told
