"""Real jobs whose reward and filter crash on some prompts, or fail on all of them."""

import json
from pathlib import Path

import pytest
from job_run import Job

from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.host import process

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

KEYS = (
    *("--rollout.engines", "1", "--fault_tolerance.replica_groups", "1"),
    *("--rl.data_source", "poison_plugins:TenPrompts", "--training.steps", "4"),
    *("--rl.groups_per_step", "4", "--rl.samples_per_prompt", "4"),
)


@pytest.fixture
def job(tmp_path):
    with Job(tmp_path / "run") as job:
        job.import_from(Path(__file__).parents[1] / "fakes")
        yield job


def test_a_prompt_that_crashes_its_reward_is_given_up_and_the_job_completes(job, tmp_path):
    """Rollout is killed in a call of the reward. The bad prompt is drawn only once."""
    job.env["POISON"] = json.dumps({"reward": {"00>": "awaits_kill", "07>": "segfaults"}})
    (tmp_path / "hold").touch()
    job.start(*KEYS, "--rl.reward", "poison_plugins:reward", "--rl.eval_prompts", "0")
    job.wait_for(lambda: list(tmp_path.glob("held-*")), "a call of the reward")
    process.kill(job.process_of("rollout"))

    assert job.end(timeout_s=240) == ExitCode.DONE, job.story()
    job.assert_whole()
    assert job.step() == 4 and not job.audit().problems and not job.audit().dropped
    lost = [(row["error_reward/fraction"], row["reward/missing"]) for row in job.metrics()]
    assert lost == [(0, 0), (0, 4), (0, 0), (0, 0)]
    (summary,) = [line for line in job.out().splitlines() if line.lstrip().startswith("unscored")]
    assert "4 " in summary and "SIGSEGV" in job.out()
    assert (job.attempts("rollout"), job.attempts("trainer-0")) == (2, 1)
    assert job.left(within_s=10) == []


def test_a_reward_that_always_fails_stops_the_job_with_one_error(job):
    job.env["POISON"] = json.dumps({"reward": {"*": "raises"}})
    job.start(*KEYS, "--rl.reward", "poison_plugins:reward", "--environment.outage_timeout_s", "5")

    assert job.end() == ExitCode.CONFIG, job.story()
    (error,) = job.error_lines()
    assert "rl.reward = 'poison_plugins:reward' failed on prompt" in error
    assert "KeyError: 'label' (poison_plugins.py:" in error
    assert 'raise KeyError("label")' in job.err() and "environment.error_reward" in job.err()
    assert job.step() == 0 and job.attempts("rollout") == 1
    assert job.left(within_s=10) == []


def test_a_filter_that_ends_the_rollout_process_does_not_complete_the_job(job):
    job.env["POISON"] = json.dumps({"filter": {"05>": "exits"}})
    job.start(*KEYS, "--rl.filter", "poison_plugins:keep", "--recovery.role_max_restarts", "1")

    assert job.end(timeout_s=240) == ExitCode.FAILED, job.story()
    assert job.step() == 1 and "restarting rollout, attempt 2" in job.out()
    assert " in exits\n" in (job.folder.path / "logs/rollout/attempt_1.log").read_text()
