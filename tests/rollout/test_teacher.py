"""A teacher's scores on their way to a batch and its dump, with scripted serving."""

import asyncio
import contextlib
import json
import math
from dataclasses import replace

import numpy as np
import pytest
from config_jobs import job
from rollout_parts import Host, Running, ScriptedServing, context

from torchtitan_rl_ft.config.derived.set_rewards import ENVIRONMENT
from torchtitan_rl_ft.job.experiment import Experiment
from torchtitan_rl_ft.journal.dump_files import DumpInvalid
from torchtitan_rl_ft.journal.records import TEACHER_LOGPROBS
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED, Sample
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.rollout import settings, teacher
from torchtitan_rl_ft.rollout.dump_writer import DumpSettings
from torchtitan_rl_ft.rollout.dumps import ModelIdentity, load_dump
from torchtitan_rl_ft.rollout.episode import GroupDropped
from torchtitan_rl_ft.rollout.judging import Scorer
from torchtitan_rl_ft.rollout.sealing import group_arrays
from torchtitan_rl_ft.rollout.serving_client import ServingUnavailable
from torchtitan_rl_ft.rollout.subsampling import subsample
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.plugins.sources import Sources
from torchtitan_rl_ft.task.rewards.scores import Score
from torchtitan_rl_ft.task.rewards.weighted import open_rewards

MODEL = ModelIdentity("qwen3", 16, "")


class Teaching(ScriptedServing):
    """The teacher gives token t the log-prob `scale * t`."""

    def __init__(self, scale=-1.0, outages=0):
        super().__init__()
        self.scale, self.outages, self.rows = scale, outages, []
        self.open = self.most_open = 0

    async def generate(self, request, on_chunks=None):
        if request.group != "t":
            return await super().generate(request, on_chunks)
        if self.outages:
            self.outages -= 1
            raise ServingUnavailable("no engine")
        self.rows.append(request.input_ids)
        self.open += 1
        self.most_open = max(self.most_open, self.open)
        await asyncio.sleep(0)
        self.open -= 1
        scored = request.input_ids[request.score_from :]
        return [Sample(input_logprobs=[self.scale * token for token in scored])]


def taught(folder, *keys, model="teacher"):
    frozen = {"name": "t", "role": "frozen", "model": str(make_tiny_model(folder / model, 1))}
    groups = f"--rollout.groups={json.dumps([{'name': 'student'}, frozen])}"
    return job(folder, "", groups, "--rl.teacher=t", f"--job.dump_folder={folder}", *keys)


async def scores(folder, serving, *group):
    config = taught(folder).sections
    with contextlib.closing(Host(folder, serving, config=config)) as host:
        scorer = teacher.Teacher(host.context, config.rollout.groups[1])
        return (await scorer.logprobs("group", group_arrays(*group))).tolist()


def row(*tokens):
    """Negative tokens are observations."""
    versions = [1 if token > 0 else NOT_SAMPLED for token in tokens]
    return Sample(list(map(abs, tokens)), [0.0] * len(tokens), versions, "stop")


async def test_each_distinct_row_of_a_judged_episode_is_scored_once(tmp_path):
    serving, prompts = Teaching(), [[1], [2, 3], [1], [1], [1]]
    rows = [row(4, -5, 6, -7), row(8), row(9), row(4, 5, 6), row()]
    found = await scores(tmp_path, serving, prompts, rows, [1, math.nan, 0], [0, 0, 1, 2, 2])
    assert found == [*(0, -4, 0, -6, 0), *(0, 0, -8), *(0, 0), *(0, -4, -5, -6), 0]
    assert serving.rows == [[1, 4, 5, 6], [2, 3, 8]]


async def test_a_token_that_the_teacher_lacks_or_rules_out_gets_the_lowest_score(tmp_path):
    serving = Teaching(scale=-10.0)
    assert await scores(tmp_path, serving, [[1]], [row(16, 3, 15)], [0]) == [0, -50, -30, -50]
    assert serving.rows == [[1, 0, 3, 15]]


async def test_rows_in_flight_are_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(teacher, "SEQUENCES_PER_ENGINE", 2)
    await scores(tmp_path, serving := Teaching(), [[1]] * 9, list(map(row, range(3, 12))), [0] * 9)
    assert len(serving.rows) == 9 and serving.most_open <= 2


@pytest.mark.parametrize("scale", [math.nan, -math.inf])
async def test_non_finite_scores_drop_the_group(tmp_path, scale):
    with pytest.raises(GroupDropped, match="the teacher cannot score"):
        await scores(tmp_path, Teaching(scale), [[1]], [row(3)], [0])


async def test_a_job_without_a_reward_waits_for_its_teacher_and_dumps_the_scores(tmp_path):
    resolved = taught(tmp_path, "--rl.groups_per_step=2", "--rl.max_flat_batches=1")
    config = resolved.sections
    host = Host(
        tmp_path,
        Teaching(outages=16),
        config=replace(config, rl=replace(config.rl, eval_prompts=0)),
        judge=Scorer(await open_rewards(resolved, context(), pytest.fail)),
        dumps=DumpSettings("{rollout_id}.pt", tmp_path, MODEL, 0, required=False),
    )
    host.publish()
    async with Running(host) as loop:
        await host.batch(60)
        batches = [await host.train() for _ in range(3)]
        await loop
    assert not host.kinds("drop") and "signal" not in str(host.events.events)
    source = replace(settings.dump_source(resolved), template="{rollout_id}.pt", total_steps=3)
    half = subsample(load_dump(source.path(1)).batch, 0.5, seed=0, step=1, loss_norm="token")
    for a in (batch.arrays for batch in (*batches, half)):
        assert not a["rewards"].any() and np.array_equal(a["loss_mask"], a["versions"] > 0)
        assert np.array_equal(a[TEACHER_LOGPROBS], -a["tokens"] * a["loss_mask"])
    for sample in load_dump(source.path(1)).samples():
        assert sample.teacher_logprobs == [-token for token in sample.output_ids]
    source.check(MODEL)
    with pytest.raises(DumpInvalid, match=r"set rl\.teacher"):
        replace(source, teacher=False).check(MODEL)


@pytest.mark.parametrize("reward", [[], "exact_match"])
async def test_an_evaluation_without_scores_warns_only_if_the_job_has_a_reward(tmp_path, reward):
    resolved = taught(tmp_path, "--rl.eval_prompts=2")
    config = replace(resolved.sections, rl=replace(resolved.sections.rl, reward=reward))
    judge = Scorer(await open_rewards(resolved, context(), pytest.fail))  # it gives no score
    host = Host(tmp_path, Teaching(), config=config, judge=judge, eval_prompts=2, steps=0)
    host.publish()
    async with Running(host) as loop:
        await loop
    record = json.loads(host.eval_path.read_text())
    assert len(record["answers"]) == 2 and record["reward/mean"] is None
    warnings = [event["cause"] for event in host.kinds("warn")]
    assert warnings == ["evaluation without a reward: no answer could be scored"] * bool(reward)


@pytest.mark.parametrize(
    ("given", "held_out", "expected"),
    [
        ([Score(), Score()], False, [0, 0]),
        ([Score(), Score()], True, [math.nan, math.nan]),
        ([Score(), Score(error="lost")], False, [0, math.nan]),
        ([Score(), Score(-1.0)], False, [math.nan, -1]),
    ],
)
async def test_an_agent_need_not_return_a_reward(tmp_path, given, held_out, expected):
    rewards = await open_rewards(taught(tmp_path), context(), print, given=[ENVIRONMENT])
    prompt, own = Prompt("1>", "1", 0, 0), [{ENVIRONMENT: score} for score in given]
    judged = await rewards.judge(prompt, [None, None], own, held_out=held_out)
    np.testing.assert_equal(judged.rewards, expected)


def test_samples_are_outdated_by_another_teacher_but_not_by_its_weight_or_a_link(tmp_path):
    def outdates(*keys, **model):
        jobs = taught(tmp_path), taught(tmp_path, *keys, **model)
        before, now = (Experiment.of(job, Sources(), 0) for job in jobs)
        return any(change.shapes_samples for change in now.changes(before, None))

    (tmp_path / "link").symlink_to("teacher")
    assert not outdates("--rl.teacher_coef=2", model="link")
    assert outdates("--rl.teacher=") and outdates(model="other")
