"""A real engine that computes another function than the trainer ends the job before a step."""

import json

import pytest
from job_run import Job

from torchtitan_rl_ft.exit_codes import ExitCode

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]


def test_an_engine_with_another_norm_epsilon(tmp_path):
    args = ["--json-model-override-args", '{"rms_norm_eps": 0.1}']
    with Job(tmp_path / "run") as job:
        job.start("--rollout.engines", "1", "--rollout.engine_args", json.dumps(args))
        assert job.end(timeout_s=200) == ExitCode.CONFIG, job.story()
        assert "log-probs of the trainer and the engines differ by" in job.err()
        assert "recovery.logprob_tolerance" in job.err() and "Traceback" not in job.err()
        assert job.step() == 0 and job.left(within_s=10) == []
