"""Rewards that ask a real server, in workers and in the rollout process."""

import asyncio
import contextlib
import math
import sys
import time

import pytest
from local_service import Service
from rollout_parts import context

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.plugins import outages
from torchtitan_rl_ft.plugins.protocols import Prompt, Response
from torchtitan_rl_ft.rewards.weighted import open_rewards

SOURCE = """
import json, os, time, urllib.error, urllib.request
import asyncio, functools, multiprocessing.pool, sys

def ask(text):
    try:
        body = urllib.request.urlopen(f"{os.environ['JUDGE']}/{text}")
    except urllib.error.HTTPError as e:
        body = e  # as a client that does not check the status
    with body:
        return json.load(body)

def check(text, reply):
    while text == "loops":
        time.sleep(1)
    assert text != "wrong"
    return reply["score"]

def plain(prompt, response):
    return 0.1 if response.text == "skips" else check(response.text, ask(response.text))

async def waits(prompt, response):
    if response.text == "skips":
        return 0.1
    reply = await asyncio.get_running_loop().run_in_executor(None, ask, response.text)
    return check(response.text, reply)

def batched(completions):
    return [0.1 if text == "skips" else check(text, ask(text)) for text in completions]

remembered, threads = functools.cache(ask), multiprocessing.pool.ThreadPool(2)

def caches(prompt, response):
    return 0.1 if response.text == "skips" else check(response.text, remembered(response.text))

def in_a_pool(prompt, response):
    text = response.text
    return 0.1 if text == "skips" else check(text, threads.apply(ask, [text]))

def exits(prompt, response):
    try:
        return plain(prompt, response)
    except KeyError:
        sys.exit("the judge has failed")
"""

WORKERS = ["grading.py:plain", "grading.py:waits", "grading.py:batched"]
each_reward = pytest.mark.parametrize("spec", [*WORKERS, "grading:plain", "grading:waits"])


@pytest.fixture
def judge(monkeypatch):
    def answer(path):
        if path == "/hangs" or service.down == "hangs":
            service.closed.wait()
        return 500 if path == "/500" else service.down or 200

    with Service(answer) as service:
        service.down = None
        monkeypatch.setenv("JUDGE", service.url)
        monkeypatch.setenv("no_proxy", "*")
        yield service


@pytest.fixture
async def load(judge, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(outages, "FAULT_S", 0.5)
    monkeypatch.setattr(outages, "FIRST_PAUSE_S", 0.02)
    (tmp_path / "grading.py").write_text(SOURCE)
    async with contextlib.AsyncExitStack() as stack:

        async def load(spec, timeout_s=60):
            limits = f"--rl.reward_timeout_s={timeout_s}", "--rl.reward_workers=2"
            job, faults = resolve(["--rl.reward", spec, *limits]), []
            waits = outages.Outages(600, 4, print, lambda *fault: faults.append(fault))
            rewards = await open_rewards(job, context(), print, outages=waits)
            stack.push_async_callback(rewards.close)
            return rewards, faults

        yield load
    if module := sys.modules.pop("grading", None):
        module.threads.terminate()


async def score(rewards, *texts):
    """The reward of each response, or the cause of its failure."""
    prompt = Prompt("1>", index=time.monotonic_ns())
    judged = await rewards.judge(prompt, [Response(text, [6], "stop") for text in texts])
    (scores,) = judged.scores.values()
    return [s.cause if math.isnan(r) else r for r, s in zip(judged.rewards, scores, strict=True)]


async def through_an_outage(judge, rewards, faults, how):
    judge.down, faults[:] = how, []
    scoring = asyncio.create_task(score(rewards, "skips", "right", "wrong"))
    while not (faults or scoring.done()):
        await asyncio.sleep(0.05)
    judge.down = None
    assert await scoring == [0.1, 1, "response"]
    assert [lasted_s is None for *_, lasted_s in faults] == [True, False]


@each_reward
async def test_a_services_failure_is_never_the_models(load, judge, spec):
    rewards, faults = await load(spec)
    assert await score(rewards, "right", "500", "wrong") == [1, "service", "response"]
    await through_an_outage(judge, rewards, faults, 500)


@pytest.mark.parametrize("spec", ["grading.py:caches", "grading.py:exits", "grading:in_a_pool"])
async def test_an_outage_behind_a_cache_an_exit_or_a_lasting_thread(load, judge, spec):
    rewards, faults = await load(spec)
    assert await score(rewards, "first") == [1]
    judge.down = 500
    scoring = asyncio.create_task(score(rewards, "skips", "right", "right", "other"))
    while not (faults or scoring.done()):
        await asyncio.sleep(0.05)
    judge.down = None
    assert await scoring == [0.1, 1, 1, 1]


@pytest.mark.extended
@pytest.mark.parametrize("how", [404, 429, (200, {"error": "overloaded"})])
@each_reward
async def test_other_outages(load, judge, spec, how):
    rewards, faults = await load(spec)
    assert await score(rewards, "right") == [1]
    judge.down = how
    scoring = asyncio.create_task(score(rewards, "skips", "right", "right"))
    while not (faults or scoring.done()):
        await asyncio.sleep(0.05)
    judge.down = None
    assert await scoring == [0.1, 1, 1]


@pytest.mark.extended
@pytest.mark.timeout(180)
@pytest.mark.parametrize("spec", WORKERS)
async def test_a_hang_is_the_services_while_a_request_has_no_response(load, judge, spec):
    rewards, faults = await load(spec, timeout_s=2)
    assert await score(rewards, "right", "hangs") == [1, "service"]
    assert await score(rewards, "right", "loops") == [1, "response"]
    await through_an_outage(judge, rewards, faults, "hangs")
