"""The functions of one file run in one worker and in order, whatever fails on the way."""

import asyncio
import contextlib
import math
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from rollout_parts import context
from torchtitan_rl_ft.plugins.outages import Outages

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.rewards.filters import InProcessFilter, WorkerFilter
from torchtitan_rl_ft.rewards.questions import NoJudge, answering
from torchtitan_rl_ft.rewards.weighted import open_rewards

SOURCE = """
import asyncio, os, time
from torchtitan_rl_ft import Judge

def count(name):
    with open(name, "a") as file:
        file.write("x")
    return os.path.getsize(name)

def meet(name, texts):
    # A response "7 second crash 2" crashes the first two calls of `second`.
    count(name)
    for text in texts:
        if name in text.split() and count(text) <= float(text.split()[3]):
            {
                "crash": lambda: os._exit(3),
                "hang": lambda: time.sleep(600),
                "raise": lambda: 1 / 0,
                "away": refuse,
                "ask": lambda: Judge("judge").ask("?"),
            }[text.split()[2]]()

def refuse():
    raise ConnectionRefusedError

count("imports")
left, running = [], 0

def first(completions):
    meet("first", completions)
    left[:] = [int(text.split()[0]) for text in completions]
    return left

def second(completions):
    meet("second", completions)
    return (left + [-1] * 9)[: len(completions)]

async def waits(completions):
    seen = list(left)
    await asyncio.sleep(0.01)
    meet("waits", completions)
    return seen

async def paid(completions):
    count("paid")
    await asyncio.sleep(0.05)
    return [0] * len(completions)

async def gathers(completions):
    count("gathers")
    while os.path.getsize("gathers") < 6:
        await asyncio.sleep(0.01)
    return [0] * len(completions)

def slow(completions):
    time.sleep(1.2)
    return [0] * len(completions)

WORDS = {"one": 1}

def costly(completions):
    for _ in completions:
        count("costly")
    return [10] * len(completions)

def parses(completions):
    return [WORDS.get(text) or int(text) for text in completions]

def strips(completions):
    completions[:] = [text.strip("*") for text in completions]
    return [0] * len(completions)

def compares(completions):
    return [0 / (len(completions) - 1)] * len(completions)

def one(solution_str):
    return first([solution_str])[0]

def other(solution_str):
    return second([solution_str])[0]

def member(solution_str):
    meet("member", [solution_str])
    return left.count(int(solution_str.split()[0]))

def notes(prompt, response):
    time.sleep(0.05)
    left.append(response.text)

def reads(prompt, response):
    return response.text in left

async def crowd(solution_str):
    global running
    seen = running = running + 1
    await asyncio.sleep(0.05)
    running -= 1
    return seen
"""


@pytest.fixture
async def load(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "chain.py").write_text(SOURCE)
    async with contextlib.AsyncExitStack() as stack:

        async def load(names, workers=1, isolate=False, **keys):
            specs = [name if ":" in name else f"chain.py:{name}" for name in names.split()]
            flags = [f"--rl.reward_{k}={v}" for k, v in {"workers": workers, **keys}.items()]
            job = resolve(
                ["--rl.reward", ",".join(specs), *flags, *["--rl.isolate_rewards"] * isolate]
            )
            rewards = await open_rewards(
                job,
                context(),
                print,
                outages=Outages(60, 8, print, print),
            )
            stack.push_async_callback(rewards.close)
            return rewards

        yield load
    sys.modules.pop("chain", None)


async def score(rewards, *texts):
    """The reward of each response, or the names of the functions that failed on it."""
    judged = await rewards.judge(Prompt("1>"), [Response(str(t), [6], "stop") for t in texts])
    return [
        [name for name, scores in judged.scores.items() if scores[i].error] if math.isnan(r) else r
        for i, r in enumerate(judged.rewards)
    ]


def calls(name):
    return Path(name).stat().st_size


@pytest.mark.parametrize(("names", "each"), [("waits first second", 1), ("one other", 2)])
async def test_groups_at_once_keep_their_own_results(load, names, each):
    rewards, n = await load(names, workers=2), len(names.split())
    found = await asyncio.gather(*(score(rewards, i, -i) for i in range(30)))
    assert found == [[n * i, -n * i] for i in range(30)]
    assert calls("imports") == 2 and calls("first") == calls("second") == 30 * each


@pytest.mark.parametrize("second", ["chain:second", "./chain.py:second", "more.py:second"])
async def test_other_ways_to_the_same_file_share_its_globals(load, tmp_path, second):
    (tmp_path / "more.py").write_text("from chain import second")
    assert await score(await load(f"first {second}"), 1, 2) == [2, 4]


async def test_functions_in_the_rollout_process_keep_their_order(load):
    assert await score(await load("chain:notes chain:reads"), 1, 2) == [1, 1]


def faults(*names):
    return [pytest.param(n, marks=() if n == "raise" else pytest.mark.extended) for n in names]


@pytest.mark.parametrize("fault", faults("raise", "crash", "away", "hang"))
async def test_a_passing_fault_leaves_no_trace(load, fault):
    rewards = await load("first second waits", timeout_s=1 if fault == "hang" else 30)
    for i, name in enumerate(["first", "second", "waits"]):
        assert await score(rewards, i, f"5 {name} {fault} 2", 7) == [3 * i, 15, 21]


@pytest.mark.parametrize("fault", faults("raise", "crash", "hang"))
@pytest.mark.timeout(180)
async def test_a_lasting_fault_is_blamed_on_its_function_and_response(load, fault):
    rewards = await load("compares first second paid waits", timeout_s=1 if fault == "hang" else 30)
    for i, name in enumerate(["first", "second", "waits"]):
        assert await score(rewards, i, f"5 {name} {fault} inf", 7) == [3 * i, [name], 21]


@pytest.mark.extended
async def test_faults_of_functions_that_take_one_response(load):
    texts = ("1 first away 1", "2 second crash 1", "3 first raise inf", "4 second crash inf")
    assert await score(await load("one other"), *texts) == [2, 4, ["one"], ["other"]]
    mixed = await load("first member second")
    assert await score(mixed, 1, "2 member crash inf", 3) == [3, ["member"], 7]


@pytest.mark.parametrize("names", ["costly parses", "parses costly"])
async def test_a_function_is_not_repeated_for_one_that_does_not_need_it(load, names):
    assert await score(await load(names), "one", "x", 3, 4) == [11, ["parses"], 13, 14]
    assert calls("costly") == 4


async def test_a_function_that_changes_the_arguments_is_repeated(load, caplog):
    assert await score(await load("strips parses"), "*1*", "x", "*3") == [1, ["parses"], 3]
    assert caplog.text.count("changes its arguments") == 1


@pytest.mark.parametrize(("isolate", "reward"), [(False, 7), (True, ["parses"])])
async def test_only_isolated_functions_share_no_arguments(load, tmp_path, caplog, isolate, reward):
    (tmp_path / "more.py").write_text("from chain import parses")
    assert await score(await load("strips more.py:parses", isolate=isolate), "*7") == [reward]
    warning = "share no variables or arguments" if isolate else "changes its arguments"
    assert caplog.text.count(warning) == 1


async def test_a_failure_at_weight_0_leaves_no_partial_sum(load):
    rewards = await load("first second paid", weights="1,0,1")
    assert await score(rewards, "1 second raise inf") == [["second"]]


async def test_waiting_calls_overlap_and_are_not_repeated_for_each_other(load):
    rewards = await load("first gathers paid waits", timeout_s=600)
    found = await asyncio.gather(*(score(rewards, f"{i} waits away 1", 1) for i in range(6)))
    assert found == [[2 * i, 2] for i in range(6)] and calls("paid") == 6


@pytest.mark.extended
async def test_slow_functions_use_up_no_time_of_the_others(load):
    rewards = await load("slow slow paid", timeout_s=2)
    assert await asyncio.gather(*(score(rewards, 1) for _ in range(3))) == [[0]] * 3
    assert (calls("imports"), calls("paid")) == (1, 3)


async def test_the_limit_on_calls_holds_beside_a_function_that_takes_the_group(load):
    assert max(await score(await load("compares crowd", concurrency=2), *range(6))) <= 2


async def test_without_a_judge_the_other_functions_still_score(load):
    async def absent(question):
        raise NoJudge

    async with answering(absent):
        assert await score(await load("first second waits"), "4 second ask inf") == [8]


async def test_an_async_filter_is_awaited_or_refused(tmp_path):
    (tmp_path / "keep.py").write_text("async def f(prompt, rewards): return None")
    model = replace(context(), model_path=make_tiny_model(tmp_path / "model", 0))
    async with contextlib.AsyncExitStack() as stack:
        worker = WorkerFilter(f"{tmp_path}/keep.py:f", model, 30)
        stack.push_async_callback(worker.close)
        assert await worker.reason_to_drop(Prompt("1>"), [0, 1]) is None
    with pytest.raises(ConfigError, match="isolate_rewards"):
        InProcessFilter(score)


async def test_a_reward_on_a_gpu_gets_one_warning(load, tmp_path, caplog):
    (tmp_path / "model.py").write_text(
        "import sys, types\n"
        "def f(solution_str):\n"
        "    cuda = types.SimpleNamespace(is_initialized=lambda: solution_str == 'cuda')\n"
        "    sys.modules['torch.cuda'] = cuda"
    )
    rewards = await load("model.py:f")
    for device, warnings in (("cpu", 0), ("cuda", 1)):
        await score(rewards, device, device)
        assert caplog.text.count("GPU memory") == warnings
