"""Real engines that compute wrong logits leave no trace in the model or its evaluations."""

import json

import pytest
from gated_job import GatedJob

from torchtitan_rl_ft.events.log import Kind

pytestmark = [pytest.mark.extended, pytest.mark.ci]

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
