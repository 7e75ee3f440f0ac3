"""A real job whose event log and logs outgrow their limits."""

import json
import os
import signal

import pytest
from job_run import Job
from serving_role import fake_engine_flags

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.events.parts import parts_of
from torchtitan_rl_ft.exit_codes import ExitCode

pytestmark = pytest.mark.extended


@pytest.mark.timeout(300)
def test_a_job_survives_a_fault_after_its_log_was_cut(tmp_path):
    with Job(tmp_path / "run") as job:
        job.start(
            *("--rollout.engines", "1", *fake_engine_flags(tmp_path)),
            *("--fault_tolerance.replica_groups", "1", "--training.steps", "100000"),
            *("--rl.groups_per_step", "4", "--rl.samples_per_prompt", "2"),
            *("--observability.event_detail_mb", "0.1", "--observability.log_mb", "0.01"),
        )
        job.wait_for(lambda: len(parts_of(job.folder.events)) > 1, "the cut of the event log")
        os.kill(job.process_of("rollout").pid, signal.SIGKILL)
        job.wait_step(job.step() + 20)
        job.wait_until_whole()
        job.interrupt()
        assert job.end() == ExitCode.INTERRUPTED, job.story()
        assert job.left() == [] and job.audit().ok
        report = json.loads(job.command("report", str(job.folder.path), "--json").stdout)
        commits = [event.step for event in job.events(Kind.COMMIT)]
        assert commits == list(range(1, len(commits) + 1))
        assert report["ettr"]["steps"] == len(commits) and report["notes"] == []
        assert report["fault_count"]["survived"] == {"rollout": 1}
        lasting = [json.loads(line)["kind"] for line in job.folder.events.read_text().splitlines()]
        assert lasting.count("seal") < lasting.count("commit") == len(commits)
        assert "lines removed" in job.folder.log_file("trainer-0", 1).read_text()
        assert job.folder.log_file("upkeep", 1).read_text() == ""
