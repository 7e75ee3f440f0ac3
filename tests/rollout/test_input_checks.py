"""The check of the reward against reference answers, and how a running job makes it."""

import asyncio
import re
import sys
from pathlib import Path
from unittest import mock

import pytest
from chat_models import save_tokenizer

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.journal.exits import ExitNote
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.plugins.protocols import PluginContext, Prompt
from torchtitan_rl_ft.rewards.answers import exact_match
from torchtitan_rl_ft.rewards.functions import InProcessReward
from torchtitan_rl_ft.rewards.weighted import Term, WeightedRewards
from torchtitan_rl_ft.rollout import input_checks
from torchtitan_rl_ft.rollout.plugins import open_source
from torchtitan_rl_ft.rollout.reward_probe import reference_warning, with_reference


@pytest.fixture
def probe(tmp_path):
    codec = Codec.of(save_tokenizer(tmp_path))

    async def warning(reward, *answers, text="Q", timeout_s=30, spec="r"):
        rewards = WeightedRewards([Term("r", spec, InProcessReward(reward, 30))])
        prompts = with_reference([Prompt(text, answer) for answer in answers])
        try:
            return await reference_warning(rewards, codec, prompts, timeout_s)
        finally:
            await rewards.close()

    return warning


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        ("Q", r"\\boxed\{(.*)\}"),
        ("Q", r"#### (.*)"),
        ("Q", r"<think>.+</think>\s*<answer>(.*)</answer>"),
        ("Q<think>\n", r"[^<]+</think> <answer>(.*)</answer>"),
        ("Q<seed:think>", r"[^<]+</seed:think> <answer>(.*)</answer>"),
        ("Q[THINK]", r"[^<]+\[/THINK\] (.*)"),
        ("Use <why></why> and <sum></sum>.", r"<why>\n.*\n</why>\n<sum>\n(.*)\n</sum>"),
    ],
)
async def test_a_reward_may_want_a_format(probe, text, pattern):
    def reward(prompt, response):
        found = re.fullmatch(pattern, response.text)
        return found and found[1] == prompt.answer

    assert await probe(reward, "44", text=text) is None
    assert "the answer 44.0 of type float" in await probe(reward, 44.0, text=text)


@pytest.mark.parametrize(
    "answer", [44.0, 9, "B", ">", "東京", ["a", "b c"], ("a", "b"), "4*11\n#### 44"]
)
async def test_correct_rewards_are_not_accused(probe, answer):
    assert await probe(exact_match, answer, spec="exact_match") is None
    assert await probe(lambda p, r: -len(r.text), answer) is None
    assert await probe(lambda p, r: r.text == f"[[{p.answer}]]", answer) is None


async def test_a_certain_cause_is_named(probe):
    assert "cannot read it" in await probe(exact_match, "<think>", spec="exact_match")
    assert "works with 44:" in await probe(lambda p, r: r.isdigit() and int(r) == p.answer, "44")


async def test_no_warning_without_evidence(probe):
    async def hangs(prompt, response):
        await asyncio.Event().wait()

    assert await probe(lambda p, r: r.text == p.answer, 1.5, "2") is None
    assert await probe(lambda p, r: 0, None, {"tests": []}, "", []) is None
    assert await probe(lambda p, r: 1 / 0, "1") is None
    assert await probe(hangs, "1", timeout_s=0.01) is None


REWARDS = """
import os
def typed(prompt, response): return response.isdigit() and int(response) == prompt.answer
def early(solution_str, ground_truth): return solution_str.endswith(f"assistant\\n{ground_truth}")
def exits(prompt, response): os._exit(3)
class Shared:
    def __init__(self, context): pass
    def __call__(self, prompt, response): return typed(prompt, response)
"""


@pytest.mark.parametrize(
    ("reward", "data", "warns"),
    [
        ("checked_rewards:typed", "sums.csv", True),
        ("checked_rewards.py:early", "", True),
        ("checked_rewards:exits", "sums.csv", False),
        ("checked_rewards:Shared", "sums.csv", False),
        ("checked_rewards:typed", "", False),
    ],
)
async def test_a_job_checks_once_and_only_in_a_worker(tmp_path, monkeypatch, reward, data, warns):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("checked_rewards.py").write_text(REWARDS)
    Path("sums.csv").write_text("question,answer\n1+2,3\n")
    job = resolve(["--rl.reward", reward, "--data.path", data])
    codec = Codec.of(model := make_tiny_model(tmp_path / "model", 0))
    context = PluginContext(0, codec.tokenizer, model)
    source, warnings = open_source(job.sections, context), []
    position = source.state_dict()
    for _ in range(2):  # the role is restarted
        inputs = input_checks.Inputs(job, context, codec, source)
        await input_checks._check_once_per_job(
            inputs, ExitNote(Path("note"), "job"), warnings.append
        )
    assert ["no higher" in warning for warning in warnings] == [True] * warns
    assert source.state_dict() == position


async def test_the_check_lets_the_functions_of_a_file_share_their_state(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("pair.py").write_text(
        "left = []\n"
        "def parse(completions, answer, **_):\n"
        "    left[:] = [text == right for text, right in zip(completions, answer)]\n"
        "    return [0.0] * len(completions)\n"
        "def correct(completions, **_):\n"
        "    return left or [0.0] * len(completions)\n"
    )
    Path("sums.csv").write_text("question,answer\n1+2,3\n")
    job = resolve(["--rl.reward", "pair.py:parse,pair.py:correct", "--data.path", "sums.csv"])
    codec = Codec.of(model := make_tiny_model(tmp_path / "model", 0))
    context = PluginContext(0, codec.tokenizer, model)
    inputs = input_checks.Inputs(job, context, codec, open_source(job.sections, context))
    await inputs.check_reward_in_worker(pytest.fail)


async def test_checks_that_fail_say_so():
    inputs, warnings = mock.Mock(), []
    inputs.warnings.side_effect = KeyError("level")
    await input_checks._check_once_per_job(inputs, None, warnings.append)
    (warning,) = warnings
    assert "did not finish" in warning and "level" in warning
