"""Whole jobs take the CUDA path through faults, and end with an independent trainer's weights."""

import pytest
import token_rewards
from null_gpu.job import NullGpuJob
from peft_models import load, make_adapter
from reference_jobs import LIMIT
from reference_trainer import Reference
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.reports.warmth import still_cold

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

RESUMED = {"checkpoint.interval": 3, "recovery.exit_interval": 5}
TWO_GROUPS = {"fault_tolerance.min_replica_size": 2, "fault_tolerance.process_group": "nccl"}
ONE_GROUP = {"fault_tolerance.replica_groups": 1}
FSDP = {"fault_tolerance.ranks_per_group": 2}
COLOCATED, SEPARATE = ({"rollout.placement": where} for where in ("colocated", "separate"))
KEPT_BYTES = 128 << 20  # cuBLAS's workspaces, in the allocator's pages


def kill_and_resume(job):
    job.keys |= RESUMED
    job.run("kill trainer-0 at step 2", ends=ExitCode.REQUEUE)
    job.assert_whole()
    assert job.attempts("trainer-0") == 2
    job.run()
    job.assert_whole()
    assert job.step() == 6
    assert {event.step for event in job.events(Kind.CHECKPOINT)} >= {3, 5}
    assert job.events(Kind.RESTORE)[-1].step == 5
    assert job.failures() == ["trainer-0"]
    assert not job.audit().problems
    if job.keys["rollout.placement"] == "colocated":
        kept = [e.data["reserved_bytes"] for e in job.events(Kind.MEMORY) if e.data.get("bytes")]
        assert len(kept) >= 5 and max(kept) <= KEPT_BYTES


def used_a_snapshot(job):
    return any(e.phase == "restored" and e.step for e in job.events(Kind.MEMORY_SNAPSHOT))


def test_a_killed_group_heals_and_the_run_resumes(tmp_path):
    with NullGpuJob(tmp_path, TWO_GROUPS | COLOCATED | FSDP, gpus=4) as job:
        kill_and_resume(job)
    assert [row["step"] for row in job.metrics()] == [1, 2, 3, 4, 5, 6]
    assert any(e.name == "trainer-0" and 2 <= e.step < 5 for e in job.events(Kind.HEAL))
    assert job.distance_from_reference() < LIMIT


FEATURES = {
    "tensor_parallel": ONE_GROUP | FSDP | COLOCATED | {"parallelism.tensor_parallel_degree": 2},
    "context_parallel": {
        **ONE_GROUP,
        **FSDP,
        "parallelism.context_parallel_degree": 2,
        "activation_checkpoint.mode": "full",
        "checkpoint.async_mode": "async_with_pinned_mem",
    },
    "gloo_and_a_standby": {
        **TWO_GROUPS,
        "fault_tolerance.process_group": "gloo",
        "recovery.standby": "spare",
        "rl.kl_coef": 0.1,
        "rl.entropy_coef": 0.01,
    },
    "cpu_offload": {
        **TWO_GROUPS,
        **COLOCATED,
        "fault_tolerance.process_group": "gloo",
        "training.enable_cpu_offload": True,
    },
    "fsdp_cpu_offload": {
        **ONE_GROUP,
        **FSDP,
        "fault_tolerance.process_group": "gloo",
        "training.enable_cpu_offload": True,
    },
}


@pytest.mark.parametrize("keys", FEATURES.values(), ids=FEATURES)
def test_a_kill_leaves_no_trace_with(tmp_path, keys):
    gpus = 2 if COLOCATED.items() <= keys.items() else 4
    with NullGpuJob(tmp_path, keys | {"training.steps": 4, "checkpoint.interval": 3}, gpus) as job:
        job.run("kill trainer-0 at step 2")
        job.assert_whole()
    assert job.failures() == ["trainer-0"] and (job.events(Kind.HEAL) or used_a_snapshot(job))
    assert {event.step for event in job.events(Kind.CHECKPOINT)} == {3, 4}
    assert job.distance_from_reference() < LIMIT


@pytest.mark.parametrize("keys", [{"rollout.offload": False}, FSDP], ids=["resident", "fsdp_turns"])
def test_warm_replacements_meet_a_kill_of_each_role(tmp_path, keys):
    warm = {"recovery.warm_trainers": True, "recovery.warm_engines": True, "training.steps": 500}
    gpus = keys.get("fault_tolerance.ranks_per_group", 1)
    with NullGpuJob(tmp_path, ONE_GROUP | COLOCATED | warm | keys, gpus) as job:
        job.launch()
        job.wait_step(1)
        plan = JobPlan.of(Resolved.read(job.folder.path).sections)
        job.wait_for(lambda: not still_cold(plan, ev.decode_all(job.events())), "replacements")
        for name in ("trainer-0", "engine-0"):
            job.strike(name)
            job.wait_event(Kind.SPAWN, 2, subject=name)
            job.wait_step(job.step() + 2)  # one may need only the other role
        job.wait_until_whole()
        assert job.failures() == ["trainer-0", "engine-0"] and used_a_snapshot(job)
        job.shut_down()
        assert job.end() == ExitCode.REQUEUE, job.story()
        assert not job.left(within_s=10)
    assert job.events(Kind.SPAWN, subject="trainer-0")[1].phase == "promoted"
    assert "engine-0.next" in job.events(Kind.SPAWN, subject="engine-0")[1].data["log"]
    assert not job.audit().problems


def test_a_shutdown_saves_although_it_ends_the_writer_of_pinned_memory(tmp_path):
    keys = {
        "training.steps": 500,
        "checkpoint.interval": 500,
        "checkpoint.async_mode": "async_with_pinned_mem",
        "checkpoint.enable_first_step_checkpoint": True,
    }
    with NullGpuJob(tmp_path, ONE_GROUP | FSDP | SEPARATE | keys, gpus=3) as job:
        job.launch()
        job.wait_event(Kind.CHECKPOINT, timeout_s=240)
        job.wait_step(job.step() + 2)
        job.shut_down()
        assert job.end() == ExitCode.REQUEUE, job.story()
    assert job.events(Kind.CHECKPOINT)[-1].step == job.step() > 1


class PeftReference(Reference):
    def load_model(self):
        return load(self.run / "model", self.keys["lora.adapter_path"])


@pytest.mark.ci
def test_lora_in_bfloat16_on_one_gpu_continues_from_its_snapshot_and_resumes(tmp_path):
    adapter = make_adapter(make_tiny_model(tmp_path / "model", 0), tmp_path / "adapter")
    keys = {"lora.adapter_path": str(adapter), "training.mixed_precision_param": "bfloat16"}
    keys |= {"optimizer.eps": 1e-2, "checkpoint.export_dtype": "float32"}
    with NullGpuJob(tmp_path, ONE_GROUP | COLOCATED | keys, gpus=1) as job:
        kill_and_resume(job)
    assert used_a_snapshot(job)
    trained = PeftReference(job.folder.path, job.keys, token_rewards.graded).train()
    expected = {n.replace(".default", ""): t for n, t in trained.items() if "lora_" in n}
    exported = load_weights(job.folder.path / "export_adapter")
    assert share_of_update(load_weights(adapter), expected, exported) < 0.05  # bfloat16's rounding
