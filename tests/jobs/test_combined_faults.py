"""A real job with many features meets several faults."""

import time

import pytest
import stretching
from episode_job import GROUPS, SAMPLES, Episodes
from job_run import Job
from logged_tools import FREE

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.journal.read_only import read_journal
from torchtitan_rl_ft.weights.export import adapters
from torchtitan_rl_ft.weights.export.writer import read_record

pytestmark = [pytest.mark.extended, pytest.mark.timeout(480)]

STEPS, WORKERS, SMALLER = 6, SAMPLES + 1, 2
RARE_S = 8
"""A rare failure is given up after this time. An outage is not."""
KEYS = {
    "environment.factory": "logged_tools.py:Gated",
    "environment.workers": WORKERS,
    "rl.eval_prompts": 2,
    "rl.eval_interval": 1,
    "lora.rank": 4,
    "fault_tolerance.replica_groups": 1,
    "recovery.memory_snapshot": False,  # so that the trainer's replacement replays a step
    "checkpoint.async_mode": "async",
    "checkpoint.interval": 2,
    "training.steps": STEPS,
    "rollout.retain_ttl": 0,
}


class Gate:
    """Holds the tool calls of the first rows of a step."""

    def __init__(self, calls, step, rows=GROUPS):
        self._calls, self._rows = calls, [(step - 1) * GROUPS + n for n in range(rows)]
        for row in self._rows:
            (calls / f"hold-{row}").touch()
            (calls / f"held-{row}").touch()

    def held(self):
        return sum((self._calls / f"held-{row}").stat().st_size for row in self._rows)

    def open(self):
        for row in self._rows:
            (self._calls / f"hold-{row}").unlink()


def test_it_runs_to_its_end_and_trains_every_prompt_once(tmp_path):
    """A job with a stateful environment, evaluation, LoRA, one replica group and asynchronous
    checkpoints loses its trainer, then its sandbox, and then resumes with a smaller batch."""
    with Job(tmp_path / "run") as job:
        episodes, calls = Episodes(job, KEYS), tmp_path / "calls"
        (calls / "all").write_bytes(bytes(FREE))
        kill, outage, stop = Gate(calls, 2), Gate(calls, 3), Gate(calls, 4, rows=1)
        stretching.prepare(job, {"task.plugins.retries.RARE_S": RARE_S})
        episodes.start()

        # Step 1 is evaluated and has no checkpoint, so its replay needs a worker.
        job.wait_for(lambda: kill.held() == WORKERS, "episodes on every worker")
        job.strike("trainer-0")
        job.wait_event(Kind.COMMIT, 2)
        kill.open()

        job.wait_for(lambda: outage.held() == WORKERS, "the episodes of step 3")
        job.assert_whole()
        assert [event.step for event in job.events(Kind.EVAL)] == [0, 1, 1, 2]
        assert set(episodes.runs().values()) == {1}
        (calls / "down").touch()
        outage.open()
        time.sleep(RARE_S + 10)
        job.wait_for(lambda: "samples wait for up to" in str(job.events(Kind.FAULT)), "the fault")
        assert job.step() == 2
        (calls / "down").unlink()

        # The oldest group is half played, and the others more than fill the smaller batch.
        job.wait_event(Kind.ACCEPT, 4 * GROUPS - 1)
        assert stop.held() and job.audit().dropped == {} and job.attempts("rollout") == 1
        job.interrupt()
        assert job.end() == ExitCode.INTERRUPTED, job.story()
        stop.open()
        saved = job.newest_checkpoint()  # the smaller batches begin after it
        episodes.start(f"--rl.groups_per_step={SMALLER}").finish()
        job.assert_whole()
        print(job.out(), job.err())

    with read_journal(job.folder.journal) as rows:
        groups = rows("SELECT rtrim(key, '+'), state FROM all_groups")
    prompts = {f"0:{row}" for row in range(saved * GROUPS + (STEPS - saved) * SMALLER)}
    assert {key for key, _ in groups} == prompts
    assert sorted(key for key, state in groups if state == "sealed") == sorted(prompts)
    assert not any(row["reward/missing"] for row in job.metrics())
    evaluations = job.events(Kind.EVAL)
    assert {event.step for event in evaluations} == set(range(STEPS + 1))
    assert not any(event.data["failed"] for event in evaluations)
    assert "deadlock" not in str(job.events(Kind.WARN) + job.events(Kind.FAULT))
    for export in (job.folder.export, adapters.beside(job.folder.export)):
        assert read_record(export)["step"] == STEPS
