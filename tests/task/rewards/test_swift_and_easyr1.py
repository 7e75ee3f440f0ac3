"""Rewards in the forms of ms-swift and EasyR1, in real worker processes."""

import contextlib
import dataclasses
import sys

import pytest
from rollout_parts import context

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.input_checks.reward_probe import RewardProbe
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.task.rewards.scores import Score
from torchtitan_rl_ft.task.rewards.weighted import open_rewards

ASKED = [{"role": "user", "content": "1+2"}]
CHAT = Prompt("1+2>", "3", raw=ASKED, columns={"messages": ASKED, "solution": "3"})


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_tiny_model(tmp_path_factory.mktemp("model") / "model", 0)


@pytest.fixture
async def load(tmp_path, monkeypatch, model):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    plugins = dataclasses.replace(context(), model_path=model)
    async with contextlib.AsyncExitStack() as stack:

        async def load(source, spec="mine.py:f"):
            (tmp_path / "mine.py").write_text(source)
            job = resolve(["--rl.reward", spec, "--rl.reward_workers=1"])
            rewards = await open_rewards(job, plugins, load.warnings.append, step=lambda: 9)
            stack.push_async_callback(rewards.close)
            return rewards

        load.warnings = []
        yield load
    sys.modules.pop("mine", None)


def responses(*texts):
    return [Response(text, [6, 2], "stop") for text in texts]


async def values(rewards, *texts):
    return (await rewards.judge(CHAT, responses(*texts))).rewards


SWIFT_BASE = """
class ORM:
    __module__ = "swift.rewards.orm"
    def __init__(self, args=None, **kwargs): self.args = args
"""
SWIFT = f"""{SWIFT_BASE}
class Derived(ORM):
    def __call__(self, completions, solution, **kwargs):
        assert kwargs["messages"][1] == {ASKED} + [{{"role": "assistant", "content": "4"}}]
        assert kwargs["response_token_ids"] == [[6, 2]] * 2 and "convention" not in kwargs
        assert (kwargs["finish_reason"], kwargs["is_truncated"]) == (["stop"] * 2, [False] * 2)
        assert kwargs["trainer_state"].global_step == 9 and self.args.num_generations == 8
        return [c == s for c, s in zip(completions, solution)]
instance = Derived(type("Args", (), {{"num_generations": 8}}))
bound = instance.__call__
class Async(ORM):
    async def __call__(self, texts, answer): return [t == a for t, a in zip(texts, answer)]
class Configured(ORM):
    def __call__(self, completions, **_): return [c == str(self.args.sum + 1) for c in completions]
class ByName(ORM):
    def __init__(self, wanted, unset=""): self.wanted = f"{{wanted}}{{unset}}"
    def __call__(self, completions, **_): return [c == self.wanted for c in completions]
class Adapted(ORM):
    def __init__(self, context): self.wanted = context.options["wanted"]
    def __call__(self, completions, **_):
        return [c[0]["content"] == self.wanted for c in completions]
class Plain:
    def __call__(self, completions, solution, **_): return map(str.__eq__, completions, solution)
def function(prompts, completions, wanted): return [c == str(wanted) for c in completions]
def trl(completions, convention): return [c[0][convention] == "3" for c in completions]
"""


@pytest.mark.parametrize(
    "name",
    [
        "Derived",
        "instance",
        "bound",
        "Async",
        "Configured?sum=2",
        "ByName?wanted=3",
        "Adapted?wanted=3",
        "Plain?convention=swift",
        "function?wanted=3&convention=ms-swift",
        "trl?convention=content",
    ],
)
async def test_swift_gets_strings_and_its_settings(load, name):
    rewards = await load(SWIFT, spec=f"mine.py:{name}")
    assert await values(rewards, "3", "4") == [1, 0], load.warnings


async def test_a_swift_class_in_a_module(load):
    rewards = await load(SWIFT, spec="mine:Derived")
    assert await values(rewards, "3", "4") == [1, 0], load.warnings


async def test_a_missing_setting_of_swift_is_named(load):
    with pytest.raises(ConfigError, match=r"'wanted'.*add that as an option"):
        await load(SWIFT, spec="mine.py:ByName")


UNMARKED = """
def contains(completions, solution, **_): return [s in c for c, s in zip(completions, solution)]
def tagged(completions, **_): return ["<think>" in c for c in completions]
def strips(completions, **_): return [c.strip() == "3" for c in completions]
def healthy(completions, **_): return [c[0]["content"] == "3" for c in completions]
calls = iter(range(10**6))
def late(completions, **_): return [next(calls) == 30]
def strict(completions, **_): return [c[0]["content"] == "[[3]]" for c in completions]
"""


@pytest.mark.parametrize(
    ("names", "accused"),
    [
        (["contains"], ["contains"]),
        (["healthy", "tagged", "strict"], ["tagged"]),
        (["healthy", "strict"], []),
        (["late"], []),
        (["contains?convention=swift"], []),
    ],
)
async def test_the_reference_check_names_the_option(load, model, names, accused):
    specs = [f"mine.py:{name}" for name in names]
    rewards = await load(UNMARKED, spec=",".join(specs))
    probe = RewardProbe(rewards, Codec.of(model))
    await probe.run({"": [CHAT]}, None)
    assert len(probe.problems) == len(accused)
    assert [n for n in names if f"mine.py:{n}?convention=swift'" in str(probe.problems)] == accused


async def test_a_failure_on_messages_names_the_option(load):
    rewards = await load(UNMARKED, spec="mine.py:strips")
    (score,) = (await rewards.judge(CHAT, responses("3"))).scores["strips"]
    assert "no attribute 'strip'" in score.error and "?convention=swift" in score.error


SCORE = """
def score(one, bonus):
    assert one["response_length"] == 2
    return {"overall": (one["response"] == one["ground_truth"]) + bonus, "format": 1, "score": 7}
"""
EASYR1 = {
    "batch": "def f(reward_inputs, bonus=0): return [score(one, bonus) for one in reward_inputs]",
    "sequential": "def f(reward_input, bonus=0): return score(reward_input, bonus)",
    "declared": """
REWARD_TYPE = "sequential"
async def f(reward_inputs, bonus): return score(reward_inputs, bonus)""",
    "partial": """
import functools
REWARD_TYPE = "sequential"
def g(reward_inputs, bonus): return score(reward_inputs, bonus)
f = functools.partial(g, bonus=9)""",
    "early batch": """
def f(predicts, ground_truths, bonus):
    ones = [{"response": p, "ground_truth": g} for p, g in zip(predicts, ground_truths)]
    return [score(one | {"response_length": 2}, bonus) for one in ones]""",
    "early sequential": """
def f(predict, ground_truth, bonus):
    return score({"response": predict, "ground_truth": ground_truth, "response_length": 2}, bonus)
""",
}


@pytest.mark.parametrize("source", EASYR1.values(), ids=EASYR1)
@pytest.mark.parametrize("location", ["mine.py", "mine"])
async def test_easyr1s_overall_is_the_reward(load, source, location):
    rewards = await load(SCORE + source, spec=f"{location}:f?bonus=0.5")
    judged = await rewards.judge(CHAT, responses("3", "4"))
    extras = {"format": 1, "score_": 7}
    assert judged.scores["f"] == [Score(1.5, extras), Score(0.5, extras)]


async def test_easyr1_must_return_overall(load):
    rewards = await load('def f(reward_inputs): return [{"score": 1}]')
    judged = await rewards.judge(CHAT, responses("3"))
    assert 'a dict with "overall"' in judged.scores["f"][0].error
