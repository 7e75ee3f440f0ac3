"""One real job with a user's data file and reward file, from the CSV to the exported model. The
reward kills its worker on one prompt. During an evaluation, the user's code and data are changed,
and then a trainer and the rollout role are killed."""

import json
import shutil

import pytest
import torch
from job_run import Job
from kept_responses import trained_responses
from transformers import AutoModelForCausalLM, AutoTokenizer

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.host import process

pytestmark = [pytest.mark.extended, pytest.mark.ci, pytest.mark.timeout(300)]

REWARDS = """
import os, time

seen = []

def closeness(data_source, solution_str, ground_truth, extra_info):
    if extra_info["Note"] == "crash":
        os._exit(41)
    seen.append(solution_str)
    from base import BASE
    return {"score": sum(a == b for a, b in zip(solution_str, ground_truth)) / 2, "base": BASE}

def digits(completions, Note, trainer_state, **_):
    if Note[0] == "eval" and trainer_state.global_step == 2 and not os.path.exists("evaluating"):
        open("evaluating", "w").close()
        time.sleep(600)
    if seen[-len(completions):] != completions:
        open("out of order", "w").close()
    return [sum(c.isdigit() for c in text) / 2 for text in completions]
"""
CODE = {
    "task/mine.py": REWARDS,
    "task/base.py": "BASE = 1",
    "own/learning.py": "from .terms import loss\nadvantages = lambda rewards: rewards - 0.5",
    "own/terms.py": "def loss(t): return -t.ratio * t.advantage",
}
EDITS = {"task/mine.py": "def (", "task/base.py": "BASE = 9", "train.csv": "x"}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def write_rows(path, numbers, note):
    rows = [f"{n}>;{''.join(sorted(str(n)))};{'crash' if n == 21 else note}" for n in numbers]
    path.write_text("\r\n".join(["Question;Answer;Note", *rows]), encoding="utf-8-sig")


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("own")
    write_rows(folder / "train.csv", range(20, 40), "train")  # five steps of four
    write_rows(folder / "eval.csv", range(50, 56), "eval")
    write(folder, CODE)
    with Job(folder / "run") as job:
        job.start(
            *("--data.path", "train.csv", "--data.eval_path", "eval.csv", "--export.best"),
            *("--rl.reward", "task/mine.py:closeness,task/mine.py:digits"),
            *("--rl.reward_weights", "1,0.5", "--rl.reward_timeout_s", "300"),
            *("--environment.error_reward", "lowest"),
            *("--rl.loss_function", "own.learning:loss"),
            *("--rl.advantage_function", "own.learning:advantages"),
            *("--training.steps", "5", "--rl.eval_interval", "2", "--rollout.engines", "1"),
            *("--rollout.temperature", "0.6", "--rl.kl_coef", "0.01"),
        )
        job.wait_for((folder / "evaluating").exists, "the evaluation of step 2", 180)
        write(folder, EDITS)
        shutil.rmtree(folder / "own")
        (folder / "eval.csv").unlink()
        job.wait_until_ready()
        job.strike("trainer-1")
        job.wait_event(Kind.SPAWN, 2, subject="trainer-1")
        job.wait_until_ready()
        process.kill(job.process_of("rollout"))
        assert job.end(timeout_s=120) == 0, job.story()
        job.assert_whole()
        yield job


def test_the_ledger_is_clean_and_nothing_is_left(job):
    assert job.audit().ok and job.attempts("rollout") == 2
    assert job.left(within_s=10) == []


def test_restarted_roles_run_what_the_job_started_with(job):
    assert [row["rewards/closeness/base"] for row in job.metrics()] == [1] * 5
    assert job.attempts("trainer-1") == 2
    assert job.folder.inputs.stat().st_mode & 0o077 == 0


def test_log_probs_agree_below_temperature_one(job):
    assert max(row["logprob_diff/mean"] for row in job.metrics()) < 1e-3


def test_the_crash_is_counted_and_named(job):
    rows = job.metrics()
    assert sum(row["rewards/closeness/failed"] for row in rows) == 4
    assert sum(row["error_reward/fraction"] * row["samples"] for row in rows) == 4
    assert not any(row["reward/missing"] or row["rewards/digits/failed"] for row in rows)
    assert not (job.folder.path.parent / "out of order").exists()
    assert "mine.py:closeness' failed on prompt '21>'" in job.out() and "exit code 41" in job.out()
    for row in (row for row in rows if not row["error_reward/fraction"]):
        parts = row["rewards/closeness/mean"] + 0.5 * row["rewards/digits/mean"]
        assert row["reward/mean"] == pytest.approx(parts)


def test_the_responses_are_kept_under_the_lines_of_their_file(job):
    assert {response[2] for response in trained_responses(job.folder)} == set(range(2, 22))
    done = job.command("samples", str(job.folder.path), "--row", "3", "--json")
    found = [(each["prompt"], each["rewards"]["closeness"]) for each in json.loads(done.stdout)]
    assert found == [("21>", None)] * 4 and "functions  closeness" in job.out()


def test_each_evaluation_is_recorded_once(job):
    events = job.events(Kind.EVAL)
    assert [e.step for e in events] == [0, 2, 4, 5]
    rewards = {e.step: e.data["reward"] for e in events}
    assert {row["eval/step"]: row["eval/reward/mean"] for row in job.metrics()} == rewards
    assert f"mean reward {rewards[0]:.3f} before training -> {rewards[5]:.3f}" in job.out()


@pytest.mark.parametrize("name", ["export", "export_best"])
def test_transformers_repeats_the_evaluated_answers(job, name):
    best = max(job.events(Kind.EVAL), key=lambda e: e.data["reward"]).step
    record = json.loads(job.folder.evaluation(5 if name == "export" else best).read_text())
    model = AutoModelForCausalLM.from_pretrained(job.folder.path / name)
    tokenizer = AutoTokenizer.from_pretrained(job.folder.path / name)
    ids = tokenizer([a["prompt"] for a in record["answers"]], return_tensors="pt").input_ids
    tokens = model.generate(ids, max_new_tokens=2, do_sample=False)[:, ids.shape[1] :]
    responses = tokenizer.batch_decode(tokens, skip_special_tokens=True)
    assert responses == [a["response"] for a in record["answers"]]


def test_the_last_checkpoint_exports_to_the_same_model(job, tmp_path):
    assert cli.main(["export", str(job.folder.path), "--step", "5", str(tmp_path / "out")]) == 0
    folders = (tmp_path / "out", job.folder.export)
    states = [AutoModelForCausalLM.from_pretrained(folder).state_dict() for folder in folders]
    torch.testing.assert_close(*states, rtol=0, atol=0)
