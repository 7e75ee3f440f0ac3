"""Real verifiers, in its own interpreter, plays `capitals_taskset.py`."""

from pathlib import Path
from unittest.mock import ANY

import pytest
from environment_pools import call, opened, reply
from optional_libraries import INSTALL_S, verifiers

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.task.environments import names
from torchtitan_rl_ft.task.environments.pool import InstanceLost

pytestmark = [pytest.mark.extended, pytest.mark.timeout(INSTALL_S + 180)]

LOOK = reply(call("atlas_capital", country="Norway"))


@pytest.fixture
def capitals(tmp_path, monkeypatch):
    python = str(verifiers())
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2] / "support"))
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("PRIME_API_KEY", "PRIME_INFERENCE_URL", "PYTHONDONTWRITEBYTECODE"):
        monkeypatch.delenv(name, raising=False)

    def capitals(options):
        keys = {f"options.{key}": value for key, value in options.items()}
        return opened(tmp_path, "", factory="verifiers:capitals-taskset", python=python, **keys)

    return capitals


async def begin(pool, split="eval", index=0):
    instance = await pool.acquire()
    [question], tools = await instance.reset({"prompt": [], "split": split, "index": index}, 0)
    return instance, question["content"], tools


async def test_an_episode_with_a_tool_replays_after_a_kill(capitals, tmp_path):
    async with capitals({"taskset.task.atlas.colocated": False}) as pool:
        lost, *start = await begin(pool)
        assert [tool["function"]["name"] for tool in start[1]] == ["atlas_capital"]
        step = await lost.step(LOOK, "e", 1)
        result = {"role": "tool", "name": "atlas_capital", "content": "Oslo", "tool_call_id": ANY}
        assert step.messages == [result]
        faults.kill(*names.find(tmp_path / "run", names.PLAYING))
        with pytest.raises(InstanceLost):
            await lost.step(LOOK, "e", 2)
        lost.release()

        instance, *again = await begin(pool)
        assert again == start and await instance.step(LOOK, "e", 1) == step
        assert (await instance.step({"role": "assistant", "content": "Oslo"}, "e", 2)).done
        assert await instance.get_reward() == 2 - 2 * 0.25
        assert pool.warnings == []
    assert not (tmp_path / ".local").exists(), "verifiers has installed uv"


async def test_held_out_tasks_a_limit_and_a_broken_reward(capitals):
    async with capitals({}) as pool:
        cut, first, _ = await begin(pool, "train", 0)
        assert not (await cut.step(LOOK, "e", 1)).done
        assert await cut.get_reward() == -2 * 0.25  # the second reply is empty
        cut.release()

        dropped, second, _ = await begin(pool, "train", 3)
        dropped.release()

        broken, held_out, _ = await begin(pool, "eval", 1_000_000_001)
        with pytest.raises(InstanceLost, match="no grade") as lost:
            await broken.step({"role": "assistant", "content": "break"}, "e", 1)
        assert not lost.value.failure.blameless  # although its text names a network error
        assert ({first, second}, held_out) == ({"Peru", "Italy"}, "Norway")
        assert pool.warnings == []


async def test_a_reward_that_fails_at_a_limit(capitals):
    """Its errors are judged by their class, as those of any agent."""
    async with capitals({"taskset.task.at_limit": "break"}) as pool:
        cut, *_ = await begin(pool)
        assert await cut.get_reward() is None and "no grade" in cut.model_error
    async with capitals({"taskset.task.at_limit": "disconnect"}) as pool:
        cut, *_ = await begin(pool)
        with pytest.raises(InstanceLost, match="the grader is down") as lost:
            await cut.get_reward()
        assert lost.value.failure.blameless


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"taskset.task.judge.model": "m"}, "set environment.options.taskset.task.judge.base_url"),
        ({"agent.harness.id": "bash"}, "runs the model's code"),
        ({"agent.runtime.cpu": 2}, "hosted sandbox .* environment.options.agent.runtime.type"),
        ({"id": "user-sim"}, "can play one of the roles"),
        ({"taskset.colour": 1}, "taskset.colour"),
        ({"max_tasks": 1}, "eval_every = 0"),
    ],
)
async def test_what_cannot_run_is_refused_at_the_start(capitals, options, text):
    with pytest.raises(ConfigError, match=text):
        async with capitals(options):
            pass
