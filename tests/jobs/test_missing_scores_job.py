"""What users see of a real job whose reward fails on one training prompt, and on one held-out
prompt after training."""

import json

import pytest
from data_files import jsonl, write
from job_run import COMMAND, SUPERVISOR, Job

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.export.writer import read_record

pytestmark = [pytest.mark.extended, pytest.mark.timeout(480)]

JOB = """
job.layout = "manual"
training.steps = 3
fault_tolerance.replica_groups = 1
export.best = true
environment.outage_timeout_s = 45
data = {path = "train.jsonl", eval_path = "test.jsonl", shuffle = false}
rollout = {engines = 1, max_prompt_tokens = 8, max_response_tokens = 2}

[rl]
mode = "sync"
groups_per_step = 4
samples_per_prompt = 4
eval_interval = 3
reward = "reward.py:odd"
"""

REWARD = """
def odd(completions, prompts, trainer_state, **_):
    step = trainer_state.global_step
    if prompts[0] == "25>" or (prompts[0] == "41>" and step):
        raise KeyError("no unit")
    return [step + text.startswith(tuple("13579")) for text in completions]
"""
ERROR = "KeyError: 'no unit'"


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("missing")
    for name, numbers in (("train", range(20, 32)), ("test", range(40, 44))):
        write(folder / f"{name}.jsonl", jsonl(*({"prompt": f"{n}>"} for n in numbers)))
    write(folder / "reward.py", REWARD)
    with Job(folder / "run") as job:
        job.config = str(write(folder / "job.toml", JOB))
        assert job.start().end() == 0, job.story()
    return job


def row(text, label):
    return next(line[11:] for line in text.splitlines() if line.startswith(f"{label:<11}"))


def test_the_summary_has_the_samples_that_were_given_up(job):
    assert [line["reward/missing"] for line in job.metrics()] == [0, 4, 0]
    assert sum(event.data["samples"] for event in job.events(Kind.UNSCORED)) == 4
    assert "warning: gave up" in job.out()
    for text in (job.out(), job.command("report", str(job.folder.path)).stdout):
        assert row(text, "unscored").startswith("4 samples given up, because rl.reward")
        assert ERROR in row(text, "unscored")


def test_the_last_evaluation_is_incomplete_and_not_the_best(job):
    first, last = (event.data for event in job.events(Kind.EVAL))
    assert not first["incomplete"] and last["incomplete"] and last["reward"] > first["reward"]
    assert read_record(job.folder.export_best)["step"] == 0
    record = json.loads(job.folder.latest_evaluation.read_text())
    rewards = [answer.get("reward") for answer in record["answers"]]
    assert rewards.pop(1) is None and record["reward/mean"] == pytest.approx(sum(rewards) / 3)
    assert [line["eval/incomplete"] for line in job.metrics()] == [0, 0, 1]
    assert "evaluation at step 3 is incomplete" in job.out()
    assert "after step 3 (incomplete)" in row(job.out(), "held-out")
    assert "1 of 4 answers is missing" in row(job.out(), "incomplete")
    assert ERROR in row(job.out(), "incomplete")
    assert ERROR in job.command("samples", str(job.folder.path), "--eval").stderr


@pytest.mark.parametrize("penalty", [[], ["--environment.error_reward=-5"]])
def test_the_eval_command_fails_unless_the_user_penalizes_the_error(job, tmp_path, penalty):
    words = str(job.folder.path), "--samples=1", "--environment.outage_timeout_s=5", "--json"
    with Job(tmp_path / "out") as scoring:
        scoring.spawn(SUPERVISOR, *COMMAND, "eval", *words, *penalty)
        assert scoring.end() == (0 if penalty else 1), scoring.story()
    found = json.loads(scoring.out())
    assert (found["missing_samples"], found["failed_samples"]) == (0 if penalty else 1, 1)
    assert (found["reward/min"] == -5) == bool(penalty)
    assert ("error: the evaluation is incomplete" in scoring.err()) == (not penalty)
