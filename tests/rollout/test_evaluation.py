"""Evaluations during training, on a real journal with scripted serving."""

import asyncio
import json
from unittest.mock import AsyncMock

import pytest
from rollout_parts import Host, Running, ScriptedServing
from run_events import read_jsonl


class GatedServing(ScriptedServing):
    """Evaluation requests wait while `gate` is clear."""

    def __init__(self):
        super().__init__()
        self.gate, self.asked = asyncio.Event(), asyncio.Event()

    async def generate(self, request, keep):
        if request.request_id.startswith("eval"):
            self.asked.set()
            await self.gate.wait()
        return await super().generate(request, keep)


def host_of(folder, serving, steps=5, **keys):
    return Host(folder, serving, steps=steps, eval_prompts=4, eval_interval=2, **keys)


def evaluated(host):
    return [(e["step"], e["version"]) for e in host.kinds("eval")]


def record(folder, step):
    return json.loads((folder / "eval" / f"step-{step}.json").read_text())


@pytest.mark.parametrize(("mode", "age"), [("sync", 0), ("semi_async", 1), ("async", 3)])
async def test_before_during_and_after_training(tmp_path, mode, age):
    host = host_of(tmp_path, ScriptedServing(), mode=mode, max_policy_age=age)
    async with Running(host) as ended:
        host.publish()
        for _ in range(5):
            await host.train()
        await ended
    assert evaluated(host) == [(0, 1), (2, 3), (4, 5), (5, 6)]
    assert not host.kinds("drop")
    for step, version in evaluated(host):
        assert [a["version"] for a in record(tmp_path, step)["answers"]] == [version] * 4
    rows = read_jsonl(tmp_path / "metrics.jsonl")
    assert [row["eval/step"] for row in rows] == [0, 2, 2, 4, 5]
    assert {row["eval/reward/mean"] for row in rows} == {1.0}
    assert {row["eval/accuracy"] for row in rows} == {1.0}
    assert {event["accuracy"] for event in host.kinds("eval")} == {1.0}


async def test_a_restart_repeats_only_the_unfinished_evaluation(tmp_path):
    serving = GatedServing()
    serving.gate.set()
    host = host_of(tmp_path, serving, steps=3)
    async with Running(host):
        host.publish()
        await host.train()
        serving.gate.clear()
        await host.train()
        serving.asked.clear()
        await serving.asked.wait()
        assert host.journal.counts()["issued"] == 6, "a rollout shares the engines with it"
        assert host.journal.head() is None
    serving.gate.set()
    again = host_of(tmp_path, serving, steps=3)
    async with Running(again) as ended:
        await again.train()
        await ended
    assert (evaluated(host), evaluated(again)) == ([(0, 1)], [(2, 3), (3, 4)])
    rows = read_jsonl(tmp_path / "metrics.jsonl")
    assert [row["eval/step"] for row in rows] == [0, 2, 3]
    assert rows[2]["rewards/reward/mean"] == pytest.approx(rows[2]["reward/mean"])


async def test_a_new_version_restarts_the_evaluation(tmp_path):
    host = host_of(tmp_path, serving := GatedServing())
    async with Running(host):
        host.publish()
        await serving.asked.wait()
        host.publish()
        serving.gate.set()
        await host.batch()
    assert evaluated(host) == [(0, 2)]
    assert record(tmp_path, 0)["failed"] == 0


async def test_answers_of_another_version_do_not_count_and_training_goes_on(tmp_path):
    host = host_of(tmp_path, serving := ScriptedServing(), max_failures=1)
    serving.version_of = lambda request: 7 if request.request_id.startswith("eval") else 1
    async with Running(host):
        host.publish()
        await host.batch()
    assert record(tmp_path, 0)["reward/mean"] is None
    (event,) = host.kinds("eval")
    assert (event["incomplete"], event["reward"], event["missing_samples"]) == (True, None, 4)
    assert "policy versions [7], not by 1" in event["error"]


async def test_an_incomplete_evaluation_is_not_the_best_or_the_initial_reward(tmp_path):
    serving, exports = ScriptedServing(), AsyncMock()
    host = host_of(tmp_path, serving, steps=2, max_failures=1, exports=exports)
    serving.version_of = lambda r: 7 if "eval-1-0" in r.request_id else serving.served.number
    async with Running(host) as ended:
        host.publish()
        await host.train()
        await host.train()
        await ended
    assert [call.args[1]["step"] for call in exports.evaluated.call_args_list] == [2]
    rows = read_jsonl(tmp_path / "metrics.jsonl")
    keys = "incomplete", "missing_samples", "reward/mean", "reward/initial"
    assert [[row[f"eval/{key}"] for key in keys] for row in rows] == [
        [1, 1, 1, None],
        [0, 0, 1, None],
    ]


async def test_a_rewind_during_the_last_evaluation_evaluates_the_new_policy(tmp_path):
    serving = GatedServing()
    host = Host(tmp_path, serving, steps=1, eval_prompts=4)
    async with Running(host) as ended:
        host.publish()
        await host.train()
        await serving.asked.wait()
        host.journal.rewind(0, reason="all groups died", member="uuid-0")
        await host.train()
        serving.gate.set()
        await ended
    assert evaluated(host) == [(1, 3)]
