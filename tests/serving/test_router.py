"""A request's way from engine to engine, on engines that do what a script says."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

import pytest
from jumping_clock import on_jumping_clock
from router_bench import (
    ABORT,
    EOS,
    Bench,
    Script,
    ScriptedEngine,
    Take,
    answers,
    say,
    token,
    whole,
)

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.events.log import EventList
from torchtitan_rl_ft.journal.samples import GenerateRequest, RequestFailed, RequestRejected
from torchtitan_rl_ft.serving.engines.client import EngineRefused, EngineUnreachable
from torchtitan_rl_ft.serving.engines.roles import EngineRole
from torchtitan_rl_ft.serving.sampling import affinity
from torchtitan_rl_ft.serving.sampling.router import MAX_ABORTS, EngineGone, Router


@pytest.mark.parametrize(("peer_installs", "expected"), [(True, [2, 2]), (False, [4, 0])])
async def test_a_burst_leaves_a_share_for_an_installing_engine(peer_installs, expected) -> None:
    changes = Changes()

    async def asked(requests: int) -> None:
        assert await changes.wait_until(lambda: sum(len(e.asked) for e in engines) == requests, 30)

    async def answers_last(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        changes.notify()
        await asked(4)
        await answers(engine, body, take)

    engines = [ScriptedEngine(slot, answers_last) for slot in range(2)]
    serving, late = engines[:1], engines[1:]
    pool: Any = SimpleNamespace(servers=lambda group: serving)
    router = Router(
        pool, changes, EventList(), 60, 4, {"policy": {EOS}}, installing=lambda _: len(late)
    )
    request = GenerateRequest("r", [1, 1], 1, {"max_new_tokens": 2}, [1], 60.0)
    burst = asyncio.gather(*(router.generate(request) for _ in range(4)))
    await asked(2)
    serving += [late.pop()] * peer_installs  # or its install fails
    changes.notify()
    await burst
    assert [len(e.asked) for e in engines] == expected


async def test_a_change_wakes_only_the_first_waiting_request() -> None:
    changes, serving, scans = Changes(), [], []
    pool: Any = SimpleNamespace(servers=lambda group: scans.append(group) or serving)
    router = Router(pool, changes, EventList(), 60, 4, {"policy": {EOS}})
    request = GenerateRequest("r", [1, 1], 1, {"max_new_tokens": 2}, [1], 60.0)
    waiting = asyncio.gather(*(router.generate(request) for _ in range(20)))
    await asyncio.sleep(0)
    for _ in range(5):
        await asyncio.sleep(0)
        changes.notify()
    await asyncio.sleep(0)
    assert len(scans) == 6
    serving.append(ScriptedEngine(0, answers))
    changes.notify()
    assert len(await waiting) == 20


@on_jumping_clock
async def test_a_request_with_little_time_leaves_the_line() -> None:
    busy = ScriptedEngine(0, answers, in_flight=2)
    pool: Any = SimpleNamespace(servers=lambda group: [busy])
    router = Router(pool, Changes(), EventList(), 60, 4, {"policy": {EOS}}, installing=lambda _: 1)
    long = (GenerateRequest("r", [1, 1], 1, {"max_new_tokens": 8}, [1], s) for s in (600.0, 0.5))
    patient, hurried = (asyncio.create_task(router.generate(r, interruptible=False)) for r in long)
    assert len(await hurried) == 1
    assert not patient.done()
    patient.cancel()


# Affinity -------------------------------------------------------------------------------------


async def test_later_turns_return_to_their_engine() -> None:
    bench = Bench(answers, answers)
    assert [await bench.turn(key, 1, 2) for key in "abcd"] == [0, 1, 0, 1]
    assert await bench.turn("a", 2, loads=(9, 0)) == 0
    assert await bench.turn("b", 1, loads=(0, 9)) == 1
    assert await bench.turn("b", 3, loads=(0, 9)) == 1  # a late episode shares the prompt
    assert [await bench.turn("", 1, loads=loads) for loads in ((0, 1), (1, 0))] == [0, 1]


async def test_an_episode_leaves_an_overloaded_engine_without_its_group() -> None:
    bench = Bench(answers, answers)
    await bench.turn("a", 1, 2)
    assert await bench.turn("a", 1, loads=(36, 10)) == 0
    assert await bench.turn("a", 1, loads=(37, 10)) == 1
    assert [await bench.turn("a", seed) for seed in (2, 1)] == [0, 1]


async def test_the_episodes_of_a_lost_engine_meet_on_another() -> None:
    bench = Bench(answers, answers, answers)
    await bench.turn("a", 1, 2)
    bench.engines[0].gone.set()
    assert await bench.turn("a", 1, loads=(0, 1, 0)) == 2
    assert await bench.turn("a", 2, loads=(0, 0, 5)) == 2


async def test_an_install_frees_only_the_episodes_that_were_between_turns() -> None:
    async def installs(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        engine.version = 8
        await answers(engine, body, take)

    bench = Bench(answers, answers)
    await bench.turn("between", 1)
    bench.engines[0].script = installs
    await bench.turn("during", 1, loads=(0, 1))
    assert [await bench.turn(key, 1, loads=(1, 0)) for key in ("between", "during")] == [1, 0]


async def test_engines_that_die_under_many_short_turns_convict_none() -> None:
    async def dies_later(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        if len(engine.asked) == (100, 200, None)[engine.slot]:
            engine.incident.fatal = True
            engine.gone.set()
        await asyncio.sleep(0)
        await answers(engine, body, take)

    async def episode(seed: int) -> None:
        for turn in range(10):
            asked, key = {"max_new_tokens": 2}, str(seed // 8)
            request = GenerateRequest("r", [seed, turn], 1, asked, [seed], 60.0, affinity=key)
            [reply] = await bench.router.generate(request, prefixes=affinity.prefixes_of(request))
            assert list(reply.output_ids) == whole(seed, 2)

    bench = Bench(dies_later, dies_later, dies_later)
    await asyncio.gather(*map(episode, range(96)))
    assert [engine.gone.is_set() for engine in bench.engines] == [True, True, False]
    assert 0 < len(bench.moves) == len(bench.events.events) <= 2 * 96
    assert not bench.router._suspects


async def test_the_least_recent_prefixes_are_forgotten(monkeypatch) -> None:
    monkeypatch.setattr(affinity, "MAX_PREFIXES", 4)
    bench = Bench(answers, answers)
    for key in "abac":
        await bench.turn(key, 1, loads=(0, 1))
    assert [await bench.turn(key, 1, loads=(1, 0)) for key in "acb"] == [0, 0, 1]


# Continued ------------------------------------------------------------------------------------


async def test_another_engine_goes_on_from_what_was_told() -> None:
    async def dies(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 1)
        say(engine, body, take, 1, 0)
        say(engine, body, take, 0, 1, 5)
        raise EngineUnreachable("connection lost")

    bench = Bench(dies, answers)
    bench.engines[1].version = 8
    first, second = await bench.generate()
    assert first.output_ids == whole(1, 10)
    assert second.output_ids == whole(2, 10)
    assert (first.versions, second.versions) == ([7] * 5 + [8] * 5, [7] * 10)
    assert (first.min_version, first.max_version, first.engine) == (7, 8, "engine-1")
    [asked] = bench.engines[1].asked
    assert asked["input_ids"] == [[1, 1, *whole(1, 5)]]
    assert asked["sampling_params"] == [{"max_new_tokens": 5, "sampling_seed": 1}]
    assert bench.counts == (0, 5)
    [move] = bench.moves
    assert (move["request"], move["subject"], move["samples"], move["tokens"]) == (
        "r",
        "engine-0",
        1,
        5,
    )
    assert bench.engines[0].suspicions == ["connection lost"]
    assert [e.progress for e in bench.engines] == [3, 1]
    assert [e.in_flight for e in bench.engines] == [0, 0]


async def test_many_engines_may_have_a_part_in_a_sample() -> None:
    def part(n: int) -> Script:
        async def dies(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
            say(engine, body, take, 0, 0, n)
            raise EngineRefused(503, "overloaded")

        return dies

    bench = Bench(part(1), part(2), part(3), answers)
    [sample] = await bench.generate(n=1)
    assert sample.output_ids == whole(1, 10)
    assert bench.counts == (0, 6)
    assert [len(e.asked) for e in bench.engines] == [1, 1, 1, 1]
    assert all(not e.suspicions for e in bench.engines)  # it answered


async def test_aborted_samples_go_on_and_avoid_nobody() -> None:
    async def aborts_once(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        if len(engine.asked) > 1:
            return await answers(engine, body, take)
        say(engine, body, take, 0, 0, 4, ABORT)
        say(engine, body, take, 1, 0, 0, ABORT)

    bench = Bench(aborts_once)
    samples = await bench.generate()
    assert [s.output_ids for s in samples] == [whole(1, 10), whole(2, 10)]
    assert {s.finish_reason for s in samples} == {"length"}
    assert bench.counts == (0, 4)


async def test_aborts_that_leave_tokens_are_not_counted() -> None:
    """A long sample lives through many publishes."""

    async def aborts(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 1, ABORT)

    bench = Bench(aborts)
    [sample] = await bench.generate(n=1, max_new_tokens=2 * MAX_ABORTS)
    assert sample.output_ids == whole(1, 2 * MAX_ABORTS)
    assert bench.counts == (0, 2 * MAX_ABORTS - 1)
    with pytest.raises(RequestFailed, match=f"0 failures and {MAX_ABORTS} aborts"):
        await bench.generate(n=1, stop_regex=["END"], max_new_tokens=2 * MAX_ABORTS)


async def test_aborts_are_bounded() -> None:
    async def aborts(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 0, ABORT)

    bench = Bench(aborts)
    with pytest.raises(RequestFailed, match=f"0 failures and {MAX_ABORTS} aborts"):
        await bench.generate(n=1)


@pytest.mark.parametrize(("end", "finish"), [("stop", "stop"), ("length", "length")])
async def test_a_sample_whose_end_was_not_told_is_not_extended(end: str, finish: str) -> None:
    """SGLang looks for no end in the step in which a request is aborted."""

    async def aborts(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 4)
        if end == "length":
            say(engine, body, take, 0, 4, 10, ABORT)
            return
        last = {"output_token_logprobs": [[-0.5, EOS, None]], "completion_tokens": 5}
        meta = {"finish_reason": ABORT, "weight_version": "7", **last}
        take({"index": 0, "output_ids": [EOS], "meta_info": meta})

    bench = Bench(aborts)
    [sample] = await bench.generate(n=1)
    assert sample.finish_reason == finish
    assert sample.output_ids == (whole(1, 10) if end == "length" else [*whole(1, 4), EOS])
    assert len(bench.engines[0].asked) == 1
    assert (bench.moves, bench.counts) == ([], (0, 0))


async def test_all_told_and_the_connection_lost_is_an_answer() -> None:
    async def dies_at_the_end(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        await answers(engine, body, take)
        raise EngineUnreachable("the answer broke off")

    bench = Bench(dies_at_the_end)
    assert len(await bench.generate()) == 2
    assert len(bench.engines[0].asked) == 1


# Fenced ---------------------------------------------------------------------------------------


async def test_what_a_retired_engine_still_says_is_not_used() -> None:
    """Also not when its address has another life meanwhile: the life is what counts."""
    told = asyncio.Event()

    async def hangs(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 2)
        told.set()
        await asyncio.Event().wait()

    bench = Bench(hangs)
    asking = asyncio.create_task(bench.generate(n=1))
    await told.wait()
    [first] = bench.engines
    first.gone.set()
    second = ScriptedEngine(0, answers)
    bench.engines.append(second)
    [sample] = await asking
    assert sample.output_ids == whole(1, 10)
    [late] = first.takes
    with pytest.raises(EngineGone, match="engine-0 was retired: killed"):
        say(first, first.asked[0], late, 0, 2)
    assert sample.output_ids == whole(1, 10)
    assert (first.in_flight, first.progress, second.progress) == (0, 1, 1)
    assert bench.counts == (0, 2)


# Thrown away ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "wrong",
    [
        {"weight_version": "default"},
        {"weight_version": "6"},
        {"completion_tokens": 9},
        {"output_token_logprobs": [[float("nan"), token(1, 4), None]]},
    ],
)
async def test_an_engine_that_says_something_wrong_has_said_nothing(wrong: dict) -> None:
    async def errs(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 1, 0)
        say(engine, body, take, 0, 0, 4)
        say(engine, body, take, 0, 4, 5, **wrong)

    bench = Bench(errs, answers)
    samples = await bench.generate()
    assert {s.engine for s in samples} == {"engine-1"}
    assert bench.engines[1].asked[0]["input_ids"] == [[1, 1], [1, 1]]
    assert bench.counts == (14, 0)
    assert len(bench.engines[0].suspicions) == 1


@pytest.mark.parametrize("index", [2, -1, "0", None])
async def test_a_sample_that_nobody_asked_for(index: Any) -> None:
    async def errs(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        take({"index": index, "output_ids": [], "meta_info": {}})

    bench = Bench(errs, answers)
    assert len(await bench.generate()) == 2
    assert "was not asked for" in bench.moves[0]["cause"]


async def test_an_answer_that_leaves_a_sample_out_is_none() -> None:
    async def forgets(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0)

    bench = Bench(forgets, answers)
    assert {s.engine for s in await bench.generate()} == {"engine-1"}
    assert bench.counts == (10, 0)


async def test_what_looks_at_the_whole_output_starts_anew() -> None:
    async def dies(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 5)
        raise EngineUnreachable("connection lost")

    bench = Bench(dies, answers)
    await bench.generate(n=1, frequency_penalty=0.5)
    assert bench.engines[1].asked[0]["input_ids"] == [[1, 1]]
    assert bench.counts == (5, 0)


async def test_a_caller_that_leaves_ends_the_request() -> None:
    told, ended = asyncio.Event(), asyncio.Event()

    async def hangs(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 5)
        told.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    bench = Bench(hangs)
    asking = asyncio.create_task(bench.generate())
    await told.wait()
    asking.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asking
    await asyncio.wait_for(ended.wait(), 1)
    assert bench.counts == (5, 0)
    assert bench.engines[0].in_flight == 0


# Bounds and refusals --------------------------------------------------------------------------


async def test_tries_are_bounded_and_go_round() -> None:
    async def dies(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 1)
        raise EngineUnreachable("connection lost")

    bench = Bench(dies, dies)
    with pytest.raises(RequestFailed, match="after 4 failures and 0 aborts") as failed:
        await bench.generate(n=1)
    assert failed.value.tried
    assert sum(len(e.asked) for e in bench.engines) == 4
    assert len(bench.engines[1].asked) >= 1
    assert bench.counts == (4, 4)
    assert len(bench.moves) == 4


async def test_a_bad_request_goes_back_at_once() -> None:
    async def refuses(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        raise EngineRefused(400, "too long")

    bench = Bench(refuses, answers)
    with pytest.raises(RequestRejected, match="too long"):
        await bench.generate()
    assert not bench.engines[1].asked
    assert not bench.moves


@pytest.mark.parametrize("own_refuses", [False, True])
async def test_only_an_own_engine_rejects_a_request(own_refuses: bool) -> None:
    async def refuses(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        raise EngineRefused(400, f"says {engine.name}")

    bench = Bench(refuses, refuses, refuses if own_refuses else answers)
    for joined in bench.engines[:2]:
        joined.plan.role = EngineRole.JOINED
    if own_refuses:
        with pytest.raises(RequestRejected, match="says engine-2"):
            await bench.generate()
    else:
        assert {s.engine for s in await bench.generate()} == {"engine-2"}
    assert [len(e.asked) for e in bench.engines] == [1, 0, 1]


@pytest.mark.parametrize(
    ("role", "convicted"), [(EngineRole.ACTIVE, True), (EngineRole.JOINED, False)]
)
async def test_only_an_own_engine_convicts_one_that_gave_nan(role, convicted: bool) -> None:
    async def errs(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 4)
        say(engine, body, take, 0, 4, 5, output_token_logprobs=[[float("nan"), token(1, 4), None]])

    bench = Bench(errs, answers)
    bench.engines[1].plan.role = role
    assert [s.engine for s in await bench.generate(1)] == ["engine-1"]
    assert bench.engines[0].gone.is_set() is convicted


async def test_a_continuation_that_is_refused_starts_anew() -> None:
    """The request was good: an engine had begun to answer it."""

    async def dies(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 3)
        raise EngineUnreachable("connection lost")

    async def refuses(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        raise EngineRefused(400, "too long")

    bench = Bench(dies, refuses, answers)
    [sample] = await bench.generate(n=1)
    assert sample.output_ids == whole(1, 10)
    assert bench.engines[2].asked[0]["input_ids"] == [[1, 1]]
    assert bench.router.wasted_tokens == 3


async def test_a_traced_request_says_which_engine_worked_when() -> None:
    async def half_then_gone(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, 3)
        say(engine, body, take, 1, 0)
        raise EngineUnreachable("gone")

    async def measured(engine: ScriptedEngine, body: dict[str, Any], take: Take) -> None:
        say(engine, body, take, 0, 0, queue_time=0.25, first_token_latency=0.5)

    bench = Bench(half_then_gone, measured)
    first, second = await bench.generate(2, trace=True)
    assert [(leg[0], leg[4]) for leg in first.legs] == [("engine-0", 3), ("engine-1", 7)]
    assert [(leg[0], leg[4]) for leg in second.legs] == [("engine-0", 10)]
    (_, sent_ms, first_ms, end_ms, _, queue_ms), other = first.legs
    assert 0 <= sent_ms <= first_ms <= end_ms <= other[1] and queue_ms is None
    assert other[5] == 250.0 and other[1] <= other[2] <= other[3]
    assert "legs" in first.to_json()
    (untraced,) = await Bench(answers).generate(1)
    assert "legs" not in untraced.to_json()
