"""A real job parks a broken group, scales, and saves before it ends."""

import itertools
import json
import time

import httpx
import pytest
from job_run import Job

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.job.chaos.faults import slow
from torchtitan_rl_ft.journal.checkpoints import folder_name

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

ENDLESS = ("--training.steps", "100000")
ONLY_A_LAST_SAVE = ("--checkpoint.interval", "100000", "--rollout.retain_ttl", "0")
ONE_ENGINE = ("--rollout.engines", "1")
STREAMED = ("--rollout.max_response_tokens", "16", "--rollout.stream_interval_tokens", "2")

SOURCES = """
from torchtitan_rl_ft.rollout.tasks.sorting import SortDigits


class BadRow(SortDigits):
    given = 0

    def next(self, n):
        prompts = super().next(min(n, 26 - self.given))
        self.given += len(prompts)
        if self.given > 12:
            raise KeyError("question")
        return prompts

    def state_dict(self):
        return {"inner": super().state_dict(), "given": self.given}

    def load_state_dict(self, state):
        super().load_state_dict(state["inner"])
        self.given = state["given"]
"""


@pytest.fixture
def job(tmp_path):
    (tmp_path / "sources.py").write_text(SOURCES)
    with Job(tmp_path / "run") as made:
        made.import_from(tmp_path)
        yield made


def kill_repeatedly(job, name, times):
    first = job.attempts(name)
    for n in range(times):
        job.wait_event(Kind.SPAWN, first + n, subject=name)
        process.kill(job.process_of(name))


def scale(job, *flags):
    return job.command("scale", str(job.folder.path), *flags)


def status(job):
    return json.loads(job.command("status", str(job.folder.path), "--json").stdout)["run"]


def wait_for_step_with(job, **values):
    after = job.step()
    job.wait_for(lambda: any(values.items() <= m.items() for m in job.metrics()[after:]), values)


def saved_steps(job):
    markers = job.folder.path.glob("checkpoint/*/commit.json")
    return sorted(json.loads(marker.read_bytes())["step"] for marker in markers)


def assert_last_commit_saved(job):
    found = job.audit()
    assert found.problems == []
    assert saved_steps(job) == [len(found.history)], job.story()
    assert job.left(within_s=10) == []


def slow_engines_until_a_sample_moves(job):
    """An engine that becomes slow between two batches installs each version too late to get any
    samples, so nothing moves. The engines therefore take turns, with a pause to catch up."""
    engines = itertools.cycle([job.process_of("engine-0"), job.process_of("engine-1")])

    def moved():
        slow(next(engines), 0.9, duration_s=1.5)
        time.sleep(1.0)
        return any(m.get("engines/moved_samples") for m in job.metrics())

    job.wait_for(moved, "a move")


def test_a_broken_group_is_parked_and_the_job_is_scaled(job):
    job.start(*ENDLESS, *ONE_ENGINE, *STREAMED, "--recovery.parked_retry_s", "3600")
    wait_for_step_with(job, participants=2)
    kill_repeatedly(job, "trainer-1", 4)
    wait_for_step_with(job, participants=1, degraded=1)
    assert status(job)["parked"] == ["trainer-1"]
    assert "degraded (trainer-1 parked)" in job.command("status", str(job.folder.path)).stdout
    with httpx.Client(base_url=job.folder.role_url("supervisor"), trust_env=False) as page:
        assert page.get("/health").raise_for_status().json()["state"] == "degraded"
        assert "rl_ft_degraded 1.0" in page.get("/metrics").text

    for groups, engines, key in (("0", "2", "min_replica_size"), ("3", "0", "min_engines")):
        refused = scale(job, "--replica-groups", groups, "--engines", engines)
        assert refused.returncode == ExitCode.CONFIG and key in refused.stderr
    assert job.events(Kind.SCALE) == [] and job.attempts("trainer-1") == 4

    grown = scale(job, "--replica-groups", "3", "--engines", "2")
    assert grown.stdout == "engines: 1 -> 2\nreplica groups: 2 -> 3\nretrying trainer-1\n"
    wait_for_step_with(job, participants=3, degraded=0)
    job.wait_event(Kind.TRANSITION, subject="engine-1", new="serving")
    slow_engines_until_a_sample_moves(job)
    use = json.loads(job.command("report", str(job.folder.path), "--json").stdout)["engine_use"]
    assert use["moved_samples"] and 0 < use["idle_fraction"] < 1

    faults = status(job)["faults"]
    assert scale(job, "--replica-groups", "1", "--engines", "1").returncode == 0
    job.wait_event(Kind.SCALE, 3, count=1)
    wait_for_step_with(job, participants=1)
    after = status(job)
    assert after["groups"] == after["engines_up"] == {"up": 1, "total": 1}
    assert after["faults"] == faults and not after["degraded"]
    for name in ("trainer-1", "trainer-2"):
        assert job.events(Kind.EXIT, subject=name)[-1].data["returncode"] == ExitCode.REQUEUE

    job.interrupt()
    assert job.end() == ExitCode.INTERRUPTED
    assert job.attempts("trainer-0") == 1 and job.events(Kind.SUPERSEDE) == []
    assert {e.data["samples"] for e in job.events(Kind.SEAL)} == {16}
    assert job.audit().problems == [] and job.left(within_s=10) == []
    assert "no job is running" in scale(job).stderr


@pytest.mark.parametrize(
    ("lost", "keys"),
    [
        ("trainer-1", "min_replica_size=2"),
        ("lighthouse", "replica_groups=1 ranks_per_group=2"),
        ("serving", "replica_groups=2"),
    ],
)
def test_below_a_minimum_the_job_saves_and_ends(job, lost, keys):
    job.start(
        *(*ENDLESS, *ONE_ENGINE, *ONLY_A_LAST_SAVE),
        *(f"--fault_tolerance.{key}" for key in keys.split()),
        *("--recovery.role_max_restarts", "1", "--recovery.below_minimum_timeout_s", "2"),
    )
    job.wait_step(3)
    kill_repeatedly(job, lost, 2)
    last = job.events(Kind.COMMIT)[-1]
    torn = job.folder.path / "checkpoint" / folder_name(last.step, last.data["token"])
    torn.mkdir(exist_ok=True)  # as a group leaves it that dies while it saves
    assert job.end() == ExitCode.FAILED
    (error,) = job.error_lines()
    assert f"{lost}: killed by SIGKILL" in error
    assert_last_commit_saved(job)


def test_a_repeated_error_ends_the_job_whose_resume_runs_to_the_end_of_the_data(job, tmp_path):
    keys = (*ONE_ENGINE, *ONLY_A_LAST_SAVE, "--rl.data_source=sources:BadRow", "--training.steps=9")
    job.start(*keys)
    assert job.end() == ExitCode.FAILED
    (error,) = job.error_lines()
    assert "the data source failed: KeyError: 'question'" in error
    assert job.attempts("rollout") == 2 and saved_steps(job) == [3]
    exported = job.command("export", str(job.folder.path), str(tmp_path / "model"))
    assert "exported step 3" in exported.stderr

    (tmp_path / "sources.py").write_text(SOURCES.replace("> 12", "> 1000"))
    restarts = job.events(Kind.RESTART)
    job.start(*keys)
    assert job.end() == ExitCode.DONE, job.story()
    assert [e.step for e in job.events(Kind.COMMIT)] == [1, 2, 3, 4, 5, 6]
    assert "the data ran out after step 6 of 9" in job.out()
    assert job.events(Kind.RESTART) == restarts and saved_steps(job) == [3, 6]
    assert job.events(Kind.EVAL)[-1].step == 6
    assert list((job.folder.path / "export").rglob("*.safetensors"))
    assert job.audit().problems == [] and job.left(within_s=10) == []
