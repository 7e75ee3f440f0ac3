"""Tools and environments whose real HTTP service fails, or refuses what the model asks."""

import asyncio
import threading
from collections import Counter

import numpy as np
import pytest
from episode_hosts import CALLS, GAME, EpisodeJob
from local_service import Service
from waiting import until

from torchtitan_rl_ft.plugins import outages

SOURCE = """
import json, urllib.error, urllib.request

def ask(sample, turn):
    try:
        body = urllib.request.urlopen(f"{os.environ['SANDBOX']}/{sample}/{turn}")
    except urllib.error.HTTPError as e:
        body = e  # as a client that does not check the status
    with body:
        return json.load(body)["score"]

class Tool(Game):
    def add(self, sample: int, turn: int, call_id: str) -> str:
        self.total += ask(sample, turn)
        return "Done."

    add.__doc__ = Game.add.__doc__

class Steps:
    def reset(self, row, seed):
        schema = {"name": "add", "parameters": {"type": "object"}}
        return row["prompt"], [{"type": "function", "function": schema}]

    def step(self, message):
        if not message.get("tool_calls"):
            return [], 0, True
        score = ask(**message["tool_calls"][0]["function"]["arguments"])
        assert score > 0
        return [{"role": "tool", "content": "Done."}], score, False
"""


@pytest.fixture
def sandbox(monkeypatch):
    def answer(path):
        found = service.answers.get(path) or service.answers.get("all", 200)
        return service.closed.wait() if found == "hangs" else found

    with Service(answer) as service:
        service.answers = {}
        monkeypatch.setenv("SANDBOX", service.url)
        monkeypatch.setenv("no_proxy", "*")
        monkeypatch.setattr(outages, "FIRST_WARNING_S", 1)
        monkeypatch.setattr(outages, "BLIP_S", 0.5)
        yield service


def job_of(folder, source, **keys):
    job = EpisodeJob(folder, source, rl__groups_per_step=2, **keys)
    (folder / "game.py").write_text(GAME + SOURCE)
    return job


def rewards(batch):
    return batch.arrays["rewards"].tolist()


@pytest.mark.parametrize(
    ("source", "status", "recovery"),
    [
        ("Tool", 500, "replay"),
        pytest.param("Steps", 500, "abandon", marks=pytest.mark.extended),
        pytest.param("Steps", 429, "replay", marks=pytest.mark.extended),
        pytest.param("Steps", "hangs", "replay", marks=pytest.mark.extended),
        pytest.param("Steps", (200, {"error": "busy"}), "replay", marks=pytest.mark.extended),
    ],
)
async def test_an_outage_that_the_client_hides_costs_only_time(
    tmp_path, sandbox, source, status, recovery
):
    keys = {"environment__timeout_s": 3} if status == "hangs" else {}
    job = job_of(tmp_path, source, environment__recovery=recovery, **keys)
    async with job.running(steps=2) as host:
        await host.batch(60)
        sandbox.answers["all"] = status
        await host.train()
        await until(lambda: any("unavailable" in text for text in job.warnings), timeout_s=30)
        await asyncio.sleep(1)
        sandbox.answers.clear()
        assert rewards(await host.batch(60)) == [CALLS] * 6


@pytest.mark.parametrize("status", [400, pytest.param(404, marks=pytest.mark.extended)])
async def test_a_tool_shows_a_refusal_to_the_model_and_does_not_repeat_it(
    tmp_path, sandbox, status
):
    sandbox.answers["/1/2"] = status
    assert rewards(await job_of(tmp_path, "Tool").batch()) == [CALLS, CALLS - 1, CALLS] * 2
    assert set(Counter(path for _, path in sandbox.requests).values()) == {2}


@pytest.mark.extended
@pytest.mark.parametrize("recovery", ["replay", "abandon"])
@pytest.mark.parametrize("answer", [400, 404, (200, {"score": 0})])
async def test_a_step_that_raises_for_a_refusal_or_a_verdict_is_scored(
    tmp_path, sandbox, answer, recovery
):
    sandbox.answers[f"/1/{CALLS}"] = answer
    job = job_of(tmp_path, "Steps", environment__recovery=recovery)
    assert rewards(await job.batch()) == [CALLS, 0, CALLS] * 2


@pytest.mark.extended
@pytest.mark.parametrize("recovery", ["replay", "abandon"])
async def test_a_service_that_fails_for_a_few_episodes_leaves_them_unscored(
    tmp_path, sandbox, monkeypatch, recovery
):
    monkeypatch.setattr(outages, "FEW", 1 / 3)
    sandbox.answers[f"/1/{CALLS}"] = 500
    batch = await job_of(tmp_path, "Steps", environment__recovery=recovery).batch()
    np.testing.assert_equal(rewards(batch), [CALLS, np.nan, CALLS] * 2)
    if recovery == "abandon":
        assert set(Counter(path for _, path in sandbox.requests).values()) == {2}


@pytest.mark.extended
@pytest.mark.parametrize("turn", [1, CALLS])
async def test_programs_that_hang_a_healthy_sandbox_do_not_end_the_job(tmp_path, sandbox, turn):
    """They are more than a few, and no other call is left when they time out."""
    sandbox.answers[f"/1/{turn}"] = "hangs"
    batch = await job_of(tmp_path, "Steps", environment__timeout_s=2).batch()
    np.testing.assert_equal(rewards(batch), [CALLS, np.nan, CALLS] * 2)


@pytest.mark.extended
async def test_an_answer_from_before_an_outage_shows_nothing(tmp_path, sandbox):
    """The first request is slow, and all later ones get an error in the body."""
    first, is_over = threading.Lock(), threading.Event()

    def answer(path):
        if first.acquire(blocking=False):
            is_over.wait(2)
        elif not is_over.is_set():
            return 200, {"error": "busy"}
        return 200

    sandbox.answer = answer
    async with job_of(tmp_path, "Steps").running() as host:
        await asyncio.sleep(10)
        is_over.set()
        assert rewards(await host.batch(60)) == [CALLS] * 6
