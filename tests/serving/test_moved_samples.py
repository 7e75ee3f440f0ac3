"""Splits and moves of the real router, over modelled engines in virtual time."""

import asyncio
import functools
import itertools
from dataclasses import replace

import pytest

from benchmarks.placement.arms import in_virtual_time
from benchmarks.placement.loads import JOBS
from benchmarks.placement.pool import ModelledPool
from torchtitan_rl_ft.journal.samples import GenerateRequest, RequestFailed, Sample
from torchtitan_rl_ft.serving.engines.client import EngineRefused
from torchtitan_rl_ft.serving.engines.roles import EngineRole
from torchtitan_rl_ft.serving.sampling.affinity import prefixes_of
from torchtitan_rl_ft.serving.sampling.router import Router
from torchtitan_rl_ft.serving.sampling.suspects import Isolation, SuspectPrompt


def virtual(test):
    return functools.wraps(test)(lambda *args, **keys: in_virtual_time(test(*args, **keys)))


class Serving:
    """A sample's seed is its length with the prompt, and each token is its position."""

    def __init__(self, engines=2):
        pool = self.pool = ModelledPool(
            replace(JOBS["8B_8gpus"], engines=engines, interval_tokens=32),
            lambda context, seed, weights: [*range(len(context), seed - 1), 0],
        )
        given = pool, pool.changes, pool.events, 600, 32, {"policy": {0}}
        self.router = Router(*given, installing=pool.installing)
        self._prompts = itertools.count(1)

    def join(self, slot, slowdown):
        engine = self.pool.engines[slot]
        engine.plan, engine.client.slowdown = replace(engine.plan, role=EngineRole.JOINED), slowdown

    async def publish(self, *install_s):
        self._publishing = asyncio.create_task(self.pool.publish(install_s))
        await asyncio.sleep(0.01)

    async def ask(
        self, *lengths, prompt=20, affinity="", interruptible=True, starts_over=False, **given
    ):
        """Returns, for each sample, the slots that have written it."""
        ids, seeds = [next(self._prompts)] * prompt, [prompt + n for n in lengths]
        sampling = {"max_new_tokens": 16384, **given}
        request = GenerateRequest("r", ids, len(seeds), sampling, seeds, 600, affinity=affinity)
        samples = await self.router.generate(
            request,
            prefixes=prefixes_of(request),
            interruptible=interruptible,
            starts_over=starts_over,
        )
        for seed, sample in zip(seeds, samples, strict=True):
            assert sample.output_ids == [*range(prompt, seed - 1), 0]
            starts, ends, _ = zip(*sample.sources, strict=True)
            assert (*starts, seed - prompt) == (0, *ends)
        return [[int(by[len("engine-")]) for _, _, by in s.sources] for s in samples]

    @property
    def troubles(self):
        return [e for e in self.pool.events.events if e["kind"] in ("move", "fault", "warn")]


@virtual
async def test_a_late_engine_takes_over_running_samples_without_a_fault():
    serving = Serving()
    await serving.publish(0, 5)
    slots = await serving.ask(*[2000] * 8)
    assert (moved := slots.count([0, 1])) + slots.count([0]) == 8
    router, (early, late) = serving.router, serving.pool.models
    assert (router.moved_samples, router.continued_tokens, router.wasted_tokens) == (moved, 0, 0)
    assert late.decoded_tokens > 3000
    assert router.reprefilled_tokens == late.prefilled_tokens > 0
    assert early.decoded_tokens + late.decoded_tokens == 8 * 2000
    assert not (serving.troubles or early.running or late.running)
    assert [router._balancer.load(engine) for engine in serving.pool.engines] == [0, 0]


@pytest.mark.parametrize(
    "reason", [{"frequency_penalty": 0.5}, {"stop": ["END"]}, {"interruptible": False}]
)
@virtual
async def test_a_sample_that_would_change_is_not_moved(reason):
    serving = Serving()
    await serving.publish(0, 5)
    assert await serving.ask(*[2000] * 8, **reason) == [[0]] * 8
    assert serving.pool.models[0].aborts == 0


@pytest.mark.parametrize(("starts_over", "writers"), [(False, [0, 1]), (True, [1])])
@virtual
async def test_a_sample_that_starts_over_keeps_no_token_of_a_dead_engine(starts_over, writers):
    serving = Serving()
    await serving.publish(0, 2)
    killing = asyncio.create_task(serving.pool.kill_and_replace(0, after_s=3))
    assert await serving.ask(4000, starts_over=starts_over) == [writers]
    assert (serving.router.wasted_tokens > 0) == starts_over
    await killing


@virtual
async def test_held_samples_start_over_unless_they_have_finished():
    serving = Serving(1)
    await serving.publish(0)
    columns = {"output_ids": [7, 7], "logprobs": [0.0, 0.0], "versions": [0, 0]}
    held = [Sample(**columns, finish_reason=reason) for reason in ("stop", None)]
    request = GenerateRequest("r", [1] * 20, 2, {"max_new_tokens": 99}, [24, 24], 600, held=held)
    samples = await serving.router.generate(request, starts_over=True)
    assert [list(sample.output_ids) for sample in samples] == [[7, 7], [20, 21, 22, 0]]


@pytest.mark.parametrize(
    ("length", "keys", "engines"),
    [(2000, {}, 4), (50, {}, 1), (2000, {"prompt": 4000}, 1), (2000, {"affinity": "a"}, 1)],
)
@virtual
async def test_a_group_is_split_only_if_decoding_outweighs_its_prompt(length, keys, engines):
    serving = Serving(4)
    await serving.publish(0, 0, 0, 0)
    await serving.ask(length)
    assert len({slots[0] for slots in await serving.ask(*[length] * 8, **keys)}) == engines


@virtual
async def test_queued_groups_move_whole_and_are_prefilled_once():
    serving = Serving()
    await serving.publish(0, 0)
    serving.pool.engines[1].suspect("a probe failed")
    asking = asyncio.gather(*(serving.ask(*[40] * 4, prompt=8000) for _ in range(16)))
    await asyncio.sleep(0.5)
    serving.pool.engines[1].clear_suspicion("it answers")
    groups = await asking
    assert groups.count([[0]] * 4) + groups.count([[1]] * 4) == 16
    assert groups.count([[1]] * 4) >= 6
    assert sum(model.prefilled_tokens for model in serving.pool.models) == 16 * (8000 + 3)
    assert not serving.troubles


@virtual
async def test_a_sample_stays_if_its_engine_refuses_every_abort():
    async def refuses(request_id, timeout_s):
        asked.append(request_id)
        raise EngineRefused(401, "Unauthorized")

    serving, asked = Serving(), []
    serving.pool.models[0].abort = refuses
    await serving.publish(0, 5)
    assert await serving.ask(*[2000] * 8) == [[0]] * 8
    assert 4 <= len(asked) <= 16 and not serving.troubles


@virtual
async def test_a_prompt_that_hangs_its_engine_reaches_no_other():
    serving = Serving(4)
    await serving.publish(0, 0, 0, 0)
    await serving.ask(2000)
    for model in serving.pool.models:
        model.paused = True
    asking = asyncio.create_task(serving.ask(*[2000] * 8))
    await asyncio.sleep(60)
    assert [len(model.queue) for model in serving.pool.models] == [2, 0, 0, 0]
    asking.cancel()


@pytest.mark.parametrize(("engines", "siblings"), [(8, 2), (8, 7), (4, 7), (8, 15)])
@virtual
async def test_a_deadly_sample_is_convicted_although_its_siblings_advance(engines, siblings):
    serving = Serving(engines)
    pool = serving.pool
    await serving.publish(*[0] * engines)
    await serving.ask(2000)
    asking, replacements = asyncio.create_task(serving.ask(8001, *[16000] * siblings)), []
    while not asking.done():
        await asyncio.sleep(0.02)
        for engine in pool.engines:
            if any(a.end == 8021 and a.length > 500 for a in engine.client.running):
                replacements.append(asyncio.create_task(pool.kill_and_replace(engine.slot, 0)))
    with pytest.raises(RequestFailed, match="crashes or hangs"):
        await asking
    await asyncio.gather(*replacements)
    assert len(replacements) <= 4
    assert not any(e.in_flight or e.client.running for e in pool.engines)


@virtual
async def test_a_healthy_sample_that_is_hit_twice_does_not_wait_for_its_siblings():
    async def seconds(kills):
        serving, now = Serving(4), asyncio.get_running_loop().time
        pool = serving.pool
        await serving.publish(0, 0, 0, 0)
        await serving.ask(2000)
        began_s, asking = now(), asyncio.create_task(serving.ask(16001, *[16000] * 7))
        await asyncio.sleep(5)
        async with asyncio.TaskGroup() as replacements:
            while kills:
                await asyncio.sleep(0.02)
                for engine in pool.servers("policy"):
                    if any(a.end == 16021 for a in engine.client.running):
                        replacements.create_task(pool.kill_and_replace(engine.slot, 0))
                        kills -= 1
            await asking
            return now() - began_s

    assert await seconds(kills=2) < 1.2 * await seconds(kills=0)


@virtual
async def test_a_trial_ends_when_the_suspected_sample_does():
    serving = Serving()
    await serving.publish(0, 0)
    suspects = serving.router._suspects
    suspect = SuspectPrompt(2, failures=2, isolation=Isolation.ALONE, reached_tokens={0: 480})
    suspects["policy", hash((1,) * 20)] = suspect
    asking = asyncio.create_task(serving.ask(100, *[8000] * 7))
    await asyncio.sleep(0.5)
    assert suspects
    await asyncio.sleep(2)
    assert not suspects
    await asking


@virtual
async def test_a_request_that_hangs_one_rank_of_each_engine_is_withdrawn_once():
    def hanging(model):
        async def generate(body, take, timeout_s):
            if len(body["input_ids"][0]) != 21:
                return await sound(body, take, timeout_s)
            reached.append(model.name)
            await asyncio.Event().wait()

        sound, model.generate = model.generate, generate

    serving, reached = Serving(4), []
    await serving.publish(0, 0, 0, 0)
    for model in serving.pool.models:
        hanging(model)
    on_other_ranks = asyncio.gather(*(serving.ask(4000, interruptible=False) for _ in range(4)))
    await asyncio.sleep(0.1)
    asking = asyncio.create_task(serving.ask(*[100] * 8, prompt=21))
    await asyncio.sleep(0.01)
    # Its engine always seems the slowest.
    serving.router._dispatcher._weight = lambda e: 1 + 9 * (e.name == reached[-1])
    await on_other_ranks
    assert len(reached) == 2
    asking.cancel()


@virtual
async def test_samples_that_move_to_a_hung_engine_are_retried_normally():
    serving = Serving()
    await serving.publish(0, 5)
    asking = asyncio.gather(*(serving.ask(*[2000] * 4) for _ in range(4)))
    await asyncio.sleep(4)
    serving.pool.models[1].resume = lambda timeout_s: asyncio.sleep(0)
    await asyncio.sleep(3)
    assert serving.pool.models[1].queue
    serving.pool.models[0].paused = True  # or the suspects would be cleared at once
    replacing = asyncio.create_task(serving.pool.kill_and_replace(1, 0))
    await asyncio.sleep(1)
    assert {suspect.isolation for suspect in serving.router._suspects.values()} == {Isolation.NONE}
    await serving.pool.models[0].resume(1)
    await asyncio.gather(asking, replacing)


@pytest.mark.parametrize(("length", "limit"), [(2000, 16384), (16384, 2000)])
@virtual
async def test_an_abort_in_a_speculative_pass_adds_nothing_beyond_the_end(length, limit):
    """SGLang checks none of the tokens that it accepts in that pass."""

    def overrun(rid, timeout_s):
        answer = next(a for a in early.running if a.rid == rid)
        answer._tokens.extend([7, 7])
        answer.length, answer.aborted = answer.end + 1, True
        early._wake()
        return asyncio.sleep(0)

    serving = Serving()
    early, early.abort = serving.pool.models[0], overrun
    await serving.publish(0, 5)
    request = GenerateRequest("r", [1] * 20, 8, {"max_new_tokens": limit}, [20 + length] * 8, 600)
    samples = await serving.router.generate(request)
    assert serving.router.wasted_tokens
    end = ("stop", 0) if length < limit else ("length", 2019)
    assert {(s.finish_reason, s.output_ids[-1]) for s in samples} == {end}
    assert {(len(s.output_ids), s.sources[-1][1]) for s in samples} == {(2000, 2000)}


@virtual
async def test_engines_whose_installs_end_close_together_start_equal_shares():
    serving = Serving(4)
    await serving.publish(0, 0.3, 0.6, 0.9)
    groups = await asyncio.gather(*(serving.ask(*[2000] * 4) for _ in range(8)))
    assert sorted(slots[0] for group in groups for slots in group) == sorted([0, 1, 2, 3] * 8)


@pytest.mark.parametrize(("limit", "seconds"), [(1000, 1), (32768, 4)])
@virtual
async def test_the_share_of_a_very_late_engine_starts_on_another(limit, seconds):
    serving = Serving()
    await serving.publish(0, 120)
    groups = asyncio.gather(*(serving.ask(*[900] * 4, max_new_tokens=limit) for _ in range(4)))
    await asyncio.sleep(seconds)
    assert serving.pool.engines[0].in_flight == 16
    await groups


@virtual
async def test_short_answers_under_a_high_limit_do_not_wait_for_late_engines():
    """They end before the head start that their limit would give."""
    serving = Serving(8)
    for seconds in (4, 2.5):  # an answer takes 1.5 s, and the second batch knows that
        await serving.publish(0, *[120] * 7)
        async with asyncio.timeout(seconds):
            await asyncio.gather(*(serving.ask(*[200] * 4) for _ in range(16)))
        await asyncio.sleep(120)


@virtual
async def test_an_engine_that_fails_every_request_gets_moves_ever_more_rarely_until_it_works():
    now, tried_s = asyncio.get_running_loop().time, set()

    async def fails(body, take, timeout_s):
        tried_s.add(now())
        raise EngineRefused(500, "internal error")

    serving = Serving()
    await serving.publish(0, 0)
    broken = serving.pool.models[1]
    broken.generate = fails
    asking = asyncio.create_task(serving.ask(*[16000] * 8))
    await asyncio.sleep(60)
    gaps_s = [b - a for a, b in itertools.pairwise(sorted(tried_s)) if b - a > 0.1]
    assert gaps_s == pytest.approx([5, 10, 20], abs=1)
    del broken.generate
    assert any(slots[-1] == 1 for slots in await asking)


@virtual
async def test_a_short_request_does_not_wait_for_a_slow_install():
    serving = Serving()
    await serving.publish(0, 120)
    long = asyncio.create_task(serving.ask(*[8000] * 8))
    await asyncio.sleep(1)
    async with asyncio.timeout(1):
        await asyncio.gather(serving.ask(16, max_new_tokens=16), serving.ask(40))
    await long


async def step_s(serving, *install_s):
    """The time of a batch of 16 samples, from the first install."""
    now = asyncio.get_running_loop().time
    await serving.publish(*install_s)
    began_s = now()
    await asyncio.gather(*(serving.ask(6000, 5000, 3000, 1000) for _ in range(4)))
    return now() - began_s


@pytest.mark.parametrize("slowdown", [1, 3])
@virtual
async def test_a_slow_engine_is_emptied_within_each_step_and_named_in_the_sixth(slowdown):
    serving = Serving(4)
    serving.pool.models[0].slowdown = slowdown
    for _ in range(6):
        await serving.publish(0, 0, 0, 0)
        groups = await asyncio.gather(*(serving.ask(4000, 3500, 900, 800) for _ in range(4)))
        assert any(slots[-1] == 0 for group in groups for slots in group[:2]) == (slowdown == 1)
    assert {e["subject"] for e in serving.troubles} == ({"engine-0"} if slowdown > 1 else set())


@pytest.mark.parametrize(
    ("slowdowns", "named"), [((3, 3), {"engine-0", "engine-1"}), ((1.3, 3), {"engine-1"})]
)
@virtual
async def test_a_slower_engine_hides_no_other_from_the_report(slowdowns, named):
    serving = Serving(6)
    serving.pool.models[0].slowdown, serving.pool.models[1].slowdown = slowdowns
    for _ in range(6):
        await serving.publish(*[0] * 6)
        await asyncio.gather(*(serving.ask(4000, 3500, 900, 800) for _ in range(6)))
    assert {e["subject"] for e in serving.troubles} == named


@virtual
async def test_no_request_waits_for_a_faster_joined_engine_that_is_behind():
    serving = Serving()
    serving.join(1, slowdown=0.3)
    await step_s(serving, 0, 0)
    await serving.publish(0, 500)
    assert await serving.ask(100) == [[0]]


@pytest.mark.parametrize("late_s", [0, 20])
@pytest.mark.parametrize("slowdown", [1.5, 3, 10, 100])
@virtual
async def test_a_step_with_a_slower_engine_takes_about_as_long_as_without_it(slowdown, late_s):
    without_s, serving = await step_s(Serving(3), 0, 0, 0), Serving(4)
    serving.pool.models[3].slowdown, serving.pool.models[3].round_trip_s = slowdown, 0.1
    for most in (1.15, 1.1):  # in the first step, no length is known yet, so fewer samples move
        assert await step_s(serving, 0, 0, 0, late_s) < most * without_s + slowdown / 10
    assert serving.router.wasted_tokens == 0


@virtual
async def test_the_last_sample_moves_to_an_idle_faster_engine():
    serving = Serving()
    serving.pool.models[1].slowdown = 0.5
    await serving.publish(0, 0)
    (long,), (short,) = await asyncio.gather(serving.ask(8000), serving.ask(1000))
    assert (long, short) == ([0, 1], [1])


@virtual
async def test_an_engine_that_stalls_once_gets_work_again_in_the_same_step():
    serving = Serving()
    await serving.publish(0, 0)
    asking = asyncio.gather(*(serving.ask(*[8000] * 4) for _ in range(4)))
    await asyncio.sleep(10)
    serving.pool.models[1].paused = True
    await asyncio.sleep(8)
    await serving.pool.models[1].resume(1)
    await asyncio.sleep(10)
    assert serving.router.moved_samples and serving.pool.engines[1].in_flight >= 7
    await asking


@virtual
async def test_idle_time_counts_only_while_another_engine_generates():
    serving = Serving(4)
    await serving.publish(0, 0, 0, 0)
    await asyncio.sleep(100)
    await serving.ask(1000)
    await asyncio.sleep(100)
    idle, busy_s = serving.router.idle_time, serving.pool.models[0].busy_s
    assert (idle.engine_s, idle.idle_engine_s) == pytest.approx((4 * busy_s, 3 * busy_s))


@virtual
async def test_an_engine_that_installs_late_counts_as_idle():
    serving = Serving()
    await serving.publish(0, 100)
    await serving.ask(1000)
    idle, busy_s = serving.router.idle_time, serving.pool.models[0].busy_s
    assert (idle.engine_s, idle.idle_engine_s) == pytest.approx((2 * busy_s, busy_s))
