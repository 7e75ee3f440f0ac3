"""Real jobs whose reward is wrong, fails on a few prompts, or loses its service."""

import json
import math
import shutil
import time

import pytest
import stretching
from data_files import jsonl, write
from job_run import COMMAND, SUPERVISOR, Job
from local_service import Service as LocalService
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.task.plugins.retries import FAULT_S
from torchtitan_rl_ft.weights.export.writer import read_record

pytestmark = [pytest.mark.extended, pytest.mark.timeout(480)]

RETRIES = "task.plugins.retries"  # its limits have no keys


# A wrong reward -------------------------------------------------------------------------

REWARDS = """
def typed(prompt, response): return float(response.text == str(prompt.answer))
def flat(prompt, response): return 0.5
"""
KEYS = (
    *("--data.path=rows.jsonl", "--data.no-apply_chat_template", "--training.steps=3"),
    *("--rollout.engines=1", "--fault_tolerance.replica_groups=1", "--rollout.retain_ttl=0"),
    *("--rl.kl_coef=0.1", "--rl.eval_prompts=4", "--export.final", "--checkpoint.enable"),
)


@pytest.fixture
def folder(tmp_path):
    rows = ({"prompt": f"{n}>", "answer": float(n % 10)} for n in range(100, 200))
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (tmp_path / "mine.py").write_text(REWARDS)
    return tmp_path / "run"


def test_a_reward_that_needs_another_type_is_refused_before_the_first_step(folder):
    with Job(folder) as job:
        assert job.start(*KEYS, "--rl.reward=mine.py:typed").end() == 2, job.story()
        (error,) = job.error_lines()
        assert "of type float" in error and "rl.check_reward = false" in error
        assert not job.metrics() and job.attempts("rollout") == 1


def test_a_run_without_a_gradient_is_exported_only_if_the_user_says_so(folder):
    with Job(folder) as job:
        assert job.start(*KEYS, "--rl.reward=mine.py:flat").end() == 1, job.story()
        (error,) = job.error_lines()
        assert "no step up to step 3 had a gradient" in error and "3 of 3" in job.out()
        assert job.newest_checkpoint() == 3 and not job.folder.export.exists()
        job.start(*KEYS, "--rl.reward=mine.py:flat", "--rl.check_reward=false")
        assert job.end() == 0 and job.folder.export.exists(), job.story()


# A few failures -------------------------------------------------------------------------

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

# It fails on one training prompt, and on one held-out prompt after training.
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
        stretching.prepare(job, {f"{RETRIES}.RARE_S": 3})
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


# A judge that is away -------------------------------------------------------------------

SHORT_WAIT_S = FAULT_S + 10


JUDGED = """
import json
import subprocess

def graded(prompt, response):
    if sum(response.token_ids) % 4 == 0:  # a malformed answer does not reach the judge
        return 0.1
    curl = ["curl", "-fsS", "--noproxy", "*", "--cacert", CERTIFICATE]
    return json.loads(subprocess.check_output([*curl, f"{URL}/{sum(response.token_ids)}"]))["score"]
"""
JUDGED_JOB = (
    *("--rl.reward=task.py:graded", "--training.steps=5", "--rl.eval_prompts=0", "--rl.mode=sync"),
    *("--rl.groups_per_step=4", "--rl.samples_per_prompt=4", "--rollout.engines=1"),
    "--fault_tolerance.replica_groups=1",
)


def alerts_of_calls(folder):
    sent = map(json.loads, (folder / "alerts.jsonl").read_text().split("\n")[:-1])
    return [(each["event"], each["severity"]) for each in sent if "calls of" in each["text"]]


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
@pytest.mark.timeout(900)
def test_an_outage_of_a_judge_behind_curl_leaves_no_trace_in_the_weights(tmp_path):
    """First for longer than the job waits. Then, after a resume, rollout is killed in an outage,
    and its successor waits longer than it would for code that has never scored a batch."""
    outage = {"after": math.inf, "until_s": math.inf}

    def answer(path):
        if len(judge.requests) > outage["after"] and time.monotonic() < outage["until_s"]:
            return 500
        return 200, {"score": int(path[1:]) % 7 / 7}

    def fail_in_the_next_step_but_one():
        outage["after"] = len(judge.requests) + 17

    with LocalService(answer, tls_folder=tmp_path) as judge:
        source = f"URL, CERTIFICATE = {judge.url!r}, {judge.certificate!r}{JUDGED}"
        (tmp_path / "task.py").write_text(source)
        (tmp_path / "alerts.jsonl").touch()
        with Job(tmp_path / "calm") as calm:
            assert calm.start(*JUDGED_JOB).end(timeout_s=200) == 0, calm.story()
        with Job(tmp_path / "run") as job:
            stretching.prepare(job, {f"{RETRIES}.SHORT_WAIT_S": SHORT_WAIT_S})
            fail_in_the_next_step_but_one()
            job.start(*JUDGED_JOB, "--environment.outage_timeout_s=5")
            assert job.end(timeout_s=200) == 1, job.story()
            assert "catch it and return a reward" in job.err()
            assert job.newest_checkpoint() == job.step() > 0

            fail_in_the_next_step_but_one()
            alerts = '--observability.on_event=["sh", "-c", "cat >> alerts.jsonl"]'
            job.start(*JUDGED_JOB, alerts, "--recovery.batch_wait_timeout_s=45")
            job.wait_for(lambda: "fault: calls of rl.reward" in job.out(), "the fault", 200)
            assert "waiting for the calls of" in job.command("status", str(job.folder.path)).stdout
            process.kill(job.process_of("rollout"))
            job.wait_for(lambda: len(alerts_of_calls(tmp_path)) == 2, "the successor's fault")
            outage["until_s"] = time.monotonic() + SHORT_WAIT_S - FAULT_S + 10
            assert job.end(timeout_s=300) == 0, job.story()
            job.assert_whole()
            assert (job.attempts("rollout"), job.attempts("trainer-0")) == (3, 2)

    one_from_each_rollout = [("fault", "error")] * 2
    assert alerts_of_calls(tmp_path) == [*one_from_each_rollout, ("recovered", "info")]
    weights = (calm.folder.model, calm.folder.export, job.folder.export)
    assert share_of_update(*map(load_weights, weights)) == 0
    lost = [(row["error_reward/fraction"], row["reward/missing"]) for row in job.metrics()]
    assert lost == [(0, 0)] * 5 and not job.audit().dropped
