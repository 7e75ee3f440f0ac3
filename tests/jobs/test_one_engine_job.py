"""Jobs whose only engine is a fake one, all other parts real: how they go on and how they end."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from job_run import Job
from serving_role import fake_engine_flags

from torchtitan_rl_ft.base.events.log import Event, Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.task.plugins.sources import copy_of

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]

PLUGINS = '''
from torchtitan_rl_ft.rollout.tasks import sorting


class Broken(sorting.SortDigits):
    def next(self, n):
        raise LookupError("row 17 of the data set has no prompt")


class Held:
    """A reward with something to let go, which fails."""

    def __init__(self, context):
        pass

    def __call__(self, prompt, response):
        return sorting.reward(prompt, response)

    def close(self):
        raise RuntimeError("the judge does not let go")
'''


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Job]:
    (tmp_path / "plugins_of_a_user.py").write_text(PLUGINS)
    with Job(tmp_path / "run") as made:
        made.import_from(tmp_path)
        yield made


def start(job: Job, tmp_path: Path, *overrides: str) -> None:
    job.start(
        *("--rollout.engines", "1", *fake_engine_flags(tmp_path)),
        *("--fault_tolerance.replica_groups", "1", *overrides),
    )


def since(job: Job, at: Event, kind: Kind) -> list[Event]:
    return [e for e in job.events(kind) if e.mono_s > at.mono_s]


# A job that is observed, and resumed after its code has changed ---------------------------

STEPS = 4
ROLES = {"supervisor", "lighthouse", "serving", "rollout", "trainer-0"}
REWARD = """
def score(completions, **_):
    from base import BASE
    return [BASE + i % 2 for i in range(len(completions))]
"""
TASK = ("--rl.reward=task/reward.py:score", "--data.path=train.csv")


@pytest.fixture(scope="module")
def observed(tmp_path_factory) -> Iterator[Job]:
    """It has ended. Its engine was profiled, and its OpenTelemetry collector was not there."""
    path = tmp_path_factory.mktemp("observed")
    (path / "task").mkdir()
    (path / "task/base.py").write_text("BASE = 0")
    (path / "task/reward.py").write_text(REWARD)
    (path / "train.csv").write_text("prompt\n" + "".join(f"{n}>\n" for n in range(10, 90)))
    with Job(path / "run") as job:
        start(
            job,
            path,
            *(*TASK, "--training.steps", str(STEPS)),
            *("--otel.endpoint", f"http://127.0.0.1:{free_port()}"),
            *("--otel.export_interval_s", "0.5"),
            *("--observability.profile_steps", "2-3", "--observability.profile_engines"),
        )
        assert job.end() == ExitCode.DONE, job.story()
        assert job.left() == [] and job.session is None
        yield job


@pytest.fixture(scope="module")
def resumed(observed: Job) -> Job:
    """The same run after its second job, so the tests of the first one come before."""
    path = observed.folder.path.parent
    (path / "task/base.py").write_text("BASE = 9")
    ahead = ("--rl.mode", "async", "--rl.max_policy_age", "2", "--recovery.allow_changes")
    start(observed, path, *TASK, "--training.steps", str(2 * STEPS), *ahead)
    assert observed.end() == ExitCode.DONE, observed.story()
    return observed


def test_the_engine_is_profiled_in_these_steps(observed):
    [profile] = (observed.folder.profiles / "engines_2-3").rglob("*.json.gz")
    assert profile.name == "engine-0-TP-0.trace.json.gz"


def test_a_collector_that_is_not_there_costs_a_warning_and_nothing_else(observed):
    assert len(observed.metrics()) == STEPS and observed.audit().ok
    warnings = [e.name for e in observed.events(Kind.WARN) if "OpenTelemetry" in str(e.cause)]
    assert "supervisor" in warnings and len(warnings) == len(set(warnings))
    logs = "".join(p.read_text() for p in (observed.folder.path / "logs").rglob("*.log"))
    assert "Failed to export" not in logs and "Transient error" not in logs
    finished = [e for e in observed.events(Kind.EXIT) if e.data.get("subject") in ROLES]
    assert not [e for e in finished if e.phase == "fault"]


def test_stopped_and_gone_on_with_blank_engines(resumed: Job) -> None:
    """The restored policy is published before anything is asked of it; and when the last step is
    trained all ends, whatever was rolled out meanwhile."""
    job = resumed
    assert job.left() == [] and job.session is None
    began = next(e for e in reversed(job.events(Kind.RUN)) if e.phase == "resume")
    first = job.events(Kind.SPAWN, subject="engine-0")[0]
    assert job.process_of("engine-0").pid != first.data["pid"]
    phases, issued, commits = (
        since(job, began, kind) for kind in (Kind.PHASE, Kind.ISSUE, Kind.COMMIT)
    )
    published = next(e for e in phases if e.phase == "publish")
    assert published.name == "trainer-0"
    assert published.mono_s < issued[0].mono_s < commits[0].mono_s
    assert [e.step for e in commits] == [5, 6, 7, 8]
    ready = max(e.mono_s for e in since(job, began, Kind.READY) if e.mono_s < commits[0].mono_s)
    assert commits[0].mono_s - ready < 20
    (end,) = [e for e in since(job, began, Kind.RUN) if e.phase == "end"]
    took_s = end.mono_s - commits[-1].mono_s
    print(f"the job ended {took_s:.1f} s after its last commit")
    assert took_s < 20  # 10 on a machine of one's own: torch takes seconds to leave a process


def test_a_resume_takes_the_new_code_and_says_so(resumed: Job) -> None:
    """test_own_job.py edits the code of a running job."""
    base = resumed.folder.path.parent / "task/base.py"
    assert f"other code than the last one: {base}\n" in resumed.err()
    assert [row["reward/mean"] for row in resumed.metrics()] == [0.5] * STEPS + [9.5] * STEPS
    kept = [copy_of(base, resumed.folder.inputs / f"job-{n}").read_text() for n in (1, 2)]
    assert kept == ["BASE = 0", "BASE = 9"]


# Jobs that end otherwise ------------------------------------------------------------------


def test_an_error_of_the_users_code_reaches_the_user(job: Job, tmp_path: Path) -> None:
    """With the place where it was raised, and its traceback among the last lines."""
    start(
        job,
        tmp_path,
        *("--rollout.debug_mode", "rollout_only", "--recovery.role_max_restarts", "0"),
        *("--rl.data_source", "plugins_of_a_user:Broken"),
    )
    assert job.end() == ExitCode.FAILED
    said = "the data source failed: LookupError: row 17 of the data set has no prompt"
    assert f"{said} (plugins_of_a_user.py:7)" in job.err()
    assert "in next\n" in job.err() and "raise LookupError(" in job.err()
    job.command("stop", str(job.folder.path))
    assert job.left(within_s=5) == []


def test_an_error_in_the_close_of_the_users_code_skips_nothing(job: Job, tmp_path: Path) -> None:
    start(
        job,
        tmp_path,
        *("--rollout.debug_mode", "rollout_only", "--training.steps", "1"),
        *("--rl.reward", "plugins_of_a_user:Held"),
    )
    assert job.end() == ExitCode.DONE, job.story()
    assert job.attempts("rollout") == 1
    assert job.left() == [] and job.session is None
    (warning,) = [e for e in job.events(Kind.WARN) if "close()" in (e.cause or "")]
    said = "rl.reward = 'plugins_of_a_user:Held': close() raised RuntimeError: the judge does not"
    assert warning.cause.startswith(said) and said in job.out() + job.err()
    log = (job.folder.path / "logs/rollout/attempt_1.log").read_text()
    assert "RuntimeError: the judge does not let go" in log


def test_a_scaled_pool_outlives_a_frozen_role_but_not_its_job(job: Job, tmp_path: Path) -> None:
    settings = ("--training.steps", "100000", "--recovery.rank_silence_timeout_s", "8")
    settings += ("--rollout.keep_serving", "--rollout.retain_ttl", "60")
    start(job, tmp_path, *settings)
    job.wait_step(1)
    assert job.command("scale", str(job.folder.path), "--engines", "2").returncode == 0
    job.wait_event(Kind.INSTALL, subject="engine-1")
    process.kill(job.process_of("serving"), signal.SIGSTOP)
    job.wait_event(Kind.READY, subject="engine-1", adopted=True)
    job.wait_step(job.step() + 2)
    job.wait_until_whole()
    job.kill()
    start(job, tmp_path, *settings)
    job.wait_event(Kind.SCALE, subject="engine-1", count=1)
    assert job.attempts("engine-0") == 1 and not job.process_of("engine-1").alive()
    job.command("stop", str(job.folder.path))
    assert job.audit().problems == []


def test_no_engine_comes_up_any_more(job: Job, tmp_path: Path) -> None:
    """The cause, a code other than 0, soon; journal and checkpoint as they were."""
    steps = ("--training.steps", "100000", "--recovery.role_max_restarts", "1")
    start(job, tmp_path, *steps, "--recovery.below_minimum_timeout_s", "1")
    job.wait_event(Kind.CHECKPOINT)
    (tmp_path / "fake-python").write_text("#!/bin/sh\necho no device is left\nexit 5\n")
    process.kill(job.process_of("engine-0"))
    began = time.monotonic()
    code = job.end()
    print(f"exit code {code} {time.monotonic() - began:.1f} s after the death of the last engine")
    assert code == ExitCode.FAILED
    assert time.monotonic() - began < 30
    (error,) = job.error_lines()
    assert error.startswith("torchtitan: error: serving: after 1 s")
    assert "logs/engine-0/attempt_2.log" in error
    assert "0 of 1 engines are left" in job.err() and "no device is left" in job.err()
    found = job.audit()
    assert found.problems == [] and len(found.history) >= 2
    saved = max(e.step for e in job.events(Kind.CHECKPOINT))
    assert list((job.folder.path / "checkpoint").glob(f"step-{saved}-*/commit.json"))
    job.command("stop", str(job.folder.path))
    assert job.left(within_s=5) == []
