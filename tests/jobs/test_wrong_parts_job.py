"""Parts of a real job compute wrong results. That leaves no trace in the model or its evaluations,
or the job stops."""

import json

import pytest
from gated_job import GatedJob
from job_run import Job

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]


# Wrong logits -----------------------------------------------------------------------------

KEYS = """--rl.eval_interval 4 --rl.updates_per_batch 2 --export.best=true
    --rollout.max_response_tokens 8 --rollout.retain_ttl 0"""
FAULTS = {
    2: ("engine-1", "noise 0.1 once"),
    5: ("engine-0", "shift 1 until replaced"),  # it meets an evaluation
    7: ("engine-1", "noise 1000 until replaced"),  # all its answers are the same
}


def results(job):
    job.allow_half_of(99)
    assert job.end() == 0 and job.audit().ok and not job.audit().dropped, job.story()
    job.assert_whole()
    exports = job.folder.export, job.folder.export_best
    return {
        "evaluations": [(e.step, e.data["reward"]) for e in job.events(Kind.EVAL)],
        "rewards": [row["reward/mean"] for row in job.metrics()],
        "exports": [(folder / "model.safetensors").read_bytes() for folder in exports],
    }


def start(job, *keys):
    job.allow_half_of(1)
    job.start(*job.keys, *keys)
    job.wait_for_both_engines()
    job.wait_until_ready()


@pytest.mark.timeout(500)
def test_wrong_engines_leave_no_trace(tmp_path):
    lines = [f"corrupt {who} logits with {how} in step {n}" for n, (who, how) in FAULTS.items()]
    with GatedJob(tmp_path / "wrong", KEYS) as job:
        start(job, "--chaos.enable", "--chaos.faults", json.dumps(lines))
        for count, step in enumerate(FAULTS, 1):
            job.allow_half_of(step + 1)
            job.wait_event(Kind.FAULT, count, timeout_s=60)
            if count == len(FAULTS):
                job.strike("rollout", "serving")
            job.wait_step(step)
            job.wait_until_ready()
        found = results(job)
        named = [(e.step, *e.data["parts"]) for e in job.events(Kind.FAULT) if "parts" in e.data]
        assert named == [(step, who) for step, (who, _) in FAULTS.items()]
    with GatedJob(tmp_path / "healthy", KEYS) as job:
        start(job)
        assert found == results(job) and not job.events(Kind.FAULT)
        gaps = [row.get("logprob_diff/engine/engine-1", 0) for row in job.metrics()]
        assert 0 < max(gaps) < 1e-3


# The only engine's log-probs are beyond the limit -----------------------------------------

ONE_ENGINE = """--fault_tolerance.replica_groups=1 --rollout.engines=1 --rl.eval_prompts=0
    --rl.groups_per_step=4 --rollout.retain_ttl=0 --rl.updates_per_batch=2 --training.steps=4"""
FAULT = '["corrupt engine-0 logits with shift 1 until replaced in step 3"]'


def test_a_later_gap_stops_the_job_and_the_resume_trains_new_samples(tmp_path):
    with Job(tmp_path / "run") as job:
        job.start(*ONE_ENGINE.split(), "--chaos.enable", "--chaos.faults", FAULT)
        assert job.end() == ExitCode.CONFIG, job.story()
        assert "is not trained: log-probs of the trainer and the engines differ" in job.err()
        assert "Traceback" not in job.err()
        assert list(job.folder.path.glob(f"checkpoint/step-{job.step()}-*/commit.json"))
        job.start(*ONE_ENGINE.split())
        assert job.end() == 0 and job.audit().ok, job.story()
        assert [row["logprob_diff/mean"] < 1e-3 for row in job.metrics()] == [True] * 4


def test_the_age_of_samples_is_no_fault(tmp_path):
    with Job(tmp_path / "run") as job:
        job.start(
            *ONE_ENGINE.split(), "--training.steps=12", "--rl.mode=async", "--rl.max_policy_age=2"
        )
        assert job.end() == 0 and not job.events(Kind.FAULT), job.story()
        assert max(row["logprob_diff/mean"] for row in job.metrics()) > 1e-3
        assert not [e for e in job.events(Kind.WARN) if "log-probs of" in e.cause]


def test_an_engine_with_another_norm_epsilon(tmp_path):
    """It computes another function than the trainer, so the job ends before a step."""
    args = ["--json-model-override-args", '{"rms_norm_eps": 0.1}']
    with Job(tmp_path / "run") as job:
        small = "--rollout.engines=1", "--fault_tolerance.replica_groups=1"
        job.start(*small, "--rollout.engine_args", json.dumps(args))
        assert job.end(timeout_s=200) == ExitCode.CONFIG, job.story()
        assert "log-probs of the trainer and the engines differ by" in job.err()
        assert "recovery.logprob_tolerance" in job.err() and "Traceback" not in job.err()
        assert job.step() == 0 and job.left(within_s=10) == []
