"""Real jobs whose engines have a full queue, or crash on one prompt."""

import json
from pathlib import Path

import pytest
from deadly_prompt import TEXT
from job_run import Job
from rollout_parts import TOKENIZER

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.exit_codes import ExitCode

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]


@pytest.fixture
def job(tmp_path):
    with Job(tmp_path / "run") as job:
        job.import_from(Path(__file__).parents[1] / "fakes")
        yield job


def test_a_full_queue_only_slows_the_job(job):
    job.start(
        *("--rl.groups_per_step", "32", "--rollout.max_response_tokens", "12"),
        *("--training.steps", "10"),
        "--rollout.engine_args="
        + json.dumps(["--max-running-requests=4", "--max-queued-requests=4"]),
    )
    assert job.end(timeout_s=360) == ExitCode.DONE, job.story()
    assert job.step() == 10 and not job.audit().problems
    assert not job.events(Kind.DROP) and not job.events(Kind.FAULT)
    assert {move.phase for move in job.events(Kind.MOVE)} == {"overload"}
    assert json.loads(job.folder.latest_evaluation.read_text())["failed"] == 0
    assert "engines refused" in job.out()


def test_a_deadly_prompt_is_named_and_dropped_alone_in_every_epoch(job):
    hook = {
        "target_modules": ["model.embed_tokens"],
        "hook_factory": "deadly_prompt:crash_on",
        "config": {"ids": TOKENIZER.encode(TEXT, add_special_tokens=False).ids},
    }
    job.start_with_both_engines(
        *("--rl.data_source", "deadly_prompt:Source"),
        "--rollout.engine_args=" + json.dumps([f"--forward-hooks={json.dumps([hook])}"]),
    )
    assert job.end(timeout_s=360) == ExitCode.DONE, job.story()
    assert job.step() == 6 and not job.audit().problems
    drops = [event.cause for event in job.events(Kind.DROP)]
    assert len(drops) == 3 and all(TEXT in why and "crashes or hangs" in why for why in drops)
    # The verdict takes three engines. It expires after two epochs, and its new trial takes one.
    deaths_s = [event.mono_s for event in job.events(Kind.EXIT) if event.phase == "fault"]
    assert len(deaths_s) == 4
    assert deaths_s[2] < job.events(Kind.DROP)[1].mono_s < deaths_s[3]
    assert not job.events(Kind.PARK)
    assert TEXT in job.out() + job.err()
    assert "generation_failed" in job.out()
