"""Real jobs resume with keys that contradict their journal's samples, and lose no prompt."""

import pytest
from episode_job import Episodes
from job_run import Job
from logged_tools import FREE

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.journal.read_only import read_journal

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

REGENERATE = "--recovery.regenerate_batches"


def assert_each_prompt_trained_once(job, prompts, reason):
    audit = job.audit()
    assert not audit.problems and list(audit.dropped) == [f"too old: sampled with {reason}"]
    with read_journal(job.folder.journal) as rows:
        keys = [
            (key.rstrip("+"), state) for key, state in rows("SELECT key, state FROM all_groups")
        ]
    trained = sorted(key for key, state in keys if state == "sealed")
    assert trained == sorted({key for key, _ in keys}) and len(trained) == prompts
    job.assert_whole()


def test_a_lost_sandbox_ends_the_job_which_resumes_at_another_temperature(tmp_path):
    keys = {
        "environment.factory": "logged_tools.py:Remote",
        "fault_tolerance.replica_groups": 1,
        "checkpoint.interval": 2,
        "training.steps": 4,
        "rollout.retain_ttl": 0,
    }
    with Job(tmp_path / "run") as job:
        episodes, calls = Episodes(job, keys), job.folder.path.parent / "calls"
        (calls / "all").write_bytes(bytes(FREE))
        episodes.start("--environment.outage_timeout_s=3")
        job.wait_event(Kind.ACCEPT, 15)
        (calls / "down").touch()
        (calls / "go").touch()
        assert job.end() == ExitCode.FAILED and "scored for 3 s" in job.err(), job.story()
        assert job.step() == 3 and not job.audit().dropped
        episodes.start("--rollout.temperature=0.7")
        job.wait_for(lambda: "The job tries again for up to" in job.out(), "the constructor's wait")
        (calls / "down").unlink()
        episodes.finish()
        assert_each_prompt_trained_once(job, 16, "another temperature")
        assert job.audit().counts["dropped"] == 3


def test_a_killed_job_resumes_with_a_shorter_seq_len(tmp_path):
    keys = ["--rollout.engines=1", "--fault_tolerance.replica_groups=1", "--rl.mode=async"]
    keys += ["--rl.max_policy_age=2", "--training.steps=12", "--checkpoint.interval=100"]
    keys += ["--recovery.auto_continue_train", "--rollout.retain_ttl=0"]
    shorter = [*keys, "--training.seq_len=24", "--rollout.max_response_tokens=4"]
    with Job(tmp_path / "run") as job:
        job.start(*keys, "--training.seq_len=64", "--rollout.max_response_tokens=48").wait_step(2)
        job.kill()
        job.wait_for_none_alive(60)
        assert job.start(*shorter).end() == ExitCode.CONFIG and REGENERATE in job.err()
        assert job.start(*shorter, REGENERATE).end() == 0, job.story()
        assert job.audit().superseded >= 2
        assert_each_prompt_trained_once(job, 48, "a longer training.seq_len")
