"""torch's own CUDA allocator runs out of memory.

Uncompiled FlexAttention holds a score for each pair of tokens, so a long row fills a small GPU.
"""

import pytest
from null_gpu import computing
from null_gpu.job import NullGpuJob
from reference_jobs import LIMIT
from trainer_run import TrainerRun, steps_of

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.config.planning.engine_options import GPU_CONTEXT
from torchtitan_rl_ft.config.planning.memory import trainer_rank
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

MIB = 200
FSDP_MIB = 30  # its streams have their own pages
KEYS = {
    "training.steps": 2,
    "activation_checkpoint.mode": "none",
    "fault_tolerance.replica_groups": 1,
    "rollout.placement": "colocated",
}


def warned(job, text):
    return [event for event in job.events() if text in (event.cause or "")]


def allocator_failed(job):
    logs = job.folder.path.glob("logs/trainer-0*/*.log")
    return any("CUDA out of memory. Tried to allocate" in log.read_text() for log in logs)


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_group_halves_its_micro_batches_and_trains_the_same_weights(tmp_path, ranks):
    """Only the last rank runs out, so it has to abort the collective in which another waits."""
    keys = {"training.local_batch_size": 128, "rl.groups_per_step": 64 * ranks}
    keys |= {"fault_tolerance.ranks_per_group": ranks}
    with NullGpuJob(tmp_path, KEYS | keys, gpus=ranks) as job:
        job.env[f"NULL_GPU_MIB_{ranks - 1}"] = str(MIB + FSDP_MIB * (ranks > 1))
        job.run()
        job.assert_whole()
    assert allocator_failed(job) and "halving the micro-batch" in job.out() + job.err()
    assert (job.attempts("trainer-0") > 1) == (ranks > 1)
    assert not warned(job, "activation checkpointing") and not job.events(Kind.SUPERSEDE)
    assert job.distance_from_reference() < LIMIT


@pytest.mark.parametrize("mode", ["disabled", "async"])
def test_ranks_save_their_last_step_after_aborting_nccl(tmp_path, mode):
    keys = {"checkpoint__enable": True, "checkpoint__async_mode": mode}
    with TrainerRun(tmp_path, steps=4, groups=1, ranks=2, forked=True, **keys) as run:
        run.env |= computing.environment()
        run.order(0, "forward_backward", act="fill", rank=1, step=3)
        run.start_all()
        assert all(run.wait_exit("trainer-0")), run.logs()
        assert "CUDA out of memory" in (tmp_path / "trainer-0.1.log").read_text()
        assert [event["step"] for event in run.events("checkpoint")] == [2], run.logs()
        run.start("trainer-0")
        assert run.wait_exit("trainer-0") == [0, 0], run.logs()
        assert steps_of(run) == [1, 2, 3, 4]


def test_a_job_that_can_never_fit_tries_checkpointing_and_names_the_remedies(tmp_path):
    model = make_tiny_model(tmp_path / "model", 0, TinySpec(max_positions=4096))
    keys = {"training.seq_len": 4096, "model.hf_assets_path": str(model)}
    with NullGpuJob(tmp_path, KEYS | keys, gpus=1, mib=MIB) as job:
        job.run(ends=ExitCode.FAILED)
    assert allocator_failed(job) and warned(job, "turning on full activation checkpointing")
    (error,) = job.error_lines()
    assert "ran out of GPU memory with one sample of 4096 tokens and full activation" in error
    assert "fault_tolerance.ranks_per_group" in error
    assert job.attempts("trainer-0") <= 3 and not job.left(within_s=10)


def test_a_resident_trainer_leaves_the_engine_its_memory_even_if_it_can_never_fit(tmp_path):
    model = make_tiny_model(tmp_path / "model", 0, TinySpec(max_positions=4096))
    keys = {"training.seq_len": 4096, "model.hf_assets_path": str(model), "rollout.offload": False}
    with NullGpuJob(tmp_path, KEYS | keys, gpus=1) as job:
        planned = resolve([f"--job.config_file={job.write_keys()}"])
        engine = trainer_rank(planned, policy_size(planned), on_gpu=True).beside
        job.env["NULL_GPU_MIB"] = str(((engine + GPU_CONTEXT) >> 20) + MIB)
        job.run(ends=ExitCode.FAILED)
    assert allocator_failed(job) and warned(job, "turning on full activation checkpointing")
    (error,) = job.error_lines()
    assert "set rollout.offload = true" in error
    assert job.attempts("trainer-0") <= 3 and job.attempts("engine-0") == 1
