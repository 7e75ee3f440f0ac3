"""Half-played episodes block neither an evaluation nor a batch. Loop and workers are real here;
test_rollout_histories.py searches the schedule itself."""

from dataclasses import replace

import pytest
from episode_hosts import EpisodeJob
from waiting import until

from torchtitan_rl_ft.rollout import deadlock, schedule
from torchtitan_rl_ft.rollout.starvation import RolloutStalled

pytestmark = pytest.mark.extended

EVALUATED = {"environment__workers": 3, "rl__eval_prompts": 1, "rl__eval_interval": 1}


def stall(job, group):
    job.model.stalls = lambda request, turn: (request.affinity, turn) == (group, 3)


async def replay_while_episodes_hold_every_worker(job, host):
    stall(job, "group-2")
    await host.batch(30)
    await host.train()
    await until(lambda: [r.affinity for r in job.model.requests].count("group-2") >= 7, 30)
    await until(lambda: job.model.stalled == 3, timeout_s=30)
    host.journal.rewind(0, reason="all trainers died", member="uuid-0")
    await until(lambda: job.model.stalled == 0, timeout_s=30)
    stall(job, None)
    job.model.requests.clear()
    await host.train()


async def test_the_evaluation_of_a_replayed_step_follows_the_suspended_episodes(tmp_path):
    job = EpisodeJob(tmp_path, **EVALUATED)
    async with job.running(steps=2) as host:
        await replay_while_episodes_hold_every_worker(job, host)
        await host.batch(30)
    assert [event["step"] for event in host.kinds("eval")] == [0, 1, 1]
    kinds = [request.affinity.partition("-")[0] for request in job.model.requests]
    assert kinds == ["group"] * 6 + ["eval"] * 4
    assert {times for _, times in job.runs()} == {1}


async def test_the_guard_ends_a_wait_for_their_workers_and_a_restart_recovers(tmp_path):
    job, decide = EpisodeJob(tmp_path, **EVALUATED), schedule.decide

    def evaluation_first(state):
        return replace(decide(state), resume=(), evaluate=state.evaluation_due)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(schedule, "decide", evaluation_first)
        async with job.running(steps=2) as host:
            await replay_while_episodes_hold_every_worker(job, host)
            patch.setattr(deadlock, "PATIENCE_S", 0.5)
            with pytest.raises(RolloutStalled, match="step 1, which waits for the workers of susp"):
                await host.task
    async with job.running(steps=2) as host:
        assert set((await host.batch(30)).arrays["group_ids"]) == {2}


@pytest.mark.parametrize(
    "earlier",
    [{"rl__groups_per_step": 3}, {"rl__mode": "async", "rl__max_policy_age": 2}],
    ids=["larger batch", "async"],
)
async def test_a_resume_with_fewer_places_trains_every_prompt(tmp_path, earlier):
    job = EpisodeJob(tmp_path)
    keys, job.keys = job.keys, job.keys | earlier
    stall(job, "group-1")
    async with job.running(steps=3) as host:
        await until(lambda: len(host.kinds("accept")) == 2 and job.model.stalled == 3, 30)
    job.keys = keys
    stall(job, None)
    async with job.running(steps=3) as host:
        trained = []
        for _ in range(3):
            trained += host.journal.prompts((await host.batch(30)).batch_id).values()
            await host.train()
        await host.task
        assert host.journal.audit().ok
    assert sorted(prompt["index"] for prompt in trained) == [0, 1, 2]
