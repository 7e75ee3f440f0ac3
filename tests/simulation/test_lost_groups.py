"""What the loss of a process or a connection costs. world.py checks that the result is right."""

import pytest
import torch

from simulation.plans import computed, fields, first_of, freeze, give_notice, rollout_away, run
from torchtitan_rl_ft.trainer.errors import NumericStop, PassTooLarge
from torchtitan_rl_ft.trainer.step.attempt import RECALLED

MODES = [{}, {"updates": 2}, {"semi_sync": "diloco"}, {"colocated": True}]


def kill_for(seconds):
    def strike(process):
        process.world.restart_s = seconds, seconds
        process.kill()

    return strike


@pytest.mark.parametrize("mode", MODES, ids=str)
@pytest.mark.parametrize("point", ["pass", "sum"])
def test_nobody_waits_for_a_process_that_never_ends(mode, point):
    world = run(("kill that never ends", 1, 2, point), groups=3, **mode)
    assert not world.seen["sum timed out"] and not world.rewinds
    assert fields(world, "commit", "participants")[1] == 2 and len(world.processes) == 4


def stall(seconds):
    def strike(process):
        process.world.faults.delayed = True
        process.world.faults.stall(process, seconds)

    return strike


@pytest.mark.parametrize("mode", MODES[:3], ids=str)
@pytest.mark.parametrize("groups", [2, 3])
def test_the_others_train_while_a_group_stalls_and_it_returns_without_a_restart(mode, groups):
    patient = {"fault_tolerance.process_group_timeout_ms": 240_000}
    world = run((stall(60), 1, 2, "pass"), groups=groups, keys=patient, **mode)
    assert fields(world, "commit", "participants") == [groups, *[groups - 1] * 2, groups, groups]
    first, second = fields(world, "commit", "s")[:2]
    assert second - first < 60 and not world.seen["sum timed out"]
    assert len(world.processes) == groups and not world.rewinds


@pytest.mark.parametrize("seconds", [3.1, 4, 5, 7, 60])
def test_a_stall_changes_no_bit_whenever_it_ends(seconds):
    calm, stalled = run(rows=2), run((stall(seconds), 0, 2, "pass"), rows=2)
    assert stalled.seen["set aside"] == 1 and len(stalled.processes) == 2
    assert torch.equal(calm.served.weights, stalled.served.weights)


def test_a_process_that_never_ends_keeps_no_step_from_being_saved():
    world = run(("kill that never ends", None, 4, "save"), groups=2)
    assert 3 in fields(world, "checkpoint", "step")


def test_survivors_keep_their_gradients_and_divide_the_lost_share():
    world = run((kill_for(30), 2, 2, "pass"), groups=3)
    own, other = (computed(first_of(world, slot), 2) for slot in (0, 1))
    assert sorted(own + other) == [*range(12)] and abs(len(own) - len(other)) <= 4
    assert fields(world, "refuse", "failing") == [["trainer-2"]] * 2
    assert all("RuntimeError: " in cause for cause in fields(world, "refuse", "cause"))
    assert first_of(world, 0).trail.count((2, "quorum", "batch")) == 1


@pytest.mark.parametrize(
    "scenario",
    [{"colocated": True}, {"keys": {"recovery.rerun_mode": "report_stats"}}],
    ids=str,
)
def test_where_gradients_cannot_be_kept_they_are_computed_again(scenario):
    world = run((kill_for(30), 1, 2, "pass"), **scenario)
    retried = [sample for step, sample in first_of(world, 0).passes if step == 2]
    assert len(retried) > 12 and sorted(retried[-12:]) == [*range(12)]


@pytest.mark.parametrize("mode", MODES[:2], ids=str)
def test_the_loss_of_one_of_two_groups_changes_no_bit(mode):
    calm, faulty = run(rows=2, **mode), run((kill_for(60), 0, 2, "pass"), rows=2, **mode)
    assert fields(faulty, "commit", "participants") == [2, 1, 1, 2, 2]
    assert torch.equal(calm.served.weights, faulty.served.weights)


@pytest.mark.parametrize("mode", MODES[:2], ids=str)
def test_a_replacement_takes_its_share_back_in_a_long_step(mode):
    def small_rows(process):
        process.model.batcher.limit = 1

    faults = [(small_rows, slot, 1, "origins") for slot in (0, 1)]
    world = run(*faults, (kill_for(5), 1, 2, "pass"), pace_s=10, steps=4, **mode)
    assert [cause.endswith(RECALLED) for cause in fields(world, "refuse", "cause")] == [True]
    assert fields(world, "commit", "participants") == [2] * 4
    assert len(computed(first_of(world, 0), 2)) <= 9


def test_a_replacement_heals_while_the_others_wait_and_loads_nothing():
    world = run((kill_for(2), 1, 3, "next"), generation=9)
    assert world.seen["idle heal"] == world.seen["heal"] == 1
    assert "load" not in {at for *_, at in world.processes[-1].trail}


def test_a_restored_group_knows_its_usual_gradient_norm():
    usual = []

    def note(process):
        usual.append(process.loop.guards.rerun.scale.usual)

    run((note, 0, 3, "begin"), ("kill", 0, 3, "begin"), (note, 0, 3, "batch"), groups=1)
    assert usual[0] == usual[1] > 0


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_a_lone_group_continues_from_its_snapshot(mode):
    world = run(("kill", 0, 3, "pass"), groups=1, **mode)
    assert fields(world, "memory_snapshot", "step") == [2] and not world.rewinds


def test_a_save_that_a_kill_has_prevented_is_made_from_the_snapshot():
    world = run(("kill", 0, 3, "duty"), groups=1, save_interval=2)
    assert fields(world, "checkpoint", "step") == [2, 4, 5]


@pytest.mark.parametrize("colocated", [False, True])
@pytest.mark.parametrize("duty", ["save", "publish"])
def test_a_waiting_group_takes_over_a_lost_duty(duty, colocated):
    world = run((kill_for(30), None, 4, duty), colocated=colocated)
    assert fields(world, "checkpoint", "step") == [3, 5]
    assert fields(world, "served", "step") == [*range(6)]


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_after_the_loss_of_all_groups_the_steps_since_the_checkpoint_are_replayed(mode):
    world = run(("kill all", 0, 4, "pass"), save_interval=2, steps=6, **mode)
    assert fields(world, "commit", "step") == [1, 2, 3, 3, 4, 5, 6]


@pytest.mark.parametrize("seed", range(3))
def test_a_torn_checkpoint_is_passed_over(seed):
    faults = ("torn checkpoint", None, 3), ("kill all", 0, 3, "pass")
    world = run(*faults, save_interval=1, seed=seed)
    assert fields(world, "commit", "step") == [1, 2, 2, 3, 4, 5]


def test_a_joiner_whose_donor_is_lost_loads_the_initial_weights_after_all():
    world = run(("kill", 1, 3, "sum"), ("hang", 0, 3, "pass"), save_interval=9)
    assert fields(world, "supersede", "to_step") == [0]


@pytest.mark.parametrize("at", ["compare", "committed"])
def test_a_commit_that_the_ledger_has_missed_is_adopted(at):
    world = run((rollout_away, 0, 3, at), groups=1)
    assert world.seen["adopted commit"] == 1 and len(world.processes) == 1
    assert [at for step, _, at in world.processes[0].trail if step == 3].count("committed") == (
        at == "committed"
    )


@pytest.mark.parametrize("at", ["begin", "batch"])
def test_a_group_that_wakes_after_its_batch_was_freed_needs_no_restart(at):
    world = run((freeze(30), 1, 2, at), save_interval=1, steps=10)
    assert len(world.processes) == 2 and fields(world, "commit", "participants")[-1] == 2


@pytest.mark.parametrize("mode", MODES[:3], ids=str)
def test_a_group_that_wakes_after_the_run_went_back_to_its_start_joins_it(mode):
    def die(process):
        process.world.faults.plan(die_in_the_replay, slot=0, step=1, at="sum")
        process.kill()

    def die_in_the_replay(process):
        process.world.lighthouse.keys.min_replica_size = 2
        process.kill()

    world = run((freeze(50), 1, 3, "next"), (die, 0, 3, "sum"), save_interval=9, **mode)
    assert fields(world, "supersede", "to_step") == [0]
    assert first_of(world, 1).end.outcome == "done" and world.seen["refuse"] <= 2


@pytest.mark.parametrize("mode", MODES, ids=str)
def test_a_preempted_job_gives_up_its_sum_and_saves_the_last_step(mode):
    faults = (lambda slow: slow.sleep(6), 1, 3, "origins"), (give_notice, 0, 3, "sum")
    world = run(*faults, save_interval=9, **mode)
    assert fields(world, "checkpoint", "step") == [2, 5] and not world.seen["refuse"]
    assert all(process.model.model[1].bias.grad is None for process in world.processes)


def test_a_preempted_group_does_not_move_its_state_off_the_device():
    world = run((give_notice, 0, 3, "publish"), groups=1, colocated=True)
    assert "take" not in {at for step, _, at in world.processes[0].trail if step == 3}


def test_updates_that_a_preemption_cuts_short_are_undone_before_the_save():
    world = run((give_notice, 0, 2, "update"), groups=1, updates=2, save_interval=9)
    assert fields(world, "checkpoint", "step") == [1, 5]


def test_a_preempted_lone_group_runs_no_further_pass():
    world = run((give_notice, 0, 2, "pass"), groups=1, rows=2)
    assert len(computed(world.processes[0], 2)) < 12 and not world.seen["refuse"]
    assert fields(world, "stop", "step") == [1]
    assert world.processes[0].model.model[1].bias.grad is None


def test_a_group_that_leaves_saves_nothing_and_delays_nobody():
    world = run(("leave", 1, 2, "pass"), save_interval=9)
    assert fields(world, "checkpoint", "step") == [5] and not world.seen["refuse"]
    assert first_of(world, 1).group.model.left_s is not None


@pytest.mark.parametrize("mode", MODES, ids=str)
@pytest.mark.parametrize("error", [PassTooLarge("", True), torch.OutOfMemoryError("out of memory")])
def test_a_group_that_lacks_memory_saves_its_last_commit(mode, error):
    def fail(process):
        raise error

    world = run((fail, 0, 3, "pass done"), groups=1, snapshots=False, save_interval=9, **mode)
    intact = "semi_sync" not in mode or isinstance(error, PassTooLarge)
    assert fields(world, "checkpoint", "step") == [2] * intact + [5]
    end = world.processes[0].end
    assert end is error if isinstance(error, PassTooLarge) else "outside a pass" in str(end)
    assert end.adapted and world.processes[0].group.model.left_s


def test_a_half_applied_update_is_not_saved():
    keys = {"recovery.check_replica_state": False}
    world = run(("update out of memory", 0, 3), groups=1, save_interval=9, keys=keys)
    assert fields(world, "checkpoint", "step") == [5]


@pytest.mark.parametrize("colocated", [False, True])
def test_a_group_that_loses_the_ledger_saves_without_it(colocated):
    world = run((rollout_away, 0, 3, "begin"), groups=1, snapshots=False, colocated=colocated)
    assert fields(world, "restore", "step") == [2] and not world.rewinds


def test_a_failed_run_is_saved():
    def fail(process):
        process.world.rollout.ledger.set_outcome("failed", "no prompts")

    world = run((fail, 0, 3, "next"), outcome="failed", groups=1, colocated=True)
    assert fields(world, "checkpoint", "step") == [2]


def test_a_batch_that_nobody_can_train_stops_the_run_with_its_last_step_saved():
    keys = {"recovery.drop_non_finite_batches": False}
    world = run(("poisoned batch", None, 3), outcome="failed", keys=keys)
    assert any(isinstance(process.end, NumericStop) for process in world.processes)
    assert fields(world, "checkpoint", "step") == [2]
    assert "are not finite (gradient norm" in fields(world, "refuse", "cause")[-1]


def test_a_second_writer_of_a_step_does_not_spoil_its_only_checkpoint():
    def save_again(process):
        process.checkpointer._coordinator.claim = lambda: True
        process.world.faults.plan("kill", at="save done")
        process.loop.saver.save_now()

    world = run((save_again, 0, 4, "begin"), groups=1, snapshots=False)
    assert fields(world, "restore", "step") == [3]
