"""Filters, advantage functions and dynamic sampling see the score of each reward function."""

import asyncio
import contextlib
import functools
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import start_rules
from rollout_parts import Host, LocalWorkers, Running, context
from test_dapo_sampling import GrowingAnswers, accuracy, n_correct

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.journal.audit import audit
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.rollout.advantages import PENALIZED, OwnAdvantages, with_penalties_in
from torchtitan_rl_ft.rollout.judging import Scorer
from torchtitan_rl_ft.rollout.starvation import FLAT_ACCURACY
from torchtitan_rl_ft.rollout.tasks.sorting import SortDigits
from torchtitan_rl_ft.task.plugins.parameters import asked_for
from torchtitan_rl_ft.task.rewards.filters import InProcessFilter, WorkerFilter
from torchtitan_rl_ft.task.rewards.scoring import RewardSet
from torchtitan_rl_ft.task.rewards.weighted import Term, WeightedRewards

GDPO = f"{Path(__file__).parents[2] / 'examples/own_loss/algorithm.py'}:gdpo"
DRAWN = SortDigits(context()).next(80)
BREVITY = np.array([-0.01, -0.02, -0.03, -0.04])


def host_of(folder, name="math", group_filter=None, **keys):
    """Its rewards are an accuracy called `name`, a shaping term, and one for another task."""
    functions = {
        name: accuracy,
        "brevity": lambda prompt, response: -len(response.token_ids) / 100,
        "other": lambda prompt, response: None,
    }
    sets = [RewardSet(LocalWorkers(f, 10.0, n)) for n, f in functions.items()]
    rewards = WeightedRewards([Term(n, n, "native", 2.0) for n in functions], sets)
    keys["reward"] = [f"task:{n}" for n in functions]
    return Host(folder, GrowingAnswers(), judge=Scorer(rewards, group_filter), limits=keys)


async def first_prompts(host):
    async with Running(host):
        host.publish()
        return [g - 1 for g in (await host.train()).arrays["group_ids"][::4]]


@pytest.mark.parametrize(
    ("name", "judge_by", "drops"),
    [
        ("math", "", True),
        ("tests", "tests", True),
        ("tests", ["other", "tests"], True),
        ("math", "other", True),
        ("tests", "", False),
        ("math", "sum", False),
        ("math", "brevity", False),
    ],
)
async def test_dynamic_sampling_looks_past_the_shaping(tmp_path, name, judge_by, drops):
    varied = [i for i, prompt in enumerate(DRAWN) if 0 < n_correct(prompt) < 4][:3]
    assert varied != [0, 1, 2]
    host = host_of(tmp_path, name, dynamic_sampling=True, judge_by=judge_by)
    assert await first_prompts(host) == (varied if drops else [0, 1, 2])
    assert set(audit(tmp_path / "journal").dropped) == ({FLAT_ACCURACY} if drops else set())


FILTER = """
import math

def keep(prompt, rewards, scores):
    assert scores["brevity"] == [-0.01, -0.02, -0.03, -0.04]
    assert all(map(math.isnan, scores["other"]))
    return None if sum(scores.pop("math")) == 2 else "not half"
"""


@pytest.mark.parametrize("isolated", [False, True])
async def test_a_filter_gets_the_unweighted_scores(tmp_path, isolated):
    async with contextlib.AsyncExitStack() as stack:
        if isolated:
            (tmp_path / "half.py").write_text(FILTER)
            model = replace(context(), model_path=make_tiny_model(tmp_path / "model", 0))
            group_filter = WorkerFilter(f"{tmp_path}/half.py:keep", model, 30)
            stack.push_async_callback(group_filter.workers.close)
            await group_filter.workers.greeting()
        else:
            exec(FILTER, names := {})
            group_filter = InProcessFilter("half.py:keep", names["keep"])
        kept = await first_prompts(host_of(tmp_path, group_filter=group_filter))
        assert await group_filter.control.works()
    assert kept == [i for i, prompt in enumerate(DRAWN) if n_correct(prompt) == 2][:3]


@pytest.mark.parametrize(
    ("function", "gets"),
    [
        (lambda prompt, rewards, scores: 0, True),
        (lambda prompt, rewards, *, scores=None: 0, True),
        (lambda prompt, rewards: 0, False),
        (lambda prompt, scores: 0, False),
        (lambda *arguments, **scores: 0, False),
        (functools.partial(lambda prompt, rewards, scores: 0, scores=1), False),
        (max, False),
    ],
)
def test_only_a_free_parameter_gets_the_scores(function, gets):
    assert bool(asked_for(function, 2, {"scores": {}})) == gets


def normalized(values):
    return (values - values.mean()) / (values.std() + 1e-6)


async def test_gdpo_gets_the_scores_of_groups_from_before_a_restart(tmp_path):
    keys = {"advantage_function": f"{GDPO}?math=1&brevity=0.5&other=1"}
    host = host_of(tmp_path, **keys)
    seal = asyncio.Event()
    host.loop._batches.seal = lambda ids: seal.wait()
    async with Running(host), asyncio.timeout(5):
        host.publish()
        while len(host.journal.accepted()) < 3:
            await asyncio.sleep(0.01)
    host = host_of(tmp_path, **keys)
    async with Running(host):
        host.serving.held = asyncio.Event()  # nothing more is generated
        host.publish()
        batch = await host.batch()
    right = [(np.arange(4) < n_correct(prompt)).astype(float) for prompt in DRAWN[:3]]
    expected = [normalized(own) + 0.5 * normalized(BREVITY) for own in right]
    assert batch.arrays["advantages"] == pytest.approx(np.concatenate(expected), abs=1e-6)


def test_gdpo_tells_apart_what_the_sum_does_not():
    """In the second group the better sample wins twice, which GRPO's advantages do not show."""
    gdpo, two = OwnAdvantages(GDPO, 2, ["a", "b"]), np.ones(3)
    once = gdpo(np.array([0, math.nan, 1]), two, two, {"a": [0, 5, 1], "b": [0, None, 0]})
    twice = gdpo(np.array([0, math.nan, 2]), two, two, {"a": [0, 5, 1], "b": [0, None, 1]})
    assert [*once, *twice] == pytest.approx([-1, 0, 1, -2, 0, 2], abs=1e-5)


async def test_gdpo_sees_the_overlong_penalty(tmp_path):
    keys = {"advantage_function": f"{GDPO}?math=0&brevity=0", "overlong_buffer_tokens": 2}
    host = host_of(tmp_path, **keys)
    host.context.config.rollout.max_response_tokens = 4
    async with Running(host):
        host.publish()
        advantages = (await host.batch()).arrays["advantages"]
    assert advantages[:4] == pytest.approx(normalized(np.array([0, 0, -0.5, -1])), abs=1e-5)


@pytest.mark.parametrize("reward", [-0.5, -5])
def test_a_failure_does_not_win_by_having_no_costs(reward):
    scores = {"math": [0, 0, None], "brevity": [-0.1, -0.5, None], "other": [None] * 3}
    rewards, ones = np.array([-0.1, -0.5, reward]), np.ones(3)
    scores = with_penalties_in(scores, rewards, {PENALIZED: [0, 0, 1]})
    best, worst, failed = OwnAdvantages(GDPO, 3, list(scores))(rewards, ones, ones, scores)
    assert failed < worst < best and scores["other"] == [None] * 3


def test_a_name_that_no_reward_has_is_refused():
    with pytest.raises(ConfigError, match="KeyError: 'maht'"):
        OwnAdvantages(f"{GDPO}?maht=1", 2, ["math"])
    (problem,) = start_rules.check(resolve(["--rl.reward=math", "--rl.judge_by=maht"])).problems
    assert "no reward function is named 'maht'" in problem and "'math'" in problem
    assert not start_rules.check(resolve(["--rl.reward=math", "--rl.judge_by=math"])).problems
