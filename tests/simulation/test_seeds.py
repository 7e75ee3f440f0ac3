"""Seeded jobs under random, overlapping faults. world.py and oracle.py say what must hold."""

import functools
from collections import Counter

import pytest

from simulation.scenario import CHANCES, REWARDS, Scenario
from simulation.world import World

SEEDS = range(40)


@functools.cache
def survive(seed):
    """Returns how often each thing happened."""
    try:
        world = World(Scenario.of(seed)).run()
    except Exception as error:
        error.add_note(f"seed {seed} failed; `python tests/simulation {seed}` repeats it")
        raise
    details = (e.get("decision") or e.get("verdict") for e in world.events)
    return world.seen + Counter(map(str, filter(None, details)))


@pytest.mark.parametrize("seed", SEEDS)
def test_history_is_each_batch_once_with_the_weights_of_plain_training(seed):
    assert survive(seed)["commit"] > 0


@pytest.mark.timeout(600)
def test_the_seeds_provoke_what_they_claim():
    seen = sum(map(survive, SEEDS), Counter())
    recoveries = "heal", "idle heal", "restore", "memory_snapshot", "supersede"
    answers = "wait", "drop", "stop", "transient_error", "persistent_error"
    assert [what for what in (*CHANCES, "shortage", *recoveries, *answers) if not seen[what]] == []
    jobs = [Scenario.of(seed) for seed in SEEDS]
    assert {job.groups for job in jobs} == {1, 2, 3, 4, 5}
    assert {job.updates for job in jobs} == {1, 2, 3}
    assert {job.semi_sync for job in jobs} == {None, "diloco", "local_sgd"}
    assert {job.rewards for job in jobs} == {*REWARDS}
    assert max(job.pace_s for job in jobs) >= 60


def test_a_step_that_a_thawed_group_has_replaced_is_published_again():
    warnings = World(Scenario.of(762)).run().of_kind("warn")
    assert sum(warning["cause"].startswith("deadlock") for warning in warnings) == 1


def test_a_seed_repeats_every_event():
    scenario = Scenario(seed=1, groups=3, async_saves=True, kinds=tuple(CHANCES), max_faults=12)
    first, again = World(scenario).run(), World(scenario).run()
    assert first.faults.left <= 0 and first.story() == again.story()


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(len(SEEDS), 3000))
def test_many_seeds(seed):
    assert survive(seed)["commit"] > 0
