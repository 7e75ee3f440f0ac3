"""A job in which every role waits says who waits for whom. One with a long phase is left alone."""

import asyncio
import itertools
from dataclasses import replace
from types import SimpleNamespace

import pytest
from rollout_parts import MEMBER, Host, Running, ScriptedServing
from waiting import until

from torchtitan_rl_ft.journal.messages import Offer
from torchtitan_rl_ft.journal.protocol import PUBLISH
from torchtitan_rl_ft.rollout import background, deadlock, schedule
from torchtitan_rl_ft.rollout.starvation import RolloutStalled

MEMBERS = MEMBER, replace(MEMBER, replica_id=1, uuid="uuid-1")


@pytest.fixture(autouse=True)
def fast_clock(monkeypatch):
    """Each pass of the loop takes five seconds of the guard's time."""
    monkeypatch.setattr(deadlock, "clock", SimpleNamespace(now=itertools.count(step=5).__next__))
    monkeypatch.setattr(background, "TICK_S", 0.001)


def trainers(host, *phases):
    for member, phase in zip(MEMBERS, phases, strict=False):
        host.ledger.live(member, host.journal.tip, phase)


def report_publish(host):
    host.ledger.duty_done(MEMBER, PUBLISH, host.journal.tip, {"version": 2})
    host.ledger.next_now(1, MEMBER.uuid)


async def stays_quiet(host, ended):
    for _ in range(100):  # several times the longest patience
        await asyncio.sleep(0.001)
    assert not ended.done(), ended.exception()
    assert not host.kinds("warn")


async def test_no_long_phase_of_a_healthy_job_is_a_deadlock(tmp_path):
    serving = ScriptedServing()
    serving.held, serving.check_held = asyncio.Event(), asyncio.Event()
    host = Host(tmp_path, serving, eval_prompts=1, eval_interval=1)
    async with Running(host) as ended:
        await stays_quiet(host, ended)  # the other roles start
        trainers(host, "waiting_for_batch", "waiting_for_batch")
        host.publish()
        await until(lambda: serving.requests)
        await stays_quiet(host, ended)  # evaluation
        serving.held.set()
        serving.held = asyncio.Event()
        await until(lambda: host.loop.status()["in_flight"])
        await stays_quiet(host, ended)  # generation
        serving.held.set()
        await until(lambda: serving.checks)
        await stays_quiet(host, ended)  # the engines free their memory
        for phase in ("heal", "forward_backward", "checkpoint"):
            trainers(host, "waiting_for_batch", phase)
            serving.check_held.set()
            await host.batch()
            await stays_quiet(host, ended)
        await host.train(publish=False)
        await stays_quiet(host, ended)  # publish
        report_publish(host)
        serving.newest = host.journal.tip
        await stays_quiet(host, ended)  # install, or the start of an engine


async def test_rollout_that_starts_nothing_fails(tmp_path, monkeypatch):
    decide = schedule.decide
    monkeypatch.setattr(schedule, "decide", lambda state: replace(decide(state), start=0))
    host = Host(tmp_path, ScriptedServing())
    async with Running(host) as ended:
        host.publish()
        with pytest.raises(RolloutStalled) as error:
            await ended
    assert str(error.value) == (
        "deadlock: the trainers wait for rollout to seal step 1, and rollout waits for prompt "
        "groups, but runs none (0 accepted, 0 suspended, 3 not started; a batch takes 3)"
    )


@pytest.mark.parametrize("helps", [True, False])
async def test_weights_that_serving_lacks_are_published_once_more(tmp_path, helps):
    host = Host(tmp_path, ScriptedServing())
    async with Running(host) as ended:
        host.publish()
        await host.train(publish=False)
        report_publish(host)
        await until(lambda: host.kinds("warn"))
        assert "rollout waits for serving to serve step 1" in host.kinds("warn")[0]["cause"]
        assert host.ledger.next_now(1, MEMBER.uuid) == Offer((PUBLISH,))
        assert host.ledger.duty(MEMBER, PUBLISH, host.journal.tip)[0]
        report_publish(host)
        if helps:
            host.publish()
            await host.batch()
        else:
            with pytest.raises(RolloutStalled, match="serving waits for the trainers"):
                await ended


async def test_the_last_step_is_published_once_more_too(tmp_path):
    host = Host(tmp_path, ScriptedServing(), steps=1)
    async with Running(host) as ended:
        host.publish()
        await host.train(publish=False)
        report_publish(host)
        await until(lambda: host.kinds("warn"))
        assert "wait for rollout to end the run" in host.kinds("warn")[0]["cause"]
        assert host.ledger.next_now(1, MEMBER.uuid) == Offer((PUBLISH,))
        host.publish()
        await ended
        assert host.ledger.outcome.kind == "done"


async def test_a_sealed_batch_that_no_waiting_trainer_gets_fails_rollout(tmp_path):
    host = Host(tmp_path, ScriptedServing())
    async with Running(host) as ended:
        host.publish()
        await host.batch()
        await stays_quiet(host, ended)  # the trainers restart
        trainers(host, "waiting_for_batch", "waiting_for_batch")
        with pytest.raises(RolloutStalled, match="all of them wait for the ledger"):
            await ended
