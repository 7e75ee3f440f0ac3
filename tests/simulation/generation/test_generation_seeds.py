"""Seeded jobs under random, overlapping faults. oracle.py says what must hold."""

import functools
from collections import Counter

import pytest

from simulation.generation.scenario import KINDS, STOP, Scenario
from simulation.generation.world import World

SEEDS = range(25)


@functools.cache
def survive(seed):
    """Returns how often each thing happened."""
    try:
        return World(Scenario.of(seed)).run().seen
    except Exception as error:
        error.add_note(f"`python tests/simulation generation {seed}` repeats this")
        raise


@pytest.mark.parametrize("seed", SEEDS)
def test_each_sample_is_generated_once_with_the_tokens_of_one_engine(seed):
    assert survive(seed)["commit"] > 0


@pytest.mark.timeout(600)
def test_the_seeds_provoke_what_they_claim():
    seen = sum(map(survive, SEEDS), Counter())
    placement = "split", "running move", "queued move", "left a stall"
    effects = "full cache", "refused_requests", "continued_tokens", "several versions", "supersede"
    effects += ("continued with records",)
    assert [what for what in (*KINDS, *placement, *effects) if not seen[what]] == []
    jobs = [Scenario.of(seed) for seed in SEEDS if survive(seed)["moved_samples"]]
    assert {job.mode for job in jobs} == {"sync", "semi_async", "async"}
    assert {job.pause_mode for job in jobs} == {"retract", "in_place", "abort"}
    features = "eval_interval", "episodes", "stop", "penalties", "partial_tokens", "kinds"
    for feature in (*features, "records"):
        assert {bool(getattr(job, feature)) for job in jobs} == {False, True}, feature


def test_a_sync_job_has_the_samples_of_one_without_moves_or_faults():
    kinds = tuple(kind for kind in KINDS if kind != "rewind")  # a replay gives other weights
    calm = World(Scenario(seed=1, stop=STOP, engines=1)).run()
    struck = World(Scenario(seed=1, stop=STOP, kinds=kinds)).run()
    assert struck.seen["moved_samples"] and struck.faults.killed
    assert struck.oracle.trained == calm.oracle.trained


def test_a_seed_repeats_every_event():
    scenario = Scenario(seed=1, mode="async", max_age=1, episodes=True, kinds=KINDS, records=True)
    assert World(scenario).run().story() == World(scenario).run().story()


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(len(SEEDS), 1000))
def test_many_seeds(seed):
    assert survive(seed)["commit"] > 0
