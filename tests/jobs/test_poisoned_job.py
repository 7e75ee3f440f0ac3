"""Real jobs whose reward and filter crash on some prompts, or fail on all of them."""

import json
from pathlib import Path

import pytest
from job_run import Job

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.host import process

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

KEYS = (
    *("--rollout.engines", "1", "--fault_tolerance.replica_groups", "1"),
    *("--rl.data_source", "poison_plugins:TenPrompts", "--training.steps", "4"),
)


@pytest.fixture
def job(tmp_path):
    with Job(tmp_path / "run") as job:
        job.import_from(Path(__file__).parents[1] / "fakes")
        yield job


def test_poison_prompts_are_dropped_by_name_and_the_job_completes(job, tmp_path):
    reward = {"00>": "awaits_kill", "04>": "exits", "05>": "backtracks", "12>": "exits_in_c"}
    job.env["POISON"] = json.dumps({"reward": reward, "filter": {"07>": "segfaults"}})
    (tmp_path / "hold").touch()
    job.start(
        *KEYS,
        *("--rl.reward", "poison_plugins:reward", "--rl.filter", "poison_plugins:keep"),
        *("--rollout.request_timeout_s", "8"),
    )
    job.wait_for(lambda: list(tmp_path.glob("held-*")), "a call of the reward")
    process.kill(job.process_of("rollout"))

    assert job.end(timeout_s=240) == ExitCode.DONE, job.story()
    job.assert_whole()
    assert job.step() == 4 and not job.audit().problems
    drops = [event.cause for event in job.events(Kind.DROP)]
    assert len(drops) == 6, drops  # three prompts in two epochs
    for text, frame in {"04>": "exits", "05>": "backtracks", "07>": "segfaults"}.items():
        assert sum(f"prompt {text!r}" in why and f" in {frame} <- " in why for why in drops) == 2
        assert f"prompt {text!r}" in job.out() + job.err()
    answers = json.loads(job.folder.latest_evaluation.read_text())["answers"]
    assert [answer["prompt"] for answer in answers if "failed" in answer] == ["12>"]
    assert job.attempts("trainer-0") == 1
    assert job.left(within_s=10) == []


def test_a_reward_that_always_fails_stops_the_job_with_one_error(job):
    job.env["POISON"] = json.dumps({"reward": {"*": "raises"}})
    job.start(*KEYS, "--rl.reward", "poison_plugins:reward", "--rl.isolate_rewards", "true")

    assert job.end() == ExitCode.CONFIG, job.story()
    (error,) = job.error_lines()
    assert "rl.reward = 'poison_plugins:reward' failed on 16 prompts in a row" in error
    assert "KeyError: 'label' (poison_plugins.py:" in error
    assert job.step() == 3 and job.attempts("rollout") == 1
    assert job.left(within_s=10) == []
