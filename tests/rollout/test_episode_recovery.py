"""What an episode repeats after each kind of loss."""

import numpy as np
import pytest
from episode_checks import ONCE, assert_trains_what_the_model_saw
from episode_hosts import EpisodeJob
from lost_episodes import lose, never
from waiting import until

from torchtitan_rl_ft.base.stored_run import FILE_NAME
from torchtitan_rl_ft.journal.backup import drop_pickles
from torchtitan_rl_ft.journal.samples import encode
from torchtitan_rl_ft.rollout.episode_end import End, abandoning
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed, ServingUnavailable


@pytest.mark.parametrize(
    ("source", "recovery", "runs"),
    [
        ("add", "auto", ONCE),
        ("Game", "resume", ONCE),
        ("Game", "auto", {(1, 2): 3, (2, 2): 3, (3, 1): 3}),
    ],
)
async def test_a_recovery_leaves_no_trace(tmp_path, source, recovery, runs):
    calm = await EpisodeJob(tmp_path / "calm", source, environment__recovery=recovery).batch()
    for what in ("workers", "rollout"):
        job = EpisodeJob(tmp_path / what, source, environment__recovery=recovery)
        batch, events = await lose(job, what)
        np.testing.assert_equal(batch.arrays, calm.arrays)
        assert_trains_what_the_model_saw(batch, job.model)  # so no token was generated twice
        assert job.runs() == runs and not job.warnings
        assert [e["phase"] for e in events("partial")].count("recover") == 3


@pytest.mark.parametrize("what", ["workers", "rollout"])
async def test_an_abandoned_episode_repeats_nothing_and_is_not_trained(tmp_path, what):
    job = EpisodeJob(tmp_path, environment__recovery="abandon")
    batch, events = await lose(job, what)
    assert set(batch.arrays["group_ids"]) == {2} and len(events("drop")) == 1
    assert job.runs() == {(1, 1): 6, (2, 1): 6, (3, 1): 3}


@pytest.mark.parametrize(
    ("source", "groups", "runs"),
    [("Game", {2}, {(1, 1): 6, (2, 1): 6, (3, 1): 3}), ("add", {1}, ONCE)],
)
async def test_a_download_repeats_no_call_of_an_episode_that_would_resume(
    tmp_path, source, groups, runs
):
    job = EpisodeJob(tmp_path, source, environment__recovery="resume")
    job.model.stalls = lambda request, turn: turn == 3
    async with job.running() as host:
        await until(lambda: job.model.stalled == 3 == host.journal.partial_count(1), timeout_s=30)
    drop_pickles(next(tmp_path.rglob(FILE_NAME)), abandoning)
    job.model.stalls = never
    assert set((await job.batch()).arrays["group_ids"]) == groups and job.runs() == runs


def test_a_download_keeps_the_result_of_a_finished_episode():
    assert abandoning(encode(End("done", reward=1.0))) is None


@pytest.mark.extended
@pytest.mark.parametrize("what", ["workers", "rollout"])
async def test_a_replay_that_differs_restarts_the_episode(tmp_path, what):
    calm, job = EpisodeJob(tmp_path / "calm"), EpisodeJob(tmp_path / what)
    (calm.folder / "salt").write_text("new")
    batch, _ = await lose(job, what, lambda: (job.folder / "salt").write_text("new"))
    np.testing.assert_equal(batch.arrays, (await calm.batch()).arrays)
    assert job.runs() == {(1, 2): 3, (1, 1): 3, (2, 1): 6, (3, 1): 3}


async def test_an_episode_of_another_hash_seed_starts_over(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    job = EpisodeJob(tmp_path)
    _, events = await lose(job, "rollout", lambda: monkeypatch.setenv("PYTHONHASHSEED", "2"))
    recoveries = [e["recovery"] for e in events("partial") if e["phase"] == "recover"]
    assert recoveries == ["restart"] * 3 and "another hash seed" in job.warnings[0]
    assert job.runs() == {(1, 1): 6, (2, 1): 6, (3, 1): 3}  # no call is replayed


async def test_a_job_that_resumes_without_its_environment_starts_its_groups_over(tmp_path):
    job = EpisodeJob(tmp_path, "add")
    await lose(job, "rollout", lambda: job.keys.pop("environment__tools"))
    assert job.model.requests[-1].n == 3 and job.model.requests[-1].held is None


@pytest.mark.parametrize("error", [ServingUnavailable, GenerationFailed])
async def test_a_failure_of_every_request_repeats_nothing(tmp_path, error):
    job = EpisodeJob(tmp_path)
    job.model.fail = lambda request: None if request.held else error("an engine died")
    assert_trains_what_the_model_saw(await job.batch(), job.model)
    assert job.runs() == ONCE


async def test_episodes_keep_their_environments_while_steps_are_replayed(tmp_path):
    job = EpisodeJob(tmp_path)
    job.model.stalls = lambda request, turn: (request.affinity, turn) == ("group-2", 3)
    async with job.running(steps=2) as host:
        await host.batch(30)
        await host.train()
        await until(lambda: job.model.stalled == 3, timeout_s=30)
        host.journal.rewind(0, reason="all trainers died", member="uuid-0")
        host.publish()
        await until(lambda: job.model.stalled == 0, timeout_s=30)
        job.model.stalls = never
        await host.train()
        batch = await host.batch(30)
    assert set(batch.arrays["versions"]) == {-1, 2, 4} and batch.meta["policy_age/max"] == 0
    assert job.runs() == {key: 6 for key in ONCE}


async def test_a_batch_waits_for_a_long_episode_even_after_a_restart(tmp_path):
    job = EpisodeJob(tmp_path, "add", rl__mode="async", rl__max_policy_age=1)
    job.model.stalls = lambda request, turn: (request.affinity, turn) == ("group-2", 3)
    async with job.running(steps=3) as host:
        await host.batch(30)
        await host.train()
        await until(lambda: job.model.stalled == 3 and host.journal.accepted(), timeout_s=30)
    async with job.running(steps=3) as host:
        await until(lambda: job.model.stalled == 3, timeout_s=30)
        assert host.journal.head() is None
        job.model.stalls = never
        batch = await host.batch(30)
    assert set(batch.arrays["group_ids"]) == {2} and set(batch.arrays["versions"]) == {-1, 1, 2}
    assert batch.meta["policy_age/max"] == 1 and job.runs() == {key: 9 for key in ONCE}
