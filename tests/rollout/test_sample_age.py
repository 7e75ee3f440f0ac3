"""Replayed steps make no sample older, and a slow group is generated once."""

import asyncio
import random
from collections import Counter

import pytest
from rollout_parts import Host, Running, ScriptedServing
from waiting import until

from torchtitan_rl_ft.rollout import schedule

MODES = [
    {"mode": "sync"},
    {"mode": "semi_async", "max_policy_age": 1},
    {"mode": "async", "max_policy_age": 1},
]


class Stalling(ScriptedServing):
    """The groups in `slow` wait, and are then sampled by the policy that is served, or with
    `early` by the one that was served at their start."""

    def __init__(self, *slow, early=False):
        super().__init__()
        self.slow, self.early, self.waiting = set(slow), early, set()

    async def generate(self, request, on_chunks=None):
        group = int(request.request_id.removeprefix("group-").partition(".")[0])
        samples = await super().generate(request) if self.early else None
        if samples and request.partial_interval_tokens:
            on_chunks([sample.chunk(i, 0) for i, sample in enumerate(samples)])
        self.waiting.add(group)
        try:
            await until(lambda: group not in self.slow)
        finally:
            self.waiting.remove(group)
        return samples or await super().generate(request)


def trained_groups(host):
    return [list(host.journal.prompts(batch.batch_id)) for batch in host.journal.plan.values()]


async def train_until_half_a_batch_waits(host):
    host.publish()
    for _ in range(2):
        await host.train()
    await until(lambda: len(host.kinds("accept")) == 10 and host.serving.waiting == {11, 12})


async def replay_and_finish(host):
    host.publish()
    await until(lambda: host.context.policy.current == host.serving.served)
    host.serving.slow.clear()
    await asyncio.sleep(0.05)  # a request that still ran would now get the initial policy
    for _ in range(3):
        last = await host.train()
    assert host.journal.counts()["dropped"] == {}
    assert trained_groups(host) == [[1, 2, 3, 4], [5, 6, 7, 8], [9, 10, 11, 12]]
    assert last.meta["policy_age/max"] <= host.context.config.rl.max_policy_age
    assert len(host.serving.requests) == 12


@pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode["mode"])
async def test_a_resume_from_an_older_checkpoint_keeps_half_a_batch(tmp_path, mode):
    serving = Stalling(11, 12)
    host = Host(tmp_path, serving, groups=4, **mode)
    async with Running(host):
        await train_until_half_a_batch_waits(host)
    host = Host(tmp_path, serving, groups=4, **mode)
    host.journal.rewind(0, reason="the job was killed", member="uuid-0")
    async with Running(host):
        await replay_and_finish(host)


@pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode["mode"])
async def test_running_groups_wait_while_steps_are_replayed(tmp_path, mode):
    host = Host(tmp_path, Stalling(11, 12), groups=4, **mode)
    async with Running(host):
        await train_until_half_a_batch_waits(host)
        host.journal.rewind(0, reason="all trainers died", member="uuid-0")
        await replay_and_finish(host)


AHEAD = {"mode": "async", "max_policy_age": 1, "groups": 2, "steps": 9}


async def wait_behind_group_3(host):
    """The second batch is its last chance, and newer groups could fill that."""
    host.publish()
    await host.train()
    await until(lambda: len(host.journal.accepted()) == 3)


async def finish_group_3(host):
    await asyncio.sleep(0.05)
    assert host.journal.head() is None, "newer groups took its place"
    host.serving.slow.clear()
    await until(lambda: len(host.journal.plan) == 3)
    assert trained_groups(host) == [[1, 2], [3, 4], [5, 6]]
    assert host.journal.counts()["dropped"] == {} and host.journal.audit().ok


async def test_a_batch_waits_for_a_slow_group(tmp_path):
    host = Host(tmp_path, Stalling(3, early=True), **AHEAD)
    async with Running(host):
        await wait_behind_group_3(host)
        await finish_group_3(host)
    assert len(host.serving.requests) == 6


async def test_a_slow_group_keeps_its_place_and_its_tokens_over_a_restart(tmp_path):
    host = Host(tmp_path, Stalling(3, early=True), partial_interval_tokens=1, **AHEAD)
    async with Running(host):
        await wait_behind_group_3(host)
        await until(lambda: host.journal.partial_count(3))
    host = Host(tmp_path, host.serving, partial_interval_tokens=1, **AHEAD)
    async with Running(host):
        await until(lambda: host.serving.waiting == {3})
        assert host.serving.requests[-1].held
        await finish_group_3(host)


async def test_a_resume_with_a_lower_age_loses_no_prompt(tmp_path):
    serving = ScriptedServing()
    host = Host(tmp_path, serving, mode="semi_async", max_policy_age=1, groups=4)
    async with Running(host):
        host.publish()
        await host.train(publish=False)
        await until(lambda: len(host.journal.accepted()) == 2)
        prefetched = [group.prompt for group in host.journal.accepted()]
    host = Host(tmp_path, serving, mode="sync", groups=4)
    async with Running(host):
        host.publish()
        batch = await host.batch()
        assert batch.meta["policy_age/max"] == 0
        assert list(host.journal.prompts(batch.batch_id).values())[:2] == prefetched


@pytest.mark.parametrize("mode", ["sync", "semi_async", "async"])
def test_a_group_for_which_there_was_room_never_gets_too_old(mode):
    for rng in map(random.Random, range(50)):
        rules = schedule.Rules(mode, rng.random(), rng.randint(1, 3), rng.randint(1, 4), 1000)
        accepted, planned = [], 0
        for group in range(200):
            step = max(0, planned - rng.randint(0, 4))
            if schedule.has_room(rules, Counter(g.policy_step for g in accepted), step, planned):
                accepted.append(schedule.Waiting(group, step))
            choice = schedule.choose(rules, accepted, planned)
            assert not choice.too_old
            if choice.seal and rng.random() < 0.2:
                accepted = [g for g in accepted if g.group_id not in choice.seal]
                planned += 1
        assert planned > 2
