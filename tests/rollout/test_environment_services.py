"""Tools and environments whose real HTTP service fails, or refuses what the model asks."""

from collections import Counter

import numpy as np
import pytest
from episode_hosts import CALLS, GAME, EpisodeJob
from local_service import Service
from waiting import until

pytestmark = pytest.mark.usefixtures("short_pauses")

PENALTY = {"environment__error_reward": -1}
ABANDON = {"environment__recovery": "abandon"}
SOURCE = """
import json, subprocess, sys, urllib.request

def ask(sample, turn):
    url = f"{os.environ['SANDBOX']}/{sample}/{turn}"
    if os.environ.get("SANDBOX_CLIENT") == "subprocess":
        program = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read().decode())"
        body = subprocess.check_output([sys.executable, "-S", "-c", program, url])
        return json.loads(body)["score"]
    with urllib.request.urlopen(url) as body:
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
        yield service


def job_of(folder, source, **keys):
    job = EpisodeJob(folder, source, rl__groups_per_step=2, **keys)
    (folder / "game.py").write_text(GAME + SOURCE)
    return job


def rewards(batch):
    return batch.arrays["rewards"].tolist()


async def second_batch(job, sandbox, failures, status):
    """The sandbox answers with `status` until each episode has failed twice."""
    async with job.running(steps=2) as host:
        await host.batch(60)
        sandbox.answers["all"] = status
        await host.train()
        await until(lambda: status == 200 or len(failures) >= 12, timeout_s=60)
        sandbox.answers.clear()
        return await host.batch(60)


@pytest.mark.extended
async def test_an_outage_behind_a_subprocess_leaves_no_trace(
    tmp_path, sandbox, failures, soon_rare, monkeypatch
):
    calm = await second_batch(job_of(tmp_path / "calm", "Steps"), sandbox, failures, 200)
    monkeypatch.setenv("SANDBOX_CLIENT", "subprocess")
    batch = await second_batch(job_of(tmp_path / "job", "Steps"), sandbox, failures, 503)
    np.testing.assert_equal(batch.arrays, calm.arrays)
    assert all("CalledProcessError" in error for error in failures)


@pytest.mark.parametrize(
    ("source", "status", "keys"),
    [
        ("Tool", 500, PENALTY),
        pytest.param("Steps", 429, PENALTY | ABANDON, marks=pytest.mark.extended),
        pytest.param("Steps", (200, {"error": "busy"}), {}, marks=pytest.mark.extended),
    ],
)
async def test_an_outage_costs_only_time(tmp_path, sandbox, failures, source, status, keys):
    batch = await second_batch(job_of(tmp_path, source, **keys), sandbox, failures, status)
    assert rewards(batch) == [CALLS] * 6 and batch.meta["episodes/call_errors"] == 0


@pytest.mark.extended
@pytest.mark.parametrize("keys", [{}, ABANDON])
async def test_a_step_that_raises_for_a_verdict_gets_the_users_reward(tmp_path, sandbox, keys):
    sandbox.answers[f"/1/{CALLS}"] = 200, {"score": 0}
    batch = await job_of(tmp_path, "Steps", **PENALTY, **keys).batch()
    assert rewards(batch) == [CALLS, -1, CALLS] * 2


@pytest.mark.extended
@pytest.mark.parametrize(
    ("source", "answer", "keys"),
    [
        ("Steps", 500, PENALTY),
        ("Steps", 500, PENALTY | ABANDON),
        ("Tool", 404, PENALTY | ABANDON),
        ("Steps", "hangs", ABANDON | {"environment__timeout_s": 2}),
    ],
)
async def test_a_service_that_fails_for_a_few_episodes_leaves_them_unscored(
    tmp_path, sandbox, soon_rare, source, answer, keys
):
    """A request that has reached the service may have had its effect."""
    sandbox.answers[f"/1/{CALLS}"] = answer
    batch = await job_of(tmp_path, source, **keys).batch()
    np.testing.assert_equal(rewards(batch), [CALLS, np.nan, CALLS] * 2)
    repeats = set(Counter(path for _, path in sandbox.requests).values()) != {2}
    assert repeats == ("environment__recovery" not in keys)
