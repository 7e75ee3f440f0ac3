"""`make demo`. Its two replica groups and two engines of SmolLM2 need much memory."""

import sys
from pathlib import Path

import pytest
from job_run import Job
from job_warnings import warnings_of
from pretrained import require_smollm2

DEMO = Path(__file__).parents[2] / "examples/demo.py"

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.timeout(700)]


def test_the_demo_learns_through_its_kills(tmp_path):
    """Its exit code says so. The tutorial trains the same task to the end."""
    require_smollm2()
    with Job(tmp_path / "run") as job:
        short = "--training.steps=9", "--data.eval_fraction=0.05"
        job.spawn("demo", sys.executable, str(DEMO), "--run-folder=run", *short)
        assert job.end("demo", timeout_s=600) == 0, job.story()
    assert job.attempts("trainer-1") == job.attempts("engine-1") == 2
    assert "on 25 held-out prompts\nledger     clean" in job.out("demo")
    assert warnings_of(job) == []
