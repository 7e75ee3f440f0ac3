"""A whole job with a fake engine that is profiled, and an OpenTelemetry collector that is not
there. test_main_job.py tests what a job exports."""

import pytest
from job_run import Job
from serving_role import fake_engine_flags

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.host.ports import free_port

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]

STEPS = 4
ROLES = {"supervisor", "lighthouse", "serving", "rollout", "trainer-0"}


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    path = tmp_path_factory.mktemp("observed")
    with Job(path / "run") as job:
        job.start(
            *("--rollout.engines", "1", *fake_engine_flags(path)),
            *("--fault_tolerance.replica_groups", "1", "--training.steps", str(STEPS)),
            *("--otel.endpoint", f"http://127.0.0.1:{free_port()}"),
            *("--otel.export_interval_s", "0.5"),
            *("--observability.profile_steps", "2-3", "--observability.profile_engines"),
        )
        assert job.end(timeout_s=180) == 0, job.err()
    return job


def test_the_engine_is_profiled_in_these_steps(job):
    [profile] = (job.folder.profiles / "engines_2-3").rglob("*.json.gz")
    assert profile.name == "engine-0-TP-0.trace.json.gz"


def test_a_collector_that_is_not_there_costs_a_warning_and_nothing_else(job):
    assert len(job.metrics()) == STEPS and job.audit().ok
    warnings = [e.name for e in job.events(Kind.WARN) if "OpenTelemetry" in str(e.cause)]
    assert "supervisor" in warnings and len(warnings) == len(set(warnings))
    logs = "".join(p.read_text() for p in (job.folder.path / "logs").rglob("*.log"))
    assert "Failed to export" not in logs and "Transient error" not in logs
    finished = [e for e in job.events(Kind.EXIT) if e.data.get("subject") in ROLES]
    assert not [e for e in finished if e.phase == "fault"]
