"""The check of the reward against reference answers, and how a running job makes it."""

import itertools
import random
import re
import sys
import zlib
from collections import Counter
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from chat_models import save_tokenizer
from rollout_parts import judge_of

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.input_checks import reward_probe
from torchtitan_rl_ft.job.preflight.input_checks import rewards as reward_checks
from torchtitan_rl_ft.job.preflight.input_checks.opened import Inputs
from torchtitan_rl_ft.job.preflight.input_checks.probe_texts import open_tag, with_reference
from torchtitan_rl_ft.job.preflight.input_checks.reward_probe import RewardProbe
from torchtitan_rl_ft.journal.exits import ExitNote
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.rollout.plugins import open_source
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt
from torchtitan_rl_ft.task.rewards.answers import exact_match


@pytest.fixture
def probe(tmp_path):
    codec = Codec.of(save_tokenizer(tmp_path))

    async def problem(reward, *answers, text="Q", spec="reward"):
        rewards = judge_of(reward, timeout_s=30).rewards
        if spec == "exact_match":
            rewards.terms[0] = replace(rewards.terms[0], spec=spec)
            rewards.sets[0].workers.call = renamed(rewards.sets[0].workers.call, spec)
        rows = with_reference([Prompt(text, answer) for answer in answers])
        probe = RewardProbe(rewards, codec)
        await probe.run({"": rows} if rows else {}, rows[0] if open_tag(codec, text) else None)
        return "\n".join(probe.problems) or None

    return problem


def renamed(call, spec):
    async def under_spec(*arguments):
        return {spec: (await call(*arguments))["reward"]}

    return under_spec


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


async def test_a_list_in_place_of_a_tuple_is_named(probe):
    def reward(prompt, response):
        return [int(c) for c in response.text if c.isdigit()] == prompt.answer

    assert "works with [3, 2]:" in await probe(reward, (3, 2))


async def test_no_refusal_without_evidence(probe):
    assert await probe(lambda p, r: r.text == p.answer, 1.5, "2") is None
    assert await probe(lambda p, r: 0, None, {"tests": []}, "", []) is None
    assert await probe(lambda p, r: 1 / 0, "1") is None
    assert await probe(lambda p, r: r.startswith("<think>") or 1 / 0, "1", text="<think>") is None


@pytest.mark.parametrize("text", ["Q", "Q<think>"])
async def test_a_reward_that_is_random_or_keeps_state_is_not_refused(probe, text):
    def scores(n):
        draw, seen = random.Random(n).random, Counter()
        yield lambda call, _: draw() < 0.03
        yield lambda call, _: call % n == 0
        yield lambda call, _: call < n
        yield lambda call, said: call > n and said == "1"
        yield lambda _, said: seen.update([said]) or (said == "1" and seen[said] == 2)
        yield lambda _, said: zlib.crc32(f"{n}{said}".encode())  # as a reward model

    def by_call(score):
        calls = itertools.count()
        return lambda prompt, response: score(next(calls), response.text)

    for score in itertools.chain(*map(scores, range(2, 60, 3))):
        assert await probe(by_call(score), "1", text=text) is None


REWARDS = """
import os, time
from torchtitan_rl_ft import Judge
def typed(prompt, response): return response.isdigit() and int(response) == prompt.answer
def early(solution_str, ground_truth): return solution_str.endswith(f"assistant\\n{ground_truth}")
def exits(prompt, response): os._exit(3)
def hangs(prompt, response): time.sleep(1000)
def asks(prompt, response): return typed(prompt, response) or Judge("judge").ask("Right?") == "Yes"
def counts(prompt, response): print(file=open("calls", "a"))
class Shared:
    def __init__(self, context): pass
    def __call__(self, prompt, response): return typed(prompt, response)
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Makes the checks of a starting rollout role, and returns its warnings."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("checked_rewards.py").write_text(REWARDS)
    Path("sums.csv").write_text("question,answer\n1+2,3\n")
    codec = Codec.of(model := make_tiny_model(tmp_path / "model", 0))
    context = PluginContext(0, codec.tokenizer, model)

    async def start(reward, *keys, data="sums.csv"):
        job, warnings = resolve(["--rl.reward", reward, "--data.path", data, *keys]), []
        source = open_source(job.sections, context)
        position, inputs = source.state_dict(), Inputs(job, context, codec, source)
        await reward_checks.check_once_per_job(
            inputs, ExitNote(Path("note"), "job"), warnings.append
        )
        assert source.state_dict() == position
        return warnings

    return start


@pytest.mark.parametrize(
    ("reward", "data"),
    [
        ("checked_rewards:typed", "sums.csv"),
        ("checked_rewards:Shared", "sums.csv"),
        ("checked_rewards.py:early", ""),
    ],
)
async def test_a_job_refuses_at_every_start_until_the_key_overrules_it(start, reward, data):
    for _ in range(2):
        with pytest.raises(ConfigError, match="no higher.*rl.check_reward = false"):
            await start(reward, data=data)
    assert await start(reward, "--rl.check_reward=false", data=data) == []


@pytest.mark.parametrize("name", ["exits", "asks"])
async def test_a_call_that_fails_or_asks_a_judge_proves_nothing(start, name):
    assert await start(f"checked_rewards:{name}") == []


async def test_a_restarted_role_does_not_repeat_a_check_that_has_passed(start):
    await start("checked_rewards:counts")
    Path("calls").unlink()
    await start("checked_rewards:counts")
    assert not Path("calls").exists()


async def test_a_slow_reward_is_checked_on_one_whole_row(probe, monkeypatch):
    monkeypatch.setattr(reward_probe, "LIMIT_S", 0.0)
    seen = set()

    def reward(prompt, response):
        seen.add(str(prompt.answer))
        return response.isdigit() and int(response) == prompt.answer

    assert await probe(lambda *given: 0.0 * reward(*given), "44", "45", "46") is None
    assert seen == {"44"}
    assert "works with 44:" in await probe(reward, "44", "45", "46")
    assert await probe(reward, "44", 45, 46) is None  # one odd row refuses no job


async def test_a_reward_that_hangs_delays_the_start_only_by_its_own_limit(start, monkeypatch):
    monkeypatch.setattr(reward_checks, "LIMIT_S", 0.01)
    (warning,) = await start("checked_rewards:hangs", "--rl.reward_timeout_s=0.1")
    assert "goes on with fewer rows" in warning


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
    inputs = Inputs(job, context, codec, open_source(job.sections, context))
    await reward_checks.check_reward_in_worker(inputs, pytest.fail)


async def test_checks_that_do_not_finish_let_nothing_train(start, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(reward_checks.RewardProbe, "run", mock.Mock(side_effect=KeyError("level")))
        with pytest.raises(RuntimeError, match="did not finish: .*level.*rl.check_reward = false"):
            await start("exact_match")
    with pytest.raises(ConfigError, match="has no 'absent'"):
        await start("checked_rewards.py:absent")
    assert not Path("note").exists()
