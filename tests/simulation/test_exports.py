"""Faults during an export. rollout_process.py checks the weights of each one that is reported."""

import pytest

from simulation.plans import fields, flip, freeze, give_notice, rollout_away, run

MODES = [{}, {"ahead": 2}, {"updates": 2}, {"semi_sync": "diloco"}, {"colocated": True}]
FAULTS = {"freeze": freeze(40), "away": rollout_away, "notice": give_notice, "kill": "kill all"}
STEPS = [0, 2, 4, 5]


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_another_group_repeats_the_export_of_a_killed_one(mode):
    world = run(("kill", None, 3, "export"), exports=True, **mode)
    assert fields(world, "exported", "step") == STEPS and not world.rewinds


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
@pytest.mark.parametrize("step", [2, 5])
def test_an_interrupted_export_is_repeated(fault, step):
    world = run((fault, None, step + 1, "export"), exports=True)
    assert sorted(set(fields(world, "exported", "step"))) == STEPS


@pytest.mark.parametrize("groups", [1, 2])
def test_weights_that_change_during_an_export_are_not_used(groups):
    world = run((flip, None, 3, "export done"), exports=True, groups=groups, save_interval=2)
    assert fields(world, "exported", "step") == STEPS and world.of_kind("fault")
