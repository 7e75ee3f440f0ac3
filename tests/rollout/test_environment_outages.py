"""An outage of an environment's sandbox costs time and no prompt."""

import asyncio

import numpy as np
import pytest
from episode_hosts import GAME, EpisodeJob
from local_service import Service
from waiting import until

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.plugins import outages
from torchtitan_rl_ft.plugins.protocols import Prompt
from torchtitan_rl_ft.rollout import environment_episode
from torchtitan_rl_ft.rollout.starvation import NothingToLearn

pytestmark = [pytest.mark.extended, pytest.mark.alone]

SANDBOX = """
import builtins, os, socket

def use(where):
    # Its protocol is not HTTP, so only the error shows how a call has ended.
    if port := os.environ.get("SANDBOX_PORT"):
        socket.create_connection(("127.0.0.1", int(port))).close()
    try:
        error, *places = (HERE / "down").read_text().split()
    except (FileNotFoundError, ValueError):
        return
    if where in places:
        time.sleep(600 * (error == "hang"))
        if error == "wrapped":
            raise RuntimeError("the sandbox is away") from ConnectionResetError()
        raise getattr(builtins, error)("the sandbox is away")

def boots():
    return len(list(HERE.glob("boot-*")))

class Sandbox(Game):
    def __init__(self):
        use("constructor")
        self.boots = boots()

    def reset(self, prompt):
        self.task = prompt[-1]["content"]
        use("reset")
        use(f"reset-{self.task}")
        if self.boots != boots():
            raise ConnectionError("a stale connection")
        return super().reset()

    def add(self, sample: int, turn: int, call_id: str) -> str:
        if (HERE / f"kills-{self.task}").exists():
            (HERE / "down").write_text("ConnectionError reset step")
        use("step")
        use(f"step-{self.task}")
        return super().add(sample, turn, call_id)

    add.__doc__ = Game.add.__doc__

    def get_reward(self):
        use("reward")
        return super().get_reward()

class UnseededSandbox(Sandbox):
    def reset(self, prompt):
        return super().reset(prompt) + os.urandom(4).hex()
"""


class SandboxJob(EpisodeJob):
    pauses = 0

    def down(self, where, error="ConnectionError"):
        (self.folder / "down").write_text(f"{error} {where}")
        if where == "constructor":  # or no new instance would be needed
            (self.folder / "boot-1").touch()

    def up(self):
        (self.folder / "down").unlink(missing_ok=True)

    async def up_after(self, pauses=4):
        pauses += self.pauses
        await until(lambda: self.pauses >= pauses, timeout_s=60)
        self.up()


@pytest.fixture
def sandbox(tmp_path, monkeypatch):
    wait = outages.Call._wait

    def make(source="Sandbox", folder="job", **keys):
        job = SandboxJob(tmp_path / folder, source, rl__samples_per_prompt=2, **keys)
        (job.folder / "game.py").write_text(GAME + SANDBOX)

        async def counted(*arguments):
            job.pauses += 1
            return await wait(*arguments)

        monkeypatch.setattr(outages.Call, "_wait", counted)
        return job

    monkeypatch.setattr(environment_episode, "pause", lambda attempt: asyncio.sleep(0))
    monkeypatch.setattr(outages, "FIRST_WARNING_S", 0.01)
    monkeypatch.setattr(outages, "LONGEST_PAUSE_S", 0.03)
    with Service(lambda path: 200) as service:
        monkeypatch.setenv("SANDBOX_PORT", service.address.partition(":")[2])
        yield make


async def fail_in_step_2(job, host, *how):
    await host.batch(60)
    job.down(*how)
    await host.train()


async def whole_batch(host, groups, dropped=0):
    batch = await host.batch(60)
    assert set(batch.arrays["group_ids"]) == groups and np.isfinite(batch.arrays["rewards"]).all()
    assert sum(host.journal.counts()["dropped"].values()) == dropped
    return batch


@pytest.mark.parametrize(
    ("where", "error", "keys"),
    [
        ("constructor", "ConnectionError", {}),
        ("constructor", "RuntimeError", {}),
        ("reset", "wrapped", {"environment__workers": 1}),
        ("step", "wrapped", {}),
        ("step", "ConnectionError", {"environment__workers": 1}),
        ("step", "ConnectionError", {"environment__recovery": "resume"}),
        ("step", "ConnectionError", {"environment__recovery": "abandon"}),
        ("step", "hang", {"environment__timeout_s": 2}),
        ("reward", "TimeoutError", {"rl__max_prompt_failures": 1}),
    ],
)
async def test_an_outage_leaves_no_trace_on_the_only_prompt(sandbox, where, error, keys):
    async with sandbox(folder="calm").running(steps=2) as host:
        await host.batch(60)
        await host.train()
        calm = await host.batch(60)
    job = sandbox(**keys)
    async with job.running(steps=2) as host:
        await fail_in_step_2(job, host, where, error)
        await job.up_after()
        np.testing.assert_equal((await whole_batch(host, {2})).arrays, calm.arrays)
    assert job.warnings and all("has been unavailable" in text for text in job.warnings)


@pytest.mark.parametrize(
    ("where", "error", "recovery"),
    [
        ("reset", "RuntimeError", "replay"),
        ("reward", "OSError", "abandon"),
        ("step", "hang", "abandon"),
    ],
)
async def test_any_error_is_an_outage_if_it_suddenly_meets_all(sandbox, where, error, recovery):
    job = sandbox(rl__groups_per_step=4, environment__recovery=recovery, environment__timeout_s=3)
    async with job.running(steps=2) as host:
        await fail_in_step_2(job, host, where, error)
        await job.up_after(12)
        batch = await whole_batch(host, {5, 6, 7, 8})
    assert batch.arrays["rewards"].tolist() == [3, 6] * 4


@pytest.mark.parametrize("source", ["Sandbox", "UnseededSandbox"])
async def test_outages_before_and_after_the_first_success(sandbox, source):
    job = sandbox(source, rl__groups_per_step=2)
    job.down("step")
    async with job.running(steps=2) as host:
        await job.up_after(20)
        await whole_batch(host, {1, 2})
        await fail_in_step_2(job, host, "step")
        await job.up_after()
        await whole_batch(host, {3, 4})


async def test_a_sandbox_that_never_answers_is_bad_input(sandbox):
    job = sandbox(rl__groups_per_step=2, environment__outage_timeout_s=0.5)
    job.down("reset")
    with pytest.raises(ConfigError, match="is away"):
        async with job.running() as host:
            await host.task


async def test_an_evaluation_waits_too(sandbox, monkeypatch):
    held_out = [Prompt("e", index=0, raw="e")]
    monkeypatch.setattr("episode_hosts.Questions.held_out", lambda *_: held_out, raising=False)
    job = sandbox(rl__eval_prompts=1)
    async with job.running() as host:
        await fail_in_step_2(job, host, "step")
        await job.up_after()
        await host.task
        assert [(e["failed"], e["reward"]) for e in host.kinds("eval")] == [(0, 3)]


@pytest.mark.parametrize("where", ["constructor", "step"])
async def test_a_permanent_outage_ends_the_job_and_a_resume_waits(sandbox, where):
    job = sandbox(environment__outage_timeout_s=0.2, rl__groups_per_step=2)
    message = "unavailable for 0.2 s.*is away"
    async with job.running(steps=2) as host:
        await fail_in_step_2(job, host, where)
        with pytest.raises(NothingToLearn, match=message):
            await host.task
    with pytest.raises(ConfigError if where == "constructor" else NothingToLearn, match=message):
        async with job.running(steps=2) as host:
            await host.task
    del job.keys["environment__outage_timeout_s"]
    repair = asyncio.create_task(job.up_after(2))
    async with job.running(steps=2) as host:
        await repair
        await whole_batch(host, {3, 4})


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("how", [("reset-q1", "KeyError"), ("step-q1", "ConnectionError")])
async def test_a_prompt_that_breaks_its_environment_is_dropped(sandbox, monkeypatch, how, is_local):
    if is_local:
        monkeypatch.delenv("SANDBOX_PORT")
    job = sandbox(environment__workers=1, environment__outage_timeout_s=0.5)
    async with job.running(steps=2) as host:
        await fail_in_step_2(job, host, *how)
        await whole_batch(host, {3}, dropped=1)
    assert bool(job.pauses) == ("ConnectionError" in how or not is_local)


async def test_a_first_prompt_that_never_connects_is_dropped_at_the_limit(sandbox):
    job = sandbox(environment__outage_timeout_s=0.2)
    job.down("step-q0")
    async with job.running() as host:
        await whole_batch(host, {2}, dropped=1)


async def test_a_prompt_that_takes_the_sandbox_down_is_dropped_alone(sandbox):
    job = sandbox(rl__groups_per_step=2, environment__outage_timeout_s=8)
    (job.folder / "kills-q2").touch()

    async def restart():
        while True:
            await job.up_after(1)

    async with job.running(steps=2) as host:
        restarting = asyncio.create_task(restart())
        await host.batch(60)
        await host.train()
        await whole_batch(host, {4, 5}, dropped=1)
        restarting.cancel()
