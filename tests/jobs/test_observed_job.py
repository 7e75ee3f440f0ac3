"""A whole job whose OpenTelemetry collector is not there. test_main_job.py has one that is."""

import pytest
from job_run import Job
from serving_role import fake_engine_flags

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.host.ports import free_port

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]

STEPS = 4
ROLES = {"supervisor", "lighthouse", "serving", "rollout", "trainer-0"}


def test_a_collector_that_is_not_there_costs_a_warning_and_nothing_else(tmp_path):
    with Job(tmp_path / "run") as job:
        job.start(
            *("--rollout.engines", "1", *fake_engine_flags(tmp_path)),
            *("--fault_tolerance.replica_groups", "1", "--training.steps", str(STEPS)),
            *("--otel.endpoint", f"http://127.0.0.1:{free_port()}"),
            *("--otel.export_interval_s", "0.5"),
        )
        assert job.end(timeout_s=180) == 0, job.err()
    assert len(job.metrics()) == STEPS and job.audit().ok
    warnings = [e.name for e in job.events(Kind.WARN) if "OpenTelemetry" in str(e.cause)]
    assert "supervisor" in warnings and len(warnings) == len(set(warnings))
    logs = "".join(p.read_text() for p in (job.folder.path / "logs").rglob("*.log"))
    assert "Failed to export" not in logs and "Transient error" not in logs
    finished = [e for e in job.events(Kind.EXIT) if e.data.get("subject") in ROLES]
    assert not [e for e in finished if e.phase == "fault"]
