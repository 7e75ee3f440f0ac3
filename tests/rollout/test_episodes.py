"""Episodes in the rollout loop: their tokens, limits and failures."""

import asyncio

import numpy as np
import pytest
from episode_checks import ONCE, assert_trains_what_the_model_saw, rows
from episode_hosts import CALLS, EpisodeJob

from torchtitan_rl_ft.config.errors import ConfigError

pytestmark = pytest.mark.usefixtures("short_pauses")


async def test_only_replies_carry_loss_and_the_first_request_is_shared(tmp_path, monkeypatch):
    monkeypatch.setattr("torchtitan_rl_ft.rollout.group_rollout.RESET_WAIT_S", 30)
    job = EpisodeJob(tmp_path)
    async with job.running() as host:
        batch = await host.batch(30)
        assert host.journal.started_groups() == {} and host.journal.partial_count(1) == 0
    assert_trains_what_the_model_saw(batch, job.model)
    assert batch.arrays["rewards"].tolist() == [3, 6, 9]
    assert batch.meta["response_tokens/mean"] == job.model.generated / 3
    requests = job.model.requests
    assert [r.n for r in requests] == [3] + [1] * 3 * CALLS
    assert len({r.request_id for r in requests}) == len(requests)
    assert {r.affinity for r in requests} == {"group-1"}
    assert job.runs() == ONCE and not job.warnings


async def test_a_group_needs_neither_one_prompt_nor_a_worker_for_each_episode(tmp_path):
    job = EpisodeJob(tmp_path, "Unseeded", environment__workers=2)
    batch = await job.batch()
    assert_trains_what_the_model_saw(batch, job.model)
    assert len({tuple(row[: batch.arrays["prompt_lens"][0]]) for row in rows(batch)}) == 3


@pytest.mark.parametrize(
    ("key", "value", "steps", "truncated"),
    [
        ("environment__max_turns", 2, 2, 0),
        ("environment__max_reply_tokens", 20, 0, 1),
        ("rollout__max_response_tokens", 70, 1, 1),  # within the first observation
        ("rollout__max_response_tokens", 120, 1, 1),  # within the second reply
    ],
)
async def test_an_episode_at_a_limit_is_scored_as_it_stands(tmp_path, key, value, steps, truncated):
    job = EpisodeJob(tmp_path, **{key: value})
    batch = await job.batch()
    assert_trains_what_the_model_saw(batch, job.model)
    assert batch.arrays["rewards"].tolist() == [steps, 2 * steps, 3 * steps]
    assert batch.meta["truncated/fraction"] == truncated
    longest = (batch.lengths() - batch.arrays["prompt_lens"]).max()
    assert longest <= job.keys["rollout__max_response_tokens"]


async def test_a_tool_that_keeps_exiting_gets_the_users_error_reward(tmp_path):
    job = EpisodeJob(tmp_path, environment__error_reward="lowest", rl__advantage_norm="none")
    (tmp_path / "exit-1").touch()
    async with job.running() as host:
        batch = await host.batch(30)
    np.testing.assert_array_equal(batch.arrays["rewards"], [3, 0, 9])
    assert batch.arrays["advantages"].tolist() == [-1, -4, 5]
    assert any(rows(batch, "loss_mask")[1])
    assert job.runs() == {(1, 2): 1, (1, 1): 2, (2, 1): 2, (3, 1): 2}
    (warning,) = (event["cause"] for event in host.kinds("warn"))
    assert "game.py:Game' failed on prompt 'q0'" in warning and "error_reward" in warning


@pytest.mark.extended
@pytest.mark.parametrize(
    ("source", "keys", "rewards"),
    [
        ("add", {}, [7, np.nan, 7]),
        ("Game", {"environment__error_reward": "lowest"}, [3, 0, 9]),
        ("Game", {"environment__timeout_reward": -1, "environment__error_reward": -2}, [3, -1, 9]),
    ],
)
async def test_a_tool_that_hangs_costs_one_episode(tmp_path, soon_rare, source, keys, rewards):
    job = EpisodeJob(tmp_path, source, environment__timeout_s=1.5, **keys)
    (tmp_path / "hang-1").touch()
    np.testing.assert_array_equal((await job.batch()).arrays["rewards"], rewards)
    assert job.runs() == {(1, 2): 1, (1, 1): 2, (2, 1): 2, (3, 1): 2}


async def test_a_slow_tool_is_no_silence(tmp_path):
    job = EpisodeJob(tmp_path, rl__max_silent_s=1.5)
    (tmp_path / "hang-1").touch()
    asyncio.get_running_loop().call_later(3.5, (tmp_path / "hang-1").unlink)
    assert (await job.batch()).arrays["rewards"].tolist() == [3, 6, 9]


@pytest.mark.parametrize("recovery", ["replay", "abandon"])
async def test_an_environment_that_always_fails_stops_the_job(tmp_path, recovery):
    keys = {"environment__outage_timeout_s": 1, "rl__groups_per_step": 2}
    job = EpisodeJob(tmp_path, environment__recovery=recovery, **keys)
    for sample in range(3):
        (tmp_path / f"exit-{sample}").touch()
    async with job.running() as host:
        with pytest.raises(
            ConfigError, match="environment.factory = .* failed on .*step: .*code 3"
        ):
            await host.task
        assert host.journal.head() is None and not host.kinds("drop")
    assert recovery == "replay" or job.runs() == {(1, 1): 6}


async def test_a_tools_exception_is_an_observation(tmp_path):
    job = EpisodeJob(tmp_path, "add", environment__error_reward=-2)
    (tmp_path / "raise").touch()
    batch = await job.batch()
    assert batch.arrays["rewards"].tolist() == [7] * 3 and batch.meta["episodes/call_errors"] == 9
    (warning,) = job.warnings
    assert job.runs() == ONCE and "API_KEY" in warning


FAILS_ONCE = """
import pathlib

def score(prompt, response):
    if not (mark := pathlib.Path(__file__).with_name("failed")).exists():
        mark.touch()
        raise OSError("the judge is away")
    return float(response.text == "The end.")
"""


async def test_a_failed_reward_plays_nothing_again(tmp_path):
    (tmp_path / "judge.py").write_text(FAILS_ONCE)
    job = EpisodeJob(tmp_path, rl__reward=f"{tmp_path}/judge.py:score", rl__reward_weights=[0.5])
    batch = await job.batch()
    assert (tmp_path / "failed").exists() and job.runs() == ONCE
    assert batch.arrays["rewards"].tolist() == [3.5, 6.5, 9.5]
    assert_trains_what_the_model_saw(batch, job.model)
