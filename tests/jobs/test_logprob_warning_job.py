"""A real job warns about log-probs beyond the limit, and not about the age of its samples."""

import pytest
from job_run import Job

from torchtitan_rl_ft.events.log import Kind

pytestmark = pytest.mark.extended

KEYS = """--fault_tolerance.replica_groups=1 --rollout.engines=1 --rl.eval_prompts=0
    --rl.groups_per_step=4 --recovery.auto_continue_train=true --lr_scheduler.decay_ratio=0"""


def train(job, keys):
    """Returns the steps with a warning."""
    job.start(*KEYS.split(), *keys.split())
    assert job.end() == 0, job.story()
    return [e.step for e in job.events(Kind.WARN) if "log-probs of" in e.cause]


@pytest.mark.timeout(300)
def test_only_a_difference_beyond_the_limit_gets_a_warning(tmp_path):
    with Job(tmp_path / "run") as job:
        assert train(job, "--training.steps=12 --rl.mode=async --rl.max_policy_age=2") == []
        assert max(row["logprob_diff/mean"] for row in job.metrics()) > 1e-3
        # A resumed run has no check before its first step.
        assert len(train(job, "--training.steps=18 --recovery.logprob_tolerance=1e-12")) == 1
