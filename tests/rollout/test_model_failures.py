"""What the model does never takes an episode out of the loss."""

import json

import numpy as np
import pytest
from episode_checks import rows
from episode_hosts import EpisodeJob

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.plugins.history import PluginHistory
from torchtitan_rl_ft.rewards.failure_limit import FailureLimit, FailureLimits, RewardBroken

SOURCE = '''
import json, os, urllib.request
from pathlib import Path

TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}]

class Fates:
    """Each sample meets its fate in the second step: a final reward, or a way to fail."""

    def __init__(self, fates, cost=None, clock=False):
        self.fates, self.cost, self.clock = fates, cost, clock

    def reset(self, row, seed):
        self.task = row["prompt"][-1]["content"]
        return [{"role": "user", "content": os.urandom(4).hex() if self.clock else "Go."}], TOOLS

    def step(self, message):
        call = message["tool_calls"][0]["function"]["arguments"]
        self.fate = self.fates[int(self.task[1]) if self.task[0] == "e" else call["sample"]]
        with open(Path(__file__).with_name("calls"), "a") as file:
            print(f"{self.task}/{call['sample']}", call["turn"], file=file)
        if self.fate == "early":
            raise ValueError("no such move")
        if call["turn"] == 1 or self.fate == "loops":
            return [{"role": "tool", "content": "On."}], self.cost, False
        if self.fate == "once" and not (mark := Path(__file__).with_name("once")).exists():
            mark.touch()
            raise ValueError("a hiccup")
        if self.fate == "raises":
            raise ValueError("no such move")
        if self.fate == "exits":
            os._exit(3)
        if self.fate == "disconnects" and self.task != "q0":
            raise ConnectionError("no sandbox")
        return [], 1 if isinstance(self.fate, str) else self.fate, True

    def get_reward(self):
        assert self.fate != "unscorable"

def agent(base_url, api_key, fates):
    body = {"model": "policy", "messages": [{"role": "user", "content": "Go."}], "tools": TOOLS}
    headers = {"Authorization": f"Bearer {api_key}", "Content-Type": "application/json"}
    request = urllib.request.Request(
        f"{base_url}/chat/completions", json.dumps(body).encode(), headers
    )
    (call,) = json.load(urllib.request.urlopen(request))["choices"][0]["message"]["tool_calls"]
    return float(fates[json.loads(call["function"]["arguments"])["sample"]])

def one(prompt, response):
    return 1 / (\'"sample": 1\' not in response.transcript)

def batched(completions):
    return [1 / ("'sample': 1" not in str(each)) for each in completions]

def hosted(completions, environments):
    return batched(completions)

def limited(completions, environments):
    environments[0].asked = getattr(environments[0], "asked", 0) + 1
    if environments[0].asked % 2:
        raise ConnectionError("the grader is busy")
    return [1]

def declines(prompt, response):
    return None if \'"sample": 1\' in response.transcript else 1

def remote(prompt, response):
    if declines(prompt, response) is None:
        raise RuntimeError("the grader is away") from ConnectionError()
    return 1
'''


def in_process(prompt, response):
    return 1 / ('"sample": 1' not in (response.transcript or response.text))


def job_of(folder, fates, cost=None, clock=False, agent=False, **keys):
    defaults = {"environment__max_turns": 3, "rl__max_prompt_failures": 2}
    defaults["environment__outage_timeout_s"] = 0.5
    job = EpisodeJob(folder, "Fates", environment__options__fates=fates, **defaults | keys)
    (folder / "game.py").write_text(SOURCE)
    if cost is not None:
        job.keys["environment__options__cost"] = cost
    if clock:
        job.keys["environment__options__clock"] = clock
    if agent:
        del job.keys["environment__factory"]
        job.keys["environment__agent"] = f"{folder}/game.py:agent"
    return job


async def played(job):
    """The first batch, and the number of faults."""
    async with job.running() as host:
        batch = await host.batch(60)
        return batch, sum(event["phase"] == "recover" for event in host.kinds("partial"))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fate", "keys"),
    [
        ("raises", {}),
        ("raises", {"clock": True}),
        ("raises", {"environment__recovery": "abandon"}),
        ("raises", {"agent": True}),
        ("exits", {}),
        ("unscorable", {}),
        ("loops", {}),
        ("loops", {"cost": 0}),
    ],
)
async def test_a_failure_ties_with_a_wrong_answer_and_is_no_fault(tmp_path, fate, keys):
    batch, faults = await played(job_of(tmp_path, [1, fate, -1], **keys))
    assert batch.arrays["rewards"].tolist() == [1, -1, -1] and any(rows(batch, "loss_mask")[1])
    assert batch.meta["error_reward/fraction"] == -batch.meta["reward/mean"] == 1 / 3
    assert batch.meta["episodes/error"] == (fate != "loops")
    assert faults == batch.meta["episodes/restarts"] == 0


@pytest.mark.parametrize("clock", [False, True])
async def test_an_error_that_does_not_repeat_is_a_fault(tmp_path, clock):
    batch, faults = await played(job_of(tmp_path, [1, "once", -1], clock=clock))
    assert (batch.arrays["rewards"].tolist(), faults) == ([1, 1, -1], 1)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fates", "keys", "rewards"),
    [
        ([2, "raises", "loops"], {}, [2, 0, 0]),
        ([2, "raises", "loops"], {"environment__error_reward": -5}, [2, -5, -5]),
        ([2, "raises", "loops"], {"cost": -1}, [1, -1, -3]),
        ([2, "raises", "loops"], {"cost": 1}, [3, 0, 3]),
        (["early", "raises", "raises"], {"cost": -1}, [-1, -1, -1]),
        (["loops"] * 3, {"cost": -1, "environment__error_reward": -5}, [-3, -3, -3]),
        ([1, 1, "raises"], {"rl__dynamic_sampling": True}, [1, 1, 0]),
        ([2, -9, "loops"], {"rl__reward": "episode_hosts:count_messages"}, [5, -6, -6]),
    ],
)
async def test_the_error_reward(tmp_path, fates, keys, rewards):
    assert (await job_of(tmp_path, fates, **keys).batch()).arrays["rewards"].tolist() == rewards


async def test_failing_early_does_not_avoid_the_overlong_penalty(tmp_path):
    batch = await job_of(tmp_path, [1, "early", 0], rl__overlong_buffer_tokens=590).batch()
    right, failed, wrong = batch.arrays["rewards"]
    assert failed == wrong < 0 < right


@pytest.mark.extended
@pytest.mark.parametrize(
    ("function", "reward"),
    [
        ("one", -1),
        ("batched", -1),
        ("hosted", -1),
        ("", -1),
        ("remote", np.nan),
        ("declines", 5),
        ("limited", 6),
    ],
)
async def test_a_reward_that_fails_on_one_response(tmp_path, function, reward):
    spec = f"{tmp_path}/game.py:{function}" if function else f"{__name__}:in_process"
    batch = await job_of(tmp_path, [1, 5, -2], rl__reward=spec, rl__reward_workers=1).batch()
    np.testing.assert_array_equal(batch.arrays["rewards"], [2, reward, -1])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fates", "keys", "expected"),
    [
        ([1, -1, "raises", "loops"], {}, {"reward/mean": -0.5, "failed_share": 0.5}),
        ([1, 0, "raises", "loops"], {"environment__error_reward": -2}, {"accuracy": 0.25}),
        (["raises"] * 4, {"environment__error_reward": -2}, {"reward/mean": -2, "accuracy": 0}),
    ],
)
async def test_an_evaluation_scores_failures_without_a_group(tmp_path, fates, keys, expected):
    job = job_of(tmp_path, fates, rl__eval_prompts=4, **keys)
    async with job.running(steps=0) as host:
        await host.task
    assert json.loads(host.eval_path.read_text()).items() >= (expected | {"unjudged": 0}).items()


async def test_an_agent_with_a_bug_shows_its_traceback_and_stops_the_job(tmp_path):
    job = job_of(tmp_path, [], agent=True, training__steps=1, rl__groups_per_step=2)
    async with job.running() as host:
        with pytest.raises(ConfigError, match="environment.agent failed on 2 prompts.*IndexError"):
            await host.task
    (first,) = (text for text in job.warnings if "Traceback" in text)
    assert " in agent" in first.splitlines()[0]


async def test_a_job_that_keeps_losing_a_third_of_its_episodes_stops(tmp_path, monkeypatch):
    monkeypatch.setattr("torchtitan_rl_ft.rewards.failure_limit.MIN_SAMPLES", 1)
    job = job_of(tmp_path, [1, "disconnects", 0], rl__max_dropped_batches=1)
    async with job.running(steps=3) as host:
        for missing in (0, 1, 1):
            assert (await host.batch(60)).meta["reward/missing"] == missing
            await host.train()
    async with job.running(steps=4) as host:  # a new rollout role
        with pytest.raises(ConfigError, match=r"unscored in 3 batches \(33%.*no sandbox"):
            await host.task


def test_passing_outages_and_a_low_share_never_stop_a_job(tmp_path):
    def new_limit():
        history = PluginHistory(tmp_path / "history.json", "")
        return FailureLimit(history, FailureLimits(0, later=3, tries=2, grace_s=0))

    limit = new_limit()
    for lost in [8, 16, 16, 8, 1] * 3 + [3] * 50 + [4, 4, 3, 4, 4]:
        limit.count_unjudged(["away"] * lost, 16)
    with pytest.raises(RewardBroken, match="in 5 batches"):
        limit.count_unjudged(["away"] * 4, 16)
    limit.close()
    new_limit().count_unjudged(["away"] * 16, 16)  # a resumed job starts anew


@pytest.mark.parametrize(
    ("recovery", "runs"),
    [("abandon", {(1, 1): 6, (2, 1): 2}), ("replay", {(1, 1): 2, (2, 1): 2, (1, 2): 4})],
)
async def test_malformed_moves_repeat_no_call_of_another_episode(tmp_path, recovery, runs):
    job = job_of(tmp_path, [1, "early", "early"], environment__recovery=recovery)
    async with job.running(steps=2) as host:
        for _ in range(2):
            assert (await host.batch(60)).arrays["rewards"].tolist() == [1, 0, 0]
            await host.train()
    assert job.runs() == runs


def first_prompt(prompt, response):
    return in_process(prompt, response) / (prompt.index == 0)


def plain_job(folder, **keys):
    job = EpisodeJob(
        folder, rl__reward=f"{__name__}:first_prompt", rl__max_prompt_failures=1, **keys
    )
    del job.keys["environment__factory"]
    return job


@pytest.mark.parametrize(("keys", "reward"), [({}, 0), ({"environment__error_reward": -2}, -2)])
async def test_a_job_without_an_environment_scores_failures_too(tmp_path, keys, reward):
    async with plain_job(tmp_path, rl__eval_prompts=2, **keys).running() as host:
        batch = await host.batch(60)
        await host.train()
        await host.task
    assert batch.arrays["rewards"].tolist() == [1, reward, 1] and any(rows(batch, "loss_mask")[1])
    assert (batch.meta["error_reward/fraction"], batch.meta["reward/missing"]) == (1 / 3, 0)
    expected = {"reward/mean": (1 + reward) / 2, "accuracy": 0.5, "failed_samples": 1}
    assert json.loads(host.eval_path.read_text()).items() >= expected.items()


@pytest.mark.parametrize("dynamic", [False, True])
async def test_a_reward_that_breaks_in_mid_run_stops_the_job(tmp_path, dynamic):
    job = plain_job(tmp_path, rl__max_dropped_batches=2, rl__dynamic_sampling=dynamic)
    async with job.running(steps=9) as host:
        for _ in range(1 if dynamic else 2):
            await host.train()
        with pytest.raises(ConfigError, match="failed on 2 prompts in a row.*ZeroDivisionError"):
            await host.task


@pytest.mark.parametrize(("keys", "prompts"), [({}, 22), ({"rl__max_reward_failures": 8}, 8)])
async def test_small_groups_get_more_prompts_to_find_the_format(tmp_path, keys, prompts):
    job = plain_job(
        tmp_path, rl__dynamic_sampling=True, rl__max_dropped_batches=99, training__steps=99, **keys
    )
    job.model.sample_of = dict.fromkeys(job.model.sample_of, 1)
    async with job.running() as host:
        with pytest.raises(ConfigError, match=f"failed on {prompts} prompts in a row"):
            await host.task


async def test_a_job_with_few_steps_left_stops_before_it_completes(tmp_path):
    job = plain_job(tmp_path, training__steps=2, rl__dynamic_sampling=True)
    async with job.running(steps=2) as host:
        await host.train()
        with pytest.raises(ConfigError, match="failed on 2 prompts in a row"):
            await host.task
