"""A call that fails in a real worker gives no score, and is tried again. test_hanging_calls.py
has the cases with a hang."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path

import pytest
from reward_bench import bench_in
from rollout_parts import context
from waiting import until

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.task.plugins import retries
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.plugins.retries import CallsKeepFailing
from torchtitan_rl_ft.task.rewards.filters import FilterFailed, InProcessFilter, WorkerFilter

SOURCE = """
import asyncio, os, sys, time, urllib.error

def note(file, text="x"):
    with open(file, "a") as lines:
        print(text, file=lines)
    return len(open(file).readlines())

def throw(error):
    raise error

def spoil():
    global spoiled
    spoiled = True
    raise RuntimeError("device-side assert")

FAULTS = {
    "raise": lambda: 1 / 0,
    "exit": lambda: sys.exit(0),
    "crash": lambda: os._exit(3),
    "hang": lambda: time.sleep(600),
    "spoil": spoil,
    "away": lambda: throw(ConnectionRefusedError()),
    "refused": lambda: throw(urllib.error.URLError("too long")),
}
spoiled, left = False, []

def meet(name, texts):
    # A response "7 second crash 2" crashes the first two calls of `second`.
    note("calls", name)
    assert not spoiled
    if os.path.exists("outage"):
        FAULTS[open("outage").read()]()
    for text in texts:
        if name in text.split() and note(text) <= float(text.split()[3]):
            FAULTS[text.split()[2]]()

def first(completions):
    meet("first", completions)
    left[:] = [int(text.split()[0]) for text in completions]
    return left

def second(completions):
    meet("second", completions)
    return left

async def waits(completions):
    await asyncio.sleep(0.001)
    meet("waits", completions)
    return left

def size(completions):
    return [100 * len(completions) + 0 / (len(completions) - 1)] * len(completions)

def one(solution_str):
    return first([solution_str])[0]

def other(solution_str):
    return second([solution_str])[0]

async def keep(prompt, rewards):
    meet("keep", [prompt.text])
    return "low" if max(rewards) < 1 else None
"""
ERRORS = {
    "raise": "raised ZeroDivisionError: division by zero (chain.py:",
    "exit": "raised SystemExit: 0",
    "crash": "its process ended (exit code 3)",
    "hang": "timed out after 0.5 s (rl.reward_timeout_s)",
    "spoil": "raised RuntimeError: device-side assert",
    "away": "raised ConnectionRefusedError",
    "refused": "raised URLError",
}


@pytest.fixture
async def bench(tmp_path, monkeypatch):
    async with bench_in(tmp_path, SOURCE, monkeypatch) as bench:
        yield bench


def limit(fault):
    return f"--rl.reward_timeout_s={0.5 if fault == 'hang' else 30}"


def calls():
    return Path("calls").read_text().split() if Path("calls").exists() else []


@pytest.mark.parametrize("fault", ["raise", "crash", "away"])
async def test_a_passing_fault_leaves_no_trace(bench, fault):
    await bench.load("first second waits", limit(fault))
    for i, name in enumerate(["first", "second", "waits"]):
        assert await bench.score(i, f"5 {name} {fault} 1") == [3 * i, 15]
    assert not bench.events.events


async def test_a_retry_repeats_the_list_for_the_failed_response_alone(bench):
    await bench.load("one other")
    assert await bench.score("1 second away 1", "2 first away 1", 3) == [2, 4, 6]
    assert calls() == ["first", "second", "first", *["first", "second"] * 3]


async def test_a_failure_that_repeats_gets_a_fresh_worker(bench):
    await bench.load("one", "--environment.error_reward=-1")
    assert await bench.score("1 first spoil 1", 2, 3) == [1, 2, 3]


async def test_a_response_that_spoils_its_worker_gets_no_other_one_penalized(bench):
    await bench.load("one", "--environment.error_reward=-1")
    texts = 1, "2 first spoil inf", "3 first raise 1", "4 first spoil inf", 5
    assert await bench.score(*texts) == [1, ("one", -1), 3, ("one", -1), 5]


async def test_a_response_that_spoils_its_worker_is_given_up_also_after_a_restart(bench):
    for text, expected in ((1, 1), ("2 first spoil inf", ("one", None))):
        await bench.load("one")
        bench.rewards.sets[0].control.keep_in(Path("control.json"), "code")
        assert await bench.score(text) == [expected]


@pytest.mark.parametrize(("failures", "result"), [(1, 2), (2, 2), ("inf", ("one", -1))])
async def test_time_in_the_queue_gives_up_no_sample(bench, monkeypatch, failures, result):
    monkeypatch.setattr(retries, "RARE_S", 1e-6)
    await bench.load("one", "--environment.error_reward=-1")
    assert await bench.score(1, f"2 first raise {failures}") == [1, result]


@pytest.mark.parametrize("fault", [fault for fault in ERRORS if fault != "hang"])
async def test_a_lasting_fault_leaves_its_response_unscored(bench, fault):
    await bench.load("one other", limit(fault))
    assert await bench.score(1, f"2 second {fault} inf", 3) == [2, ("other", None), 6]
    (error,) = bench.unscored()
    assert error.startswith(ERRORS[fault])


async def test_a_failure_at_weight_0_leaves_no_partial_sum(bench):
    await bench.load("one other", "--rl.reward_weights=1,0")
    assert await bench.score(1, "2 second raise inf") == [1, ("other", None)]


@pytest.mark.parametrize("name", ["one", "first"])
@pytest.mark.parametrize(("fault", "flags"), [("raise", ()), ("away", ("error_reward=-1",))])
async def test_an_outage_only_costs_time(bench, name, fault, flags):
    await bench.load(name, *(f"--environment.{flag}" for flag in flags))
    assert await bench.score(1, 2) == [1, 2]
    Path("outage").write_text(fault)
    scoring = asyncio.gather(bench.score(3, 4), bench.score(5, 6))
    await until(lambda: len(calls()) > 25 or scoring.done(), 60)
    Path("outage").unlink()
    assert await scoring == [[3, 4], [5, 6]] and not bench.unscored()


async def test_a_reward_that_keeps_failing_ends_the_job(bench):
    await bench.load("one", "--environment.outage_timeout_s=0.5")
    assert await bench.score(1) == [1]
    Path("outage").write_text("raise")
    with pytest.raises(CallsKeepFailing, match=r"(?s)chain.py:one.*error_reward.*in meet"):
        await bench.score(2)


async def test_a_group_that_hangs_starts_the_limits_before_its_responses_are_tried(bench):
    await bench.load("first", "--rl.reward_timeout_s=0.1")
    Path("outage").write_text("hang")
    scoring = asyncio.create_task(bench.score(1, 2, 3))
    await until(lambda: bench.waits.samples, 30)
    scoring.cancel()
    assert len(calls()) <= 1


@pytest.mark.parametrize("penalty", [-2.5, "lowest"])
async def test_the_error_reward_is_for_failures_that_repeat_and_are_not_the_networks(
    bench, penalty
):
    await bench.load("one", f"--environment.error_reward={penalty}")
    texts = [f"0 first {fault} inf" for fault in ("raise", "exit", "crash", "away", "refused")]
    found = await bench.score(1, "2 first raise 1", "3 first crash 1", *texts)
    assert found == [1, 2, 3, *[("one", penalty)] * 3, *[("one", None)] * 2]


@pytest.mark.parametrize("penalty", [None, -1])
@pytest.mark.parametrize("fault", ["raise", "crash", "refused"])
async def test_one_bad_response_costs_its_group_nothing_else(bench, fault, penalty):
    """`size` compares responses, so it refuses a group of one, and tells how many it has got."""
    flags = [f"--environment.error_reward={penalty}"] if penalty else []
    await bench.load("size first waits", limit(fault), *flags)
    assert await bench.score(0, 0) == [200, 200]
    failed = "waits", None if fault == "refused" else penalty
    assert await bench.score(1, f"2 waits {fault} inf", 3) == [202, failed, 206]
    assert len(bench.unscored()) == (failed[1] is None)


async def test_a_groups_responses_get_the_rewards_of_their_own_failures(bench):
    await bench.load("first", "--environment.error_reward=-1")
    assert await bench.score(0) == [0]
    found = await bench.score("0 first raise inf", "0 first away inf", 7, "0 first exit inf")
    assert found == [("first", -1), ("first", None), 7, ("first", -1)]


@pytest.fixture(params=["in process", "in a worker"])
async def keep(request, bench, tmp_path):
    await bench.load("one", "--environment.error_reward=-1", "--environment.outage_timeout_s=5")
    async with contextlib.AsyncExitStack() as stack:
        if request.param == "in process":
            exec(SOURCE.replace("async def keep", "def keep"), names := {})
            group_filter = InProcessFilter("chain.py:keep", names["keep"])
        else:
            model = replace(context(), model_path=make_tiny_model(tmp_path / "model", 0))
            group_filter = WorkerFilter("chain.py:keep", model, 30)
            stack.push_async_callback(group_filter.workers.close)
        yield lambda text, *rewards: group_filter.reason_to_drop(
            Prompt(text), rewards, {}, bench.retries()
        )


async def test_a_filter_is_tried_again_and_given_up_but_gives_no_error_reward(bench, keep):
    assert await keep("0 keep raise 2", 0, 0) == "low"
    assert await keep("0 keep exit 1", 0, 1) is None
    with pytest.raises(FilterFailed, match="filter: raised ZeroDivisionError"):
        await keep("0 keep raise inf", 0, 1)
    assert len(bench.unscored()) == 2


def test_an_async_filter_needs_a_worker():
    with pytest.raises(ConfigError, match="isolate_rewards"):
        InProcessFilter("chain.py:keep", asyncio.sleep)
