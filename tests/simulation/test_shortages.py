"""Another process takes the memory of trainers. world.py checks what is left of that."""

import math

import pytest

from simulation.plans import fields, run
from simulation.scenario import STEPS_TO_GROW, Shortage

RANKS = pytest.mark.parametrize("several_ranks", [False, True], ids=["one rank", "several ranks"])


def told(world, text):
    return [cause for cause in fields(world, "memory", "cause") if text in cause]


@RANKS
def test_three_seconds_change_no_size(several_ranks):
    world = run(shortage=Shortage(2, 3), several_ranks=several_ranks, pace_s=0.3)
    assert told(world, "trying again") and not told(world, "halving")


@RANKS
@pytest.mark.parametrize("job", [{"groups": 1, "updates": 2}, {"groups": 3}], ids=["lone", "three"])
def test_sizes_are_full_again_after_a_minute(several_ranks, job):
    steps = {"steps": 3 + STEPS_TO_GROW, "calm_steps": STEPS_TO_GROW, "save_interval": 100}
    world = run(shortage=Shortage(2, 70, groups=2), several_ranks=several_ranks, **steps, **job)
    assert told(world, "halving") and told(world, "configured size again")


def test_updates_that_fail_for_a_minute_restart_with_growing_waits():
    world = run(shortage=Shortage(2, 70, in_update=True), groups=1)
    assert 2 < len(told(world, "outside a pass")) == world.seen["shortage"] < 8


@RANKS
def test_a_lasting_shortage_is_tried_once_more_and_then_held(several_ranks):
    shortage = Shortage(2, math.inf, room=30)
    job = {"groups": 1, "steps": 16, "exit_interval": 6, "save_interval": 100}
    world = run(shortage=shortage, several_ranks=several_ranks, **job)
    assert world.jobs == 3 and len(told(world, "going back")) == 1
