"""TRL's tools, environment classes and the rewards that read them."""

import functools
import json
from typing import Any, Literal

import pytest
from environment_pools import ROW, call, opened, reply, started

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments.pool import InstanceLost
from torchtitan_rl_ft.task.environments.schemas import json_schema
from torchtitan_rl_ft.task.environments.tool_record import NEVER_SUCCEEDS_CALLS
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.rewards.conventions import RewardCall, detect, uses_environments
from torchtitan_rl_ft.task.rewards.scores import Score

CODE = '''
import asyncio, random, time
MET = asyncio.Barrier(2)

async def meet(call_id: str):
    """Wait for a second call."""
    await MET.wait()
    return [{"type": "text", "text": call_id}]

def broken():
    """Fail."""
    raise ValueError("no")

TOOLS = [meet, broken]

class Counter:
    def __init__(self, start=0):
        self.start, self.episodes = start, 0

    def reset(self, seed=None, **row):
        self.count, self.episodes = self.start, self.episodes + 1
        return f" {self.episodes} {sorted(row)}"

    def step(self, by: int) -> int:
        """Count.

        Args:
            by: How far.
        """
        self.count += by
        return self.count

    @property
    def double(self):
        return 2 * self.count

    async def get_reward(self):
        return self.count

    def state_dict(self):
        return self.count

    def load_state_dict(self, state):
        self.count = state

class Dice:
    def __init__(self):
        random.random()

    def reset(self):
        return str(random.random())

MIXED = {"counter": lambda: Counter(), "dice": Dice}

def doubled(environments, completions, **kwargs):
    return [e.double + len(c) for e, c in zip(environments, completions)]

def raises(**kwargs):
    return [e.missing for e in kwargs["environments"]]

def hangs(environments):
    time.sleep(100)

def plain(completions, **kwargs):
    return [0]
'''
MESSAGES = [{"role": role, "content": "x"} for role in ("assistant", "tool", "tool", "assistant")]
RESPONSE = Response("last", [1], "stop", MESSAGES, "all")


async def test_a_row_keeps_its_types(tmp_path):
    code = "class Echo:\n    def reset(self, cell, **_):\n        return repr(cell)"
    async with opened(tmp_path, code, factory="@Echo", workers=1) as pool:
        messages, _ = await (await pool.acquire()).reset(ROW | {"cell": {1: (b"a", {2})}}, 0)
        assert messages[0]["content"] == "Go.{1: (b'a', {2})}"


async def test_a_class_with_tools_options_and_rewards(tmp_path):
    rl = 'reward = "@doubled,@plain,@raises,@hangs"\nreward_timeout_s = 1.0'
    keys = {"factory": "@Counter", "tools": "@TOOLS", "options.start": 10, "workers": 1}
    async with opened(tmp_path, CODE, rl, recovery="resume", **keys) as pool:
        assert pool.has_reward
        (await started(pool)).release()
        instance = await pool.acquire()
        messages, tools = await instance.reset(ROW | {"level": 1}, 0)
        assert messages == [{"role": "user", "content": "Go. 2 ['level', 'prompt']"}]
        assert [tool["function"]["name"] for tool in tools] == ["meet", "broken", "step"]
        assert tools[0]["function"]["parameters"]["properties"] == {}
        step = await instance.step(reply(call("meet"), call("step", by=2), call("meet")), "e", 1)
        assert [m["content"] for m in step.messages] == ["e-1-0", "12", "e-1-2"]
        assert not (await instance.step(reply(call("step", by=5)), "e", 2)).done
        await instance.restore(step.snapshot)
        assert (await instance.step({"role": "assistant", "content": "12"}, "e", 2)).done
        doubled, raises, hangs = pool.hosted_rewards
        assert await instance.get_reward() == 12
        assert "AttributeError" in (await instance.score(raises, Prompt("Go."), RESPONSE)).error
        assert await instance.score(doubled, Prompt("Go."), RESPONSE) == Score(28)
        with pytest.raises(InstanceLost, match="rl.reward_timeout_s"):
            await instance.score(hangs, Prompt("Go."), RESPONSE)


async def test_errors_are_observations_and_only_those_of_tools_warn(tmp_path):
    async with opened(tmp_path, CODE, tools="@meet,@broken") as pool:
        instance = await started(pool)
        mistakes = call("other"), call("broken", x=1), call("broken") | {"error": "too many"}
        step = await instance.step(reply(*mistakes), "e", 1)
        for message, text in zip(step.messages, ("not found", "'x'", "too many"), strict=True):
            assert message["error"] and text in message["content"]
        assert pool.warnings == []
        step = await instance.step(reply(*[call("broken")] * (NEVER_SUCCEEDS_CALLS - 1)), "e", 2)
        assert step.messages[0]["content"] == "{'error': 'no'}"
        with pytest.raises(InstanceLost, match="broken has failed in all.*ValueError: no") as lost:
            await instance.step(reply(call("broken")), "e", 3)
        assert lost.value.failure.blameless and "mine.py" in lost.value.failure.traceback
        (first,) = pool.warnings
        assert "ValueError: no (mine.py:" in first


@pytest.mark.parametrize(("given", "seen"), [(None, "1"), ("0", "0")])
async def test_the_agents_sdk_uploads_no_episode_unless_asked(tmp_path, monkeypatch, given, seen):
    name = "OPENAI_AGENTS_DISABLE_TRACING"
    monkeypatch.setenv(name, given) if given else monkeypatch.delenv(name, raising=False)
    code = f"import os\nA = os.environ[{name!r}]\ndef read() -> str:\n    'Read.'\n    return A"
    async with opened(tmp_path, code, tools="@read") as pool:
        step = await (await started(pool)).step(reply(call("read")), "e", 1)
        assert step.messages[0]["content"] == seen


async def test_a_dict_of_factories_without_prompts(tmp_path):
    system = {"role": "system", "content": "Play."}
    async with opened(tmp_path, CODE, factory="@MIXED") as pool:
        probed, new = await pool.acquire(), await pool.acquire()
        row = {"prompt": [], "environment": "dice"}
        assert await probed.reset(row, 1) == await new.reset(row, 1) != await new.reset(row, 2)
        assert await new.get_reward() is None
        messages, _ = await new.reset({"prompt": [system], "environment": "counter"}, 1)
        assert messages == [system, {"role": "user", "content": " 1 ['prompt']"}]
        with pytest.raises(InstanceLost, match="'counter' or 'dice' in the column"):
            await new.reset(ROW, 1)


def tool(hint=int, doc="Do.\n\nArgs:\n    a: One.\n    b: Two."):
    def function(a: hint, b: "str" = "") -> hint: ...

    function.__doc__ = doc
    return function


@pytest.mark.extended
def test_schemas_equal_those_of_transformers():
    from transformers.utils import get_json_schema

    hints = [int, float, bool, None, Any, list, tuple, dict, Prompt, list[list[str]], str | int]
    hints += [dict[str, Any], tuple[int, str], int | None, list | tuple, list[int] | str | None]
    hints += [Literal["a", "b"], Literal[1, "a", None], Literal["a"] | None, Any | None]
    docs = [
        "Do\nit.\n\nMore.\nArgs:\n  a:\n    One,\n\n    two: 2.\n  b: Two\n   lines.\nRaises:\n  E",
        'Do.\nArgs:\n a: One (1) (Choices: [" x", 1])\n b: Two.\nReturns:\n A\n b.\nRaises:\n E',
    ]
    for function in [*map(tool, hints), *(tool(doc=doc) for doc in docs)]:
        assert json.dumps(json_schema(function)) == json.dumps(get_json_schema(function))


@pytest.mark.parametrize(
    ("function", "remedy"),
    [
        (tool(doc=None), "give it a docstring"),
        (tool(doc="Do."), 'add a line "a: ..."'),
        (tool(set[int]), "JSON has no type"),
        (tool("Unknown"), "'Unknown' is not defined"),
        (json.dumps, "give obj a type hint"),
        (Prompt, "belongs in environment.factory"),
    ],
)
def test_a_tool_without_a_schema_gets_a_remedy(function, remedy):
    with pytest.raises(ConfigError, match=remedy):
        json_schema(function)


def test_rewards_that_read_environments_are_recognized():
    def helper(arguments):
        return arguments.get("environments")

    assert uses_environments(lambda completions, **kwargs: helper(kwargs))
    assert uses_environments(functools.partial(lambda n, **k: [k["environments"] for _ in n], [1]))
    assert not uses_environments(lambda completions, **kwargs: json.dumps(kwargs))


def test_verl_and_slime_rewards_get_the_whole_episode():
    def result(function):
        return detect(function).call(
            function, RewardCall(Prompt("Go."), [], [RESPONSE], 0, 0, {}, {})
        )

    assert result(lambda solution_str: solution_str) == "all"
    assert result(lambda solution_str, extra_info: extra_info["num_turns"]) == 4
    assert result(lambda args, sample: f"{sample.response} {sample.status}") == "all completed"
