"""A rollout loop with a real agent, whose episode i has i + 1 rows and the reward i."""

import json

import pytest
from episode_hosts import EpisodeJob
from support.tool_models import reply_ids

from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout import group_pool
from torchtitan_rl_ft.rollout.serving_client import sample_seed

pytestmark = pytest.mark.extended

AGENT = """
import json, urllib.request

def play(base_url, api_key, messages):
    def ask():
        body, headers = json.dumps({"messages": messages}), {"Authorization": f"Bearer {api_key}"}
        request = urllib.request.Request(f"{base_url}/chat/completions", body.encode(), headers)
        return json.load(urllib.request.urlopen(request))["choices"][0]["message"]["content"]

    return len([ask() for _ in range(int(ask()))])

def keep(prompt, rewards):
    assert list(rewards) == [0, 1, 2]
"""


def agent_job(folder, cut=None, **keys):
    """The first reply of the episode `cut` is truncated."""
    (folder / "asks_again.py").write_text(AGENT)
    job = EpisodeJob(folder, environment__agent=f"{folder}/asks_again.py:play", **keys)
    del job.keys["environment__factory"]
    episodes = {sample_seed(0, epoch, 0, i): i for epoch in (0, -1) for i in range(3)}

    def reply(request, seed, turn):
        index = episodes.get(seed, 0)
        ids = reply_ids(job.codec, f"{index:08}")
        reason = "length" if episodes.get(seed, -1) == cut else "stop"
        return Sample(ids, [-0.5] * len(ids), [1] * len(ids), reason, "engine", 1, 1)

    job.model.reply = reply
    return job


async def test_filters_and_metrics_see_episodes(tmp_path):
    keys = {"rl__filter": f"{tmp_path}/asks_again.py:keep", "rl__dynamic_sampling": True}
    batch = await agent_job(tmp_path, **keys).batch()
    assert batch.arrays["episode_of"].tolist() == [0, 1, 1, 2, 2, 2]
    assert batch.meta.items() >= {"samples": 3, "reward/mean": 1, "reward/unfiltered": 1}.items()


async def test_an_evaluation_counts_episodes(tmp_path):
    keys = {"rl__eval_prompts": 1, "rl__eval_samples_per_prompt": 3, "rl__eval_temperature": 1.0}
    async with agent_job(tmp_path, cut=0, **keys).running(steps=0) as host:
        await host.task
    record = json.loads(host.eval_path.read_text())
    assert [record[key] for key in ("samples", "truncated", "reward/mean")] == [3, 1 / 3, 1]


async def test_a_group_that_the_journal_cannot_hold_stops_the_job(tmp_path, monkeypatch):
    monkeypatch.setattr(group_pool, "MAX_GROUP_BYTES", 100)
    async with agent_job(tmp_path).running() as host:
        with pytest.raises(
            group_pool.RolloutStalled, match=r"in 6 sequences.*environment\.max_turns"
        ):
            await host.task
