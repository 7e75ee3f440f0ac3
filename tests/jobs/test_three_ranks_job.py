"""Two replica groups of three ranks, with the settings of a GPU job. Three does not divide the
model's width, so the ranks hold shards of different sizes."""

import pytest
from job_run import FAKES, WAIT_S, Job
from lost_groups import lost_groups

from torchtitan_rl_ft.chaos import faults
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest

pytestmark = pytest.mark.extended

STEPS, GROUPS = 6, 3
KEYS = f"""
    --fault_tolerance.ranks_per_group 3 --parallelism.data_parallel_shard_degree 3
    --fault_tolerance.min_replica_size 2 --recovery.replica_hash_interval 1
    --fault_tolerance.process_group_timeout_ms 15000 --fault_tolerance.heartbeat_timeout_ms 5000
    --training.mixed_precision_param bfloat16 --activation_checkpoint.mode full
    --checkpoint.async_mode async --rollout.engines 1 --rollout.engine_args=--dtype=bfloat16
    --training.steps {STEPS} --rl.groups_per_step {GROUPS} --rollout.max_response_tokens 12
    --rl.data_source gated_task:Numbers --rl.reward gated_task:reward --rl.reward_concurrency 256
    --rl.reward_timeout_s {WAIT_S} --rl.eval_prompts 0
"""


@pytest.mark.timeout(400)
def test_a_killed_group_heals_uneven_shards_and_the_engine_gets_exact_weights(tmp_path):
    run, gate = tmp_path / "run", tmp_path / "gate"
    with Job(run) as job:
        job.env["GATE"] = str(gate)
        job.import_from(FAKES)
        gate.write_bytes(bytes(3 * GROUPS + 1))
        job.start(*KEYS.split())
        job.wait_event(Kind.ACCEPT, 3 * GROUPS + 1)  # step 3 is served, and in no checkpoint
        assert faults.kill(job.process_of("trainer-1"), whole_tree=True)
        job.wait_event(Kind.SPAWN, 2, subject="trainer-1")
        gate.write_bytes(bytes((STEPS + 1) * GROUPS))
        assert job.end() == 0, job.story()

        assert (job.attempts("trainer-0"), job.attempts("trainer-1")) == (1, 2)
        # A group whose hashes differed at any later step would have healed again.
        heals = {(e.name.partition(".")[0], e.step) for e in job.events(Kind.HEAL) if e.step}
        assert heals == {("trainer-1", 3)}
        audit = job.audit()
        assert audit.problems == [] and audit.superseded == 0 and lost_groups(job.folder) == {}
        assert [commit.participants for commit in audit.history] == [2] * STEPS
        assert [e.data["proof"] for e in job.events(Kind.INSTALL)] == ["exact"] * (STEPS + 1)
    export_checkpoint(run, tmp_path / "out")
    saved, published, initial = (
        checkpoint_manifest(folder).model_digest
        for folder in (tmp_path / "out", run / "export", run / "model")
    )
    assert saved == published != initial
