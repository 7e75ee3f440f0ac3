"""A wrong engine is named, and nothing that it has sampled is trained or reported."""

from unittest.mock import AsyncMock

import numpy as np
import pytest
from episode_hosts import EpisodeJob
from rollout_parts import MEMBER, Host, Running, ScriptedServing
from waiting import until
from wrong_engines import RIGHT, Engines, train

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.journal.samples import Column, Sample
from torchtitan_rl_ft.journal.specimens import Scores, Specimen
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.rollout.serving_client import GenerationFailed
from torchtitan_rl_ft.rollout.wrong_engines import guard, probes
from torchtitan_rl_ft.rollout.wrong_engines.hearing import decide
from torchtitan_rl_ft.rollout.wrong_engines.origins import GroupOrigin, spans_of


@pytest.fixture(autouse=True)
def no_optional_probes(monkeypatch):
    monkeypatch.setattr(probes, "MAX_OPTIONAL", 0)


def named(host):
    return [(e["parts"], e["step"]) for e in host.kinds("fault")]


def contents(batches):
    return [{name: array.tolist() for name, array in b.arrays.items()} for b in batches]


async def run(folder, wrong=(), after=1, garbage=False, logprob=RIGHT, **settings):
    """The engines with the numbers `wrong` go wrong `after` that step."""
    engines = Engines(serving := ScriptedServing(), garbage)

    def strike(step):
        if step == after:
            engines.wrong = {engines.sources[i] for i in wrong}

    async with Running(host := Host(folder, serving, groups=4, **settings)):
        strike(0)
        host.ledger.live(MEMBER, host.journal.tip, "waiting_for_batch")
        host.publish()
        batches = await train(host, logprob=logprob, after_step=strike)
        assert host.journal.audit().problems == []
        return host, batches


@pytest.mark.extended
@pytest.mark.parametrize("engine", [0, 1])
@pytest.mark.parametrize("after", [0, 2])
@pytest.mark.parametrize("samples", ["trained", "skipped", "filtered"])
async def test_the_batches_are_those_of_a_healthy_job(tmp_path, engine, after, samples):
    limits = {"dynamic_sampling": samples == "filtered"}
    healthy, expected = await run(tmp_path / "healthy", limits=limits)
    host, batches = await run(tmp_path, [engine], after, samples != "trained", limits=limits)
    assert named(healthy) == [] and named(host) == [([f"engine-{engine}"], after + 1)]
    assert contents(batches) == contents(expected)


@pytest.mark.parametrize("after", [0, 1, 3])
async def test_an_evaluation_is_repeated_before_it_is_recorded(tmp_path, after):
    settings = {"eval_prompts": 6, "eval_interval": 1, "garbage": True}
    healthy, _ = await run(tmp_path / "healthy", **settings)
    host, _ = await run(tmp_path, [1], after, **settings)
    assert [parts for parts, _ in named(host)] == [["engine-1"]]
    assert host.kinds("eval") == healthy.kinds("eval") and len(host.kinds("eval")) == 4


@pytest.mark.parametrize("garbage", [False, True])
async def test_async_mode_trains_none_of_its_samples(tmp_path, garbage):
    host, batches = await run(tmp_path, [0], 2, garbage, mode="async", max_policy_age=2, steps=8)
    assert [parts for parts, _ in named(host)] == [["engine-0"]]
    assert [b.arrays["logprobs"].min() for b in batches] == [RIGHT] * 8


def verdicts(host):
    return [(*e["parts"], e["verdict"]) for e in host.kinds("fault")]


def passes_every_test(engines, serving, then=lambda: None):
    async def examine(request):
        then()
        right = Engines(ScriptedServing())
        right.sources = engines.sources
        return await right.examine(request)

    serving.examine = examine


@pytest.mark.parametrize("fate", ["recovers", "is killed", "is wrong under load"])
async def test_an_engine_that_fails_no_test_stays_unless_it_errs_again(tmp_path, fate):
    def at_the_test():
        if fate == "recovers":
            engines.wrong = set()
        elif fate == "is killed":
            engines.sources = ["engine-1@a"]

    _, expected = await run(tmp_path / "healthy")
    engines = Engines(serving := ScriptedServing())
    engines.wrong, again = {"engine-0@a"}, fate == "is wrong under load"
    passes_every_test(engines, serving, at_the_test)
    async with Running(host := Host(tmp_path, serving, groups=4)):
        host.publish()
        assert contents(await train(host)) == contents(expected)
    kinds = ["transient_error", *["persistent_error"] * again]
    assert verdicts(host) == [("engine-0", kind) for kind in kinds]
    assert ("engine-0@aa" in engines.sources) == again


def with_outliers(serving):
    """The last token of each of engine-0's samples is far off, every time."""

    async def generate(request, on_chunks):
        for sample in (samples := await engines.generate(request, on_chunks)):
            sample.logprobs[-1] -= 13 * (sample.sources[0][2] == "engine-0@a")
        return samples

    engines = Engines(serving)
    serving.generate = generate
    return engines


@pytest.mark.parametrize("evaluation", [{}, {"eval_prompts": 4, "eval_interval": 1}])
async def test_odd_samples_are_repeated_once_in_few_steps_and_name_nobody(tmp_path, evaluation):
    engines = with_outliers(serving := ScriptedServing())
    async with Running(host := Host(tmp_path, serving, groups=4, steps=5, **evaluation)):
        host.publish()
        assert len(await train(host, diluted=True)) == 5 and host.journal.audit().ok
    assert [e["step"] for e in host.kinds("discard")] == [0, 1, 2]
    assert named(host) == [] and engines.sources == ["engine-0@a", "engine-1@a"]


async def test_one_sample_that_is_wrong_on_every_engine_replaces_none(tmp_path):
    async def generate(request, on_chunks):
        samples = await engines.generate(request, on_chunks)
        if request.input_ids == serving.requests[0].input_ids:
            for sample in samples:
                sample.output_ids, sample.logprobs = samples[1].output_ids, Column("f", [-9] * 3)
        return samples

    engines = Engines(serving := ScriptedServing())
    serving.generate = generate
    async with Running(host := Host(tmp_path, serving, groups=2, steps=1)):
        host.publish()
        assert len(await train(host, diluted=True)) == len(host.kinds("discard")) == 1
    assert engines.sources == ["engine-0@a", "engine-1@a"]


async def test_odd_samples_cost_no_episode_that_cannot_be_repeated(tmp_path):
    job = EpisodeJob(tmp_path, environment__recovery="abandon")
    with_outliers(job.model)
    async with job.running() as host:
        (batch,) = await train(host, diluted=True)
        assert named(host) == [] and host.context.metrics.cleared_refusals == 1
    assert set(batch.arrays["group_ids"]) == {1}


@pytest.mark.parametrize(("count", "cause"), [(1, "engines"), (2, "engines"), (2, "trainer")])
async def test_a_gap_that_no_engine_explains_stops_the_job_untrained(tmp_path, count, cause):
    _, expected = await run(tmp_path / "healthy")
    engines = Engines(serving := ScriptedServing())
    sources = engines.sources = engines.sources[:count]

    def strike(step):
        engines.wrong = set(sources) if cause == "engines" else set()

    async with Running(host := Host(tmp_path, serving, groups=4)) as loop:
        host.publish()
        first = await train(host, until=lambda: host.journal.tip.step, after_step=strike)
        assert not await train(host, until=loop.done, logprob=RIGHT - 2 * (cause == "trainer"))
        with pytest.raises(
            ConfigError, match=r"step 2 is not trained: .* by 2 on .*coarser dtype.*_tolerance"
        ):
            await loop
        assert named(host) == [([], 2)] and engines.sources == sources

    engines.wrong = set()  # the user has corrected it, and resumes
    async with Running(host := Host(tmp_path, serving, groups=4)):
        assert contents(first + await train(host)) == contents(expected)
        assert host.journal.audit().ok


@pytest.mark.parametrize("lasts", [False, True])
async def test_age_does_not_excuse_a_gross_gap(tmp_path, lasts):
    engines = Engines(serving := ScriptedServing())
    engines.sources = ["engine-0@a"]
    host = Host(tmp_path, serving, mode="async", max_policy_age=2, steps=8)
    async with Running(host) as loop:
        host.publish()
        await until(lambda: len(host.journal.plan) > 1)
        batches = await train(host, until=lambda: host.journal.tip.step)
        engines.wrong = engines.sources * lasts
        assert not await train(host, until=lambda: named(host), logprob=RIGHT - 2)
        assert "lower rl.max_policy_age" in host.kinds("fault")[0]["cause"]
        batches += await train(host, until=loop.done)
        if lasts:
            with pytest.raises(ConfigError, match="also with new samples"):
                await loop
    assert len(batches) == (1 if lasts else 8)


async def test_a_lone_engines_passing_fault_costs_only_the_samples(tmp_path):
    _, expected = await run(tmp_path / "healthy")
    engines = Engines(serving := ScriptedServing())
    engines.sources = engines.wrong = ["engine-0@a"]
    async with Running(host := Host(tmp_path, serving, groups=4)):
        host.publish()
        assert not await train(host, until=lambda: named(host))
        engines.wrong = []
        assert contents(await train(host)) == contents(expected)
    assert verdicts(host) == [("undecided",)] and engines.sources == ["engine-0@a"]


@pytest.mark.parametrize("excuse", ["age", "replay", "semi-sync"])
async def test_other_weights_excuse_the_gap_of_a_batch(tmp_path, monkeypatch, excuse):
    if excuse == "age":
        monkeypatch.setattr(guard.EngineGuard, "_is_fresh", lambda *_: False)
    elif excuse == "replay":
        monkeypatch.setattr(Journal, "is_replayed", lambda *_: True)
    else:
        monkeypatch.setattr(guard, "in_windows", lambda _: True)
    host, batches = await run(tmp_path, logprob=-1.0)
    assert named(host) == [] and len(batches) == 3


async def test_false_alarms_do_not_excuse_a_gross_error(tmp_path, monkeypatch):
    monkeypatch.setattr(guard.EngineGuard, "_is_fresh", lambda *_: False)
    engines = Engines(serving := ScriptedServing())
    engines.wrong = {"engine-0@a"}
    serving.examine = Engines(ScriptedServing()).examine  # so far, age explains the gap
    async with Running(host := Host(tmp_path, serving, groups=4, steps=5)):
        host.publish()
        batches = await train(host, until=lambda: host.journal.tip.step == 4)
        assert [b.meta["logprob_diff/cleared_refusals"] for b in batches] == [0, 1, 1, 1]
        serving.examine = engines.examine
        await train(host)
        assert named(host) == [(["engine-0"], 5)]


async def test_a_hearing_that_fails_gets_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(Engines, "examine", AsyncMock(side_effect=GenerationFailed))
    engines = Engines(serving := ScriptedServing())
    engines.wrong = {"engine-0@a"}
    async with Running(host := Host(tmp_path, serving, groups=4, steps=1)):
        host.publish()
        await train(host, diluted=True)
    assert [e["step"] for e in host.kinds("warn") if "unchecked" in e["cause"]] == [1]


async def test_a_verdict_survives_the_loss_of_serving_and_of_rollout(tmp_path):
    _, expected = await run(tmp_path / "healthy")
    engines = Engines(serving := ScriptedServing())
    engines.wrong, engines.down = {"engine-0@a"}, True
    async with Running(host := Host(tmp_path, serving, groups=4)):
        host.publish()
        assert await train(host, until=lambda: named(host)) == []
    engines.down = False
    async with Running(host := Host(tmp_path, serving, groups=4)):
        assert contents(await train(host)) == contents(expected)
        assert named(host) == [] and host.journal.audit().ok


@pytest.mark.parametrize(("recovery", "group"), [("replay", 1), ("abandon", 2)])
async def test_episodes_are_played_again_only_if_their_calls_may_repeat(tmp_path, recovery, group):
    job = EpisodeJob(tmp_path, environment__recovery=recovery)
    Engines(job.model).wrong = {"engine-0@a"}  # it answers some turns of each episode
    async with job.running() as host:
        (batch,) = await train(host)
        assert named(host) == [(["engine-0"], 1)] and host.journal.audit().ok
        assert sum(host.journal.counts()["dropped"].values()) == group - 1
    assert set(batch.arrays["group_ids"]) == {group} and batch.arrays["logprobs"].min() == RIGHT


def test_spans_end_at_observations_and_where_a_sample_moved():
    versions = [1, 1, 2, 2, -1, -1, 2, 2, 2]
    sample = Sample([0] * 9, [0] * 9, versions, sources=[(0, 2, "a"), (2, 4, "b"), (7, 9, "a")])
    assert [(s.start, s.end, s.source, s.version) for s in spans_of(sample, 10)] == [
        (10, 12, "a", 1),
        (12, 14, "b", 1),
        (16, 17, "", 2),
        (17, 19, "a", 2),
    ]


@pytest.mark.parametrize(
    ("groups", "fresh", "tokens", "wrong"),
    [  # each trainer group's gaps: of a's samples, of a now, and of b now
        ([(2, 2, 0.01)], False, 64, {"a"}),
        ([(2, 0.01, 0.01)], True, 64, set()),  # it was wrong for a while
        ([(2, 0.01, 0.01)], False, 64, set()),  # age
        ([(2, 2, 2)], True, 64, set()),  # the prompt, the model or the trainer
        ([(0.3, 0.3, 0.15)], True, 64, set()),
        ([(0.5, 0.01, 0.01)], True, 3, set()),  # a few tokens scatter
        ([(2, 2, 0.01), (0.01, 0.01, 0.01)], True, 64, set()),  # the groups contradict each other
        ([(2, 2, 0.01), (3, 3, 3)], True, 64, {"a"}),  # a wrong group protects no engine
    ],
)
def test_the_verdict(groups, fresh, tokens, wrong):
    now = [Specimen(source, [], [], 1.0) for source in "ab"]
    answers = [Scores(np.outer(gaps, np.ones(tokens)).tolist(), 0.2) for gaps in groups]
    assert set(decide([Specimen("a", [], [], 1.0, fresh=fresh)], now, answers).wrong) == wrong


def test_probes_are_needed_for_unseen_engines_and_otherwise_keep_to_their_time(monkeypatch):
    def flat(source, reward):
        return GroupOrigin([], [], [Specimen(source, [], [], 1.0)], [reward, reward], 0.0)

    monkeypatch.setattr(probes, "MAX_OPTIONAL", 16)
    now_s = 0.0
    chooser = probes.BatchProbes(True, lambda: now_s)
    groups = [GroupOrigin([], ["a"], [], [0, 1], 0.0), flat("c", 1), flat("a", 0), flat("b", 0)]
    chooser.charge(1, 1.0)
    assert [s.source for s in chooser.choose(groups)] == ["b"]
    now_s = 3 / probes.TIME_SHARE
    assert [s.source for s in chooser.choose(groups)] == ["b", "a"]
