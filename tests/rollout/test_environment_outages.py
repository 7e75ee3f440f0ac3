"""An outage of an environment's sandbox costs time and no prompt."""

import asyncio

import numpy as np
import pytest
from episode_hosts import GAME, EpisodeJob
from waiting import until

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed
from torchtitan_rl_ft.rollout.starvation import NothingToLearn
from torchtitan_rl_ft.task.plugins.protocols import Prompt

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("short_pauses")]

PENALTY = {"environment__error_reward": -1}
SANDBOX = """
import builtins, subprocess

def use(where):
    try:
        error, *places = (HERE / "down").read_text().split()
    except (FileNotFoundError, ValueError):
        return
    if where in places:
        time.sleep(600 * (error == "hang"))
        if error == "subprocess":
            subprocess.run(["false"], check=True)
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
    def down(self, where, error="ConnectionError"):
        (self.folder / "down").write_text(f"{error} {where}")
        if where == "constructor":  # or no new instance would be needed
            (self.folder / "boot-1").touch()

    def up(self):
        (self.folder / "down").unlink(missing_ok=True)

    async def up_after(self, failures=6):
        failures += len(self.failures)
        await until(lambda: len(self.failures) >= failures, timeout_s=60)
        self.up()


def sandbox_job(folder, source="Sandbox", **keys):
    job = SandboxJob(folder, source, rl__samples_per_prompt=2, **keys)
    (folder / "game.py").write_text(GAME + SANDBOX)
    return job


@pytest.fixture(scope="module")
def calm(tmp_path_factory):
    """The second batch of a job without an outage."""

    async def second_batch():
        async with sandbox_job(tmp_path_factory.mktemp("calm")).running(steps=2) as host:
            await host.batch(60)
            await host.train()
            return await host.batch(60)

    return asyncio.run(second_batch())


@pytest.fixture
def sandbox(tmp_path, failures):
    def make(source="Sandbox", **keys):
        job = sandbox_job(tmp_path / "job", source, **keys)
        job.failures = failures
        return job

    return make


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
        ("constructor", "RuntimeError", PENALTY),
        ("reset", "subprocess", PENALTY | {"environment__workers": 1}),
        ("step", "wrapped", PENALTY),
        ("step", "ConnectionError", {"environment__workers": 1}),
        ("step", "ConnectionError", {"environment__recovery": "resume"}),
        ("step", "ConnectionError", {"environment__recovery": "abandon"}),
        ("step", "hang", {"environment__timeout_s": 2}),
        ("reward", "subprocess", {}),
    ],
)
async def test_an_outage_leaves_no_trace_on_the_only_prompt(sandbox, calm, where, error, keys):
    job = sandbox(**keys)
    async with job.running(steps=2) as host:
        await fail_in_step_2(job, host, where, error)
        await job.up_after(2 if error == "hang" else 6)
        np.testing.assert_equal((await whole_batch(host, {2})).arrays, calm.arrays)
    assert not job.warnings


@pytest.mark.parametrize(
    ("where", "error", "recovery"),
    [
        ("reset", "RuntimeError", "replay"),
        ("reward", "subprocess", "replay"),
        ("reward", "OSError", "abandon"),
        ("step", "hang", "abandon"),
    ],
)
async def test_a_common_failure_is_never_given_up(sandbox, soon_rare, where, error, recovery):
    job = sandbox(rl__groups_per_step=4, environment__recovery=recovery, environment__timeout_s=3)
    async with job.running(steps=2) as host:
        await fail_in_step_2(job, host, where, error)
        await job.up_after(12 if error == "hang" else 48)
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


@pytest.mark.parametrize(
    ("source", "where", "recovery"),
    [
        ("Sandbox", "reset", "replay"),
        ("UnseededSandbox", "step", "replay"),
        ("UnseededSandbox", "reward", "replay"),
        ("Sandbox", "reward", "abandon"),
    ],
)
async def test_a_sandbox_that_never_answers_is_bad_input(sandbox, source, where, recovery):
    """Episodes that start over get replies and observations, which must not prolong the wait."""
    job = sandbox(source, environment__outage_timeout_s=2, environment__recovery=recovery)
    job.down(where)
    with pytest.raises(ConfigError, match="is away"):
        async with job.running() as host:
            await asyncio.wait_for(host.task, 60)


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
    message = r"ConnectionError: .* for 0.2 s \(environment.outage_timeout_s\)"
    async with job.running(steps=2) as host:
        await fail_in_step_2(job, host, where)
        with pytest.raises(NothingToLearn, match=message):
            await host.task
    with pytest.raises(ConfigError if where == "constructor" else NothingToLearn, match=message):
        async with job.running(steps=2) as host:
            await host.task
    del job.keys["environment__outage_timeout_s"]

    async def repair_when_it_waits():
        await until(lambda: job.warnings or job.failures, timeout_s=60)
        job.up()

    job.warnings.clear()
    job.failures.clear()
    repair = asyncio.create_task(repair_when_it_waits())
    async with job.running(steps=2) as host:
        await repair
        await whole_batch(host, {3, 4})


@pytest.mark.parametrize(
    ("source", "where", "error"),
    [
        ("Sandbox", "reset-q1", "KeyError"),
        ("Sandbox", "step-q1", "ConnectionError"),
        ("UnseededSandbox", "step-q1", "ConnectionError"),
    ],
)
async def test_a_prompt_that_breaks_its_environment_is_dropped(
    sandbox, soon_rare, source, where, error
):
    job = sandbox(source, environment__workers=1, **PENALTY)
    async with job.running(steps=2) as host:
        await fail_in_step_2(job, host, where, error)
        await whole_batch(host, {3}, dropped=1)
        assert host.context.waits.samples == 0
    assert [error in event["cause"] for event in host.kinds("unscored")] == [True] * 2


async def test_a_first_prompt_that_never_connects_is_dropped(sandbox, soon_rare):
    job = sandbox()
    job.down("step-q0")
    async with job.running() as host:
        await whole_batch(host, {2}, dropped=1)


async def test_an_episode_of_a_dropped_group_waits_no_more(tmp_path):
    job = EpisodeJob(tmp_path)
    (tmp_path / "exit-1").touch()
    job.model.stalls = lambda request, turn: turn == 2
    async with job.running() as host:
        await until(lambda: host.context.waits.samples == 1, timeout_s=60)
        job.model.fail = lambda r: GenerationFailed("no") if r.affinity == "group-1" else None
        job.model.stalls = lambda request, turn: request.affinity != "group-1"
        await until(lambda: host.kinds("drop") and job.model.stalled, timeout_s=60)
        assert host.context.waits.samples == 0
