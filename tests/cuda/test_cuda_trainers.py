"""Real trainers on null GPUs that compute, with NCCL within and between their groups."""

import pytest
from moe_models import make_moe
from null_gpu import computing
from trainer_run import TrainerRun, assert_each_step_once

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

GUARDS = {
    "recovery__replica_hash_interval": 1,
    "recovery__check_for_large_grads": True,
    "recovery__anomaly_warmup_steps": 1,
    "recovery__anomaly_factor": 1.0001,  # so that anomalies are reported
}
SYNC = {
    "ranks": 2,
    "rl__kl_coef": 0.1,
    "rollout__weight_transport": "memory",
    "recovery__rerun_mode": "validate_results",
    "rollout__save_debug_train_data": "dumps/{rollout_id}.pt",
}
STREAMED = {
    "fault_tolerance__semi_sync_method": "diloco",
    "fault_tolerance__sync_steps": 4,
    "fault_tolerance__num_fragments": 2,
    "fault_tolerance__fragment_sync_delay": 1,
    "fault_tolerance__should_quantize": True,
    "checkpoint__async_mode": "async",
}


def commits(run: TrainerRun, participants: int) -> None:
    seen = len(run.metrics())

    def done() -> bool:
        ranks = [rank for processes in run.processes.values() for rank in processes]
        assert all(rank.poll() is None for rank in ranks), run.logs()
        return [m["participants"] for m in run.metrics()[seen:][-2:]] == [participants] * 2

    run.wait_for(done, f"two commits of {participants} groups", 150)


def two_groups(folder, keys) -> TrainerRun:
    keys = GUARDS | keys | {"checkpoint__interval": 2, "fault_tolerance__process_group": "nccl"}
    run = TrainerRun(folder, steps=1000, groups=2, forked=True, **keys)
    run.env |= computing.environment()
    return run


@pytest.mark.parametrize("keys", [SYNC, STREAMED], ids=["sync", "semi_sync"])
def test_groups_train_publish_heal_save_and_restore_on_the_device(tmp_path, keys):
    with two_groups(tmp_path / "run", keys) as run:
        run.start("host", "lighthouse", "trainer-0")
        commits(run, 1)
        run.start("trainer-1")
        commits(run, 2)
        run.kill_near(1, "allreduce")
        commits(run, 1)
        assert run.events("heal") and run.events("refuse")
        assert "publish" in {e["phase"] for e in run.events("phase")}
        assert_each_step_once(run)
        for step, healed in run.probe(1).items():  # semi-sync groups' inner optimizers differ
            assert all(healed[part] == run.probe(0)[step][part] for part in ("parameters", "outer"))

        run.wait_for(lambda: run.events("checkpoint"), "a checkpoint")
        run.kill("trainer-0")
        held = len(run.probes(1))
        run.start("trainer-1")
        run.wait_for(lambda: len(run.probes(1)) > held, "a step after the restore", 60)
        assert run.events("restore") and not run.events("fault")
        assert {line["device"] for g in (0, 1) for line in run.probes(g)} == {"cuda"}


def assert_heals(folder, keys):
    with two_groups(folder, keys) as run:
        run.start("host", "lighthouse", "trainer-0")
        commits(run, 1)
        run.start("trainer-1")
        commits(run, 2)
        first, healed = run.probe(0), run.probe(1)
        step = max(first.keys() & healed.keys())
        assert healed[step]["parameters"] == first[step]["parameters"] != first[1]["parameters"]


def test_a_group_heals_its_adapter(tmp_path):
    assert_heals(tmp_path, SYNC | {"lora__rank": 3})


def test_a_group_heals_its_experts_under_bfloat16(tmp_path):
    keys = {"ranks": 2, "parallelism__expert_parallel_degree": 2, "model__flavor": "hf"}
    keys |= {"training__mixed_precision_param": "bfloat16"}
    assert_heals(tmp_path / "run", keys | {"model__hf_assets_path": make_moe(tmp_path / "model")})


def test_a_rank_restarts_in_its_process_while_another_waits_in_a_collective(tmp_path):
    keys = {"ranks": 2, "launched": True, "recovery__inprocess_restart": True}
    with two_groups(tmp_path, keys) as run:
        run.start("host", "lighthouse", "trainer-0")
        commits(run, 1)
        run.order(0, "forward_backward", act="raise", rank=1)
        run.wait_for(lambda: len(run.lives(0, 0)) == len(run.lives(0, 1)) == 2, "the restart")
        commits(run, 1)
        first, second = run.lives(0, 1)
        assert first["pid"] == second["pid"]
