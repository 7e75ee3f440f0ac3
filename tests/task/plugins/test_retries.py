"""The rule for failed calls, in the real rollout loop with its time limits, on a fake clock."""

import asyncio
import json
import math
from itertools import pairwise

import pytest
from jumping_clock import on_jumping_clock
from rollout_parts import Host, Running, ScriptedServing, judge_of

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import RLSection, RolloutSection, Sections
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.rollout.starvation import NothingToLearn
from torchtitan_rl_ft.task.plugins import history
from torchtitan_rl_ft.task.plugins.controls import Control
from torchtitan_rl_ft.task.plugins.failures import Failure
from torchtitan_rl_ft.task.plugins.history import Losses
from torchtitan_rl_ft.task.plugins.protocols import Prompt
from torchtitan_rl_ft.task.plugins.retries import (
    CallsKeepFailing,
    EvaluationWaits,
    Retries,
    TrainingWaits,
    Tries,
    Verdict,
)

GROUPS, SAMPLES = 16, 4


class Reward:
    """Right answers (even samples) get 1 from a judge, and the others 0.1 without it."""

    def __init__(self, fails=lambda prompt, response: False, error=RuntimeError):
        self.fails, self.error, self.failures = fails, error, []

    def __call__(self, prompt, response):
        if self.fails(prompt, response):
            self.failures.append((clock.now(), prompt.index))
            raise self.error("no grade")
        return 0.1 if response.text == "00" else 1.0


class Numbered:
    position = 0

    def next(self, n):
        self.position += n
        return [Prompt("21>", index=i) for i in range(self.position - n, self.position)]

    def held_out(self, n):
        return [Prompt("43>", index=-i) for i in range(n)]

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def right(response):
    return response.text != "00"


def sections(groups=GROUPS, eval_prompts=0, rl=None, **environment):
    sizes = {"groups_per_step": groups, "samples_per_prompt": SAMPLES, "eval_prompts": eval_prompts}
    return Sections(
        rl=RLSection(**sizes, **rl or {}),
        rollout=RolloutSection(max_concurrent_groups=64, max_prompt_tokens=16),
        environment=EnvironmentSection(**environment),
    )


def host_of(folder, reward, *, steps=40, serving=None, **keys):
    judge = judge_of(reward, timeout_s=30)
    judge.rewards.sets[0].control.keep_in(folder / "control.json", "code")
    host = Host(
        folder,
        serving or ScriptedServing(),
        steps=steps,
        judge=judge,
        source=Numbered(),
        config=sections(**keys),
    )
    host.publish()
    return host


async def train(host):
    while host.journal.head() is None:
        await asyncio.sleep(0.25)
    return await host.train()


def missing(batch):
    return batch.meta["reward/missing"]


@pytest.mark.parametrize("affected", [1, 2, GROUPS])
@on_jumping_clock
async def test_an_outage_costs_only_time_even_if_some_calls_need_no_service(tmp_path, affected):
    down = [0.0]
    reward = Reward(lambda p, r: right(r) and clock.now() < down[0] and p.index < GROUPS + affected)
    host = host_of(tmp_path, reward)
    async with Running(host):
        await host.batch()
        down[0] = clock.now() + 200
        calm = await host.train()
        batch = await train(host)
        assert down[0] <= clock.now() < down[0] + 6
        assert missing(batch) == 0 and batch.meta["reward/mean"] == calm.meta["reward/mean"]
        assert [fault["verdict"] for fault in host.kinds("fault")] == [
            ev.Verdict.PERSISTENT,
            ev.Verdict.CLEARED,
        ]
    times = sorted({at for at, index in reward.failures if index == GROUPS})
    assert max(b - a for a, b in pairwise(times)) == pytest.approx(5)


@on_jumping_clock
async def test_a_rare_failure_is_given_up_after_30_s_while_other_samples_go_on(tmp_path):
    reward = Reward(lambda p, r: p.index == 3 and right(r))
    host = host_of(tmp_path, reward)
    async with Running(host):
        began_s = clock.now()
        await asyncio.sleep(1)
        assert host.loop.status()["accepted"] == GROUPS - 1
        batch = await train(host)
        assert 30 <= clock.now() - began_s < 36
    assert missing(batch) == 2 and batch.meta["error_reward/fraction"] == 0
    assert [e["cause"].split(" (")[0] for e in host.kinds("unscored")] == [
        "raised RuntimeError: no grade"
    ] * 2


@on_jumping_clock
async def test_code_that_has_not_scored_a_batch_ends_the_job_after_a_minute(tmp_path):
    host = host_of(tmp_path, Reward(lambda p, r: right(r), NameError))
    began_s = clock.now()
    with pytest.raises(ConfigError) as raised:
        await host.loop.run()
    assert 55 <= clock.now() - began_s < 66 and not host.journal.plan
    for part in ("NameError: no grade", "Traceback", "in __call__", "environment.error_reward"):
        assert part in str(raised.value)
    assert not host.kinds("unscored")
    assert [fault["verdict"] for fault in host.kinds("fault")] == [ev.Verdict.PERSISTENT]
    host.close()


@on_jumping_clock
async def test_a_long_answer_does_not_end_a_job_in_which_one_sample_has_failed(tmp_path):
    class Slow(ScriptedServing):
        async def generate(self, request, on_chunks=None):
            await asyncio.sleep(200 if self.requests else 0)
            return await super().generate(request)

    reward = Reward(lambda p, r: p.index == 0)
    host = host_of(tmp_path, reward, serving=Slow())
    async with Running(host):
        began_s = clock.now()
        assert missing(await train(host)) == SAMPLES
    assert reward.failures[0][0] < began_s + 1


@pytest.mark.parametrize("file", ["kept", "lost"])
@on_jumping_clock
async def test_after_a_scored_batch_the_long_limit_applies_also_to_a_resume(tmp_path, file):
    reward = Reward(lambda p, r: p.index >= GROUPS)
    host = host_of(tmp_path, reward, outage_timeout_s=400)
    async with Running(host):
        await train(host)
        await asyncio.sleep(20)
    if file == "lost":
        host.context.run.plugin_history.unlink()
    host, began_s = host_of(tmp_path, reward, outage_timeout_s=400), clock.now()
    with pytest.raises(NothingToLearn, match=r"400 s \(environment.outage_timeout_s\)"):
        await host.loop.run()
    assert 400 <= clock.now() - began_s < 406
    host.close()
    host = host_of(tmp_path, Reward())
    async with Running(host):
        assert missing(await train(host)) == 0 and not host.kinds("drop")


@on_jumping_clock
async def test_the_last_sample_of_a_batch_is_still_given_up_after_a_restart(tmp_path):
    reward = Reward(lambda p, r: p.index == 3)
    async with Running(host_of(tmp_path, reward)):
        await asyncio.sleep(10)
    host = host_of(tmp_path, reward)
    async with Running(host):
        assert missing(await train(host)) == SAMPLES


@on_jumping_clock
async def test_a_run_may_lose_one_percent_and_a_group_across_restarts(tmp_path):
    reward = Reward(lambda p, r: p.index % GROUPS == 0 and p.index >= GROUPS and right(r))
    for step in (1, 2, 3, 4):  # 6 of 256 samples
        host = host_of(tmp_path, reward)
        async with Running(host):
            assert missing(await train(host)) == (2 if step > 1 else 0)
    host = host_of(tmp_path, reward)
    with pytest.raises(NothingToLearn, match="no grade"):
        await host.loop.run()
    host.close()


@pytest.mark.parametrize("mode", ["async", "semi_async"])
@on_jumping_clock
async def test_batches_that_are_generated_together_may_each_lose_a_group(tmp_path, mode):
    reward = Reward(lambda p, r: p.index in (123, 131))
    host = host_of(tmp_path, reward, groups=8, rl={"mode": mode, "max_policy_age": 2})
    async with Running(host):
        lost = [missing(await train(host)) for _ in range(18)]
    assert [samples for samples in lost if samples] == [SAMPLES, SAMPLES]


@on_jumping_clock
async def test_a_batch_cannot_use_the_allowance_of_those_that_are_generated_with_it(tmp_path):
    reward = Reward(lambda p, r: p.index in (123, 124))
    host = host_of(tmp_path, reward, groups=8, rl={"mode": "async", "max_policy_age": 2})
    async with Running(host):
        for _ in range(15):
            await train(host)
        await asyncio.sleep(300)
        assert len(host.journal.plan) == 15 and not host.kinds("unscored")


@pytest.mark.parametrize(("groups", "allowed"), [(2, 4), (16, 8), (64, 32)])
def test_a_batch_may_lose_an_eighth_or_one_group(tmp_path, groups, allowed):
    losses = Losses(tmp_path / "history.json", sections(groups), batches=1000)
    assert losses.allows(allowed) and not losses.allows(allowed + 1)
    for _ in range(2):  # a restart gives the same samples up again
        losses.add("a", [0, 1])
    losses.add("later", [0])
    assert losses.allows(allowed - 3) and not losses.allows(allowed - 2)
    losses.sealed(["a"], lambda: ["later"])
    losses = Losses(tmp_path / "history.json", sections(groups), batches=1001)
    assert losses.allows(allowed - 1) and not losses.allows(allowed)


@pytest.mark.parametrize(("lost", "proven"), [(2, True), (3, False)])
def test_a_batch_that_is_scored_to_99_percent_proves_the_code(tmp_path, lost, proven):
    path = tmp_path / "history.json"
    losses = Losses(path, sections(64), batches=0)
    losses.add("a", range(lost))
    losses.sealed(["a"], list)
    assert Losses(path, sections(64), batches=1).proven == proven
    history.forget(path)
    assert not Losses(path, sections(64), batches=1).proven


@pytest.mark.parametrize(("key", "expected"), [(-2.0, -2.0), ("lowest", 0.0)])
@on_jumping_clock
async def test_the_users_error_reward_comes_within_seconds(tmp_path, key, expected):
    host = host_of(tmp_path, Reward(lambda p, r: not right(r)), error_reward=key)
    async with Running(host):
        batch = await host.train()
    assert batch.meta["error_reward/fraction"] == 0.5 and missing(batch) == 0
    assert batch.meta["reward/mean"] == pytest.approx((1 + expected) / 2)


@pytest.mark.parametrize(
    ("error", "keys"),
    [(ConnectionError, {"error_reward": -1.0}), (RuntimeError, {"timeout_reward": -1.0})],
)
@on_jumping_clock
async def test_a_failure_that_the_key_does_not_cover_waits(tmp_path, error, keys):
    until_s = clock.now() + 40
    host = host_of(tmp_path, Reward(lambda p, r: clock.now() < until_s, error), **keys)
    async with Running(host):
        batch = await train(host)
    assert (batch.meta["error_reward/fraction"], missing(batch)) == (0, 0)


@pytest.mark.parametrize("key", ["error_reward", "timeout_reward"])
@on_jumping_clock
async def test_failures_that_get_the_users_reward_leave_an_evaluation_complete(tmp_path, key):
    async def reward(prompt, response):
        if prompt.index < 0 and prompt.index % 64 == 0:
            await asyncio.sleep(100 if key == "timeout_reward" else 25)
            raise RuntimeError("no grade")
        await asyncio.sleep(25)
        return float(right(response))

    host = host_of(tmp_path, reward, steps=1, eval_prompts=400, **{key: -1.0})
    async with Running(host) as running:
        await train(host)
        await running
    record = json.loads(host.eval_path.read_text())
    assert not record["incomplete"] and record["reward/mean"] == pytest.approx((394 - 6) / 400)


@pytest.mark.parametrize(("down_s", "is_complete"), [(40, True), (math.inf, False)])
@on_jumping_clock
async def test_an_evaluation_waits_a_minute_at_most_and_ends_nothing(tmp_path, down_s, is_complete):
    until_s = [0.0]
    reward = Reward(lambda p, r: clock.now() < until_s[0])
    host = host_of(tmp_path, reward, steps=1, eval_prompts=200)
    async with Running(host) as running:
        await host.batch()
        began_s = clock.now()
        until_s[0] = began_s + down_s
        await host.train()
        await running
        assert clock.now() - began_s < 66 and host.ledger.outcome.kind == "done"
    record = json.loads(host.eval_path.read_text())
    assert bool(record.get("incomplete")) != is_complete
    assert record["reward/mean"] == (1.0 if is_complete else None)


@pytest.mark.parametrize(("failing", "waits_s"), [(SAMPLES, 30), (SAMPLES + 1, 60)])
@on_jumping_clock
async def test_an_evaluation_gives_up_a_few_failures_sooner(tmp_path, failing, waits_s):
    reward = Reward(lambda p, r: -failing <= p.index < 0)
    host = host_of(tmp_path, reward, steps=1, eval_prompts=200)
    async with Running(host) as running:
        await host.batch()
        began_s = clock.now()
        await host.train()
        await running
        assert waits_s <= clock.now() - began_s < waits_s + 10
    record = json.loads(host.eval_path.read_text())
    assert record["incomplete"] and record["missing_samples"] == failing


@on_jumping_clock
async def test_a_brief_failure_in_an_evaluation_does_not_wait_for_the_control():
    async def slow_repeat(call):
        await asyncio.sleep(80)
        return True

    control = Control(slow_repeat)
    control.offer(lambda: "a call")
    waits = EvaluationWaits(EnvironmentSection(), EventList(), SAMPLES)
    tries, began_s = Tries(Retries(waits, "group", Prompt("1>")), "code", control, []), clock.now()
    assert [await tries.failed(Failure("away"), [0]) for _ in range(4)] == [Verdict.RETRY] * 4
    assert clock.now() - began_s < 4


@on_jumping_clock
async def test_waiting_samples_share_one_test_of_the_control(tmp_path):
    tests = []

    async def repeat(call):
        tests.append(call)
        return True

    control, config = Control(repeat), sections(10_000)
    control.offer(lambda: "a call")
    losses = Losses(tmp_path / "history.json", config, batches=100)
    waits = TrainingWaits(config.environment, EventList(), losses)
    retries = Retries(waits, "group", Prompt("1>"))
    tries = [Tries(retries, "code", control, []) for _ in range(5000)]
    verdicts = await asyncio.gather(*(each.failed(Failure("away"), [0]) for each in tries))
    assert set(verdicts) == {Verdict.RETRY} and waits.samples == 5000 and len(tests) == 1
    for each in tries:
        each.close()
    assert waits.samples == 0


@pytest.mark.parametrize("repeatable", [True, False])
@on_jumping_clock
async def test_the_last_call_that_an_outage_has_left_hanging_is_tried_again(tmp_path, repeatable):
    async def repeat(call):
        return True

    control, config = Control(repeat), sections()
    control.offer(lambda: "a call")
    losses = Losses(tmp_path / "history.json", config, batches=1)
    retries = Retries(TrainingWaits(config.environment, EventList(), losses), "g", Prompt("1>"))
    others, last = Tries(retries, "code", control, []), Tries(retries, "code", control, [])
    late = Failure("no answer", timed_out=True)
    await others.failed(late, range(GROUPS * SAMPLES - 1))
    assert await last.failed(late, [0], repeatable=repeatable) is Verdict.RETRY
    others.close()
    await asyncio.sleep(300)
    assert await last.failed(late, [0], repeatable=repeatable) is Verdict.RETRY
    await asyncio.sleep(300)
    assert await last.failed(late, [0], repeatable=repeatable) is Verdict.UNSCORED


def tries_of_a_new_job(folder, control_works=True, **environment):
    """Their control takes longer than the job may wait."""

    async def slow_repeat(call):
        await asyncio.sleep(80)
        return control_works

    control, config = Control(slow_repeat), sections(**environment)
    control.offer(lambda: "a call")
    losses = Losses(folder / "history.json", config, batches=0)
    retries = Retries(TrainingWaits(config.environment, EventList(), losses), "g", Prompt("1>"))
    return Tries(retries, "code", control, [])


@pytest.mark.parametrize("repeatable", [True, False])
@on_jumping_clock
async def test_a_new_job_gives_up_a_rare_failure_after_a_slow_control(tmp_path, repeatable):
    tries = tries_of_a_new_job(tmp_path)
    verdict = await tries.failed(Failure("away"), [0], repeatable=repeatable)
    if repeatable:
        assert verdict is Verdict.RETRY
        await asyncio.sleep(30)
        verdict = await tries.failed(Failure("away"), [0])
    assert verdict is Verdict.UNSCORED


@pytest.mark.parametrize("why", [{"control_works": False}, {"outage_timeout_s": 10}])
@on_jumping_clock
async def test_a_failed_control_or_a_short_limit_ends_the_job_instead(tmp_path, why):
    with pytest.raises(CallsKeepFailing):
        await tries_of_a_new_job(tmp_path, **why).failed(Failure("away"), [0])
