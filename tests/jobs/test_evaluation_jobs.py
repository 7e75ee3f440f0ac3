"""The evaluations of real jobs, and `torchtitan eval` compared with them."""

import itertools
import json
import statistics
import tempfile
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest
from data_files import jsonl, write
from job_run import COMMAND, SUPERVISOR, Job
from sample_digests import DUMPS, sample_digests
from support.tool_models import save_tool_model

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.rollout.dumps import load_dump
from torchtitan_rl_ft.weights.export.writer import read_record

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


# During training ------------------------------------------------------------------------

# Two jobs of two epochs, with a greedy and a sampled set. One evaluates only at its end. The other
# evaluates often, and is killed during three evaluations.
JOB = """
job.layout = "manual"
optimizer.lr = 3e-3
lr_scheduler.decay_ratio = 1.0
checkpoint.interval = 3
fault_tolerance.replica_groups = 1
export = {best = true, best_set = "hard"}

[data]
path = "train.jsonl"
eval_sets = [
    {name = "easy", path = "easy.jsonl"},
    {name = "hard", path = "hard.jsonl", samples_per_prompt = 6},
]

[rl]
mode = "sync"
epochs = 2
groups_per_step = 4
samples_per_prompt = 4
reward = "reward.py:odd"
reward_timeout_s = 120
eval_top_p = 0.9

[rollout]
engines = 1
max_concurrent_groups = 4
max_prompt_tokens = 8
max_response_tokens = 2
eval_max_response_tokens = 12
"""

ODD = """
import time
from pathlib import Path

def odd(completions, eval_set, trainer_state, **_):
    hold = Path(__file__).with_name(f"hold-{trainer_state.global_step}")
    while eval_set[0] == "hard" and hold.exists():
        hold.with_suffix(".reached").touch()
        time.sleep(0.05)
    return [text.startswith(tuple("13579")) for text in completions]
"""


def job_in(folder):
    for name, numbers in (("train", range(14)), ("easy", range(13, 16)), ("hard", range(-4, 1))):
        write(folder / f"{name}.jsonl", jsonl(*({"prompt": f"{20 + i}>"} for i in numbers)))
    write(folder / "reward.py", ODD)
    job = Job(folder / "run")
    job.config = str(write(folder / "job.toml", JOB))
    return job


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("killed")
    holds = {step: write(folder / f"hold-{step}", "") for step in (2, 4, 6)}
    keys = (*DUMPS, "--rl.eval_interval=2")
    with job_in(folder) as job:
        job.start(*keys)
        for step, hold in holds.items():
            job.wait_for(hold.with_suffix(".reached").exists, f"the evaluation of step {step}")
            if step == 4:
                job.kill()
                job.kill_the_rest()
                job.start(*keys)
            else:
                job.strike("rollout" if step == 2 else "engine-0")
            hold.unlink()
        assert job.end() == 0, job.story()
        job.assert_whole()
    return job


def test_each_training_row_is_trained_on_once_per_epoch(killed):
    run = killed.folder.path
    dumps = [load_dump(run / DUMPS[1].format(rollout_id=step)) for step in range(1, 7)]
    texts = Counter(prompt["text"] for dump in dumps for prompt in dump.prompts.values())
    assert texts == {f"{i}>": 2 for i in range(21, 33)}
    rates = {row["step"]: row["lr"] for row in killed.metrics()}
    assert rates == pytest.approx({step: 3e-3 * (7 - step) / 6 for step in range(1, 7)})
    assert not killed.audit().problems


def test_every_view_has_the_sets(killed):
    events = killed.events(Kind.EVAL)
    assert [event.step for event in events] == [0, 2, 4, 6]
    record = json.loads(killed.folder.latest_evaluation.read_text())
    hard = [answer for answer in record["answers"] if answer["set"] == "hard"]
    assert (record["prompts"], record["failed_samples"], len(hard)) == (8, 0, 30)
    assert len({answer["response"] for answer in hard}) > 20
    assert 2 < max(len(answer["response"]) for answer in hard) <= 12
    mean = sum(answer["reward"] for answer in hard) / 30
    passed = len({answer["prompt"] for answer in hard if answer["reward"]}) / 5
    row = killed.metrics()[-1]
    assert [row[f"eval/sets/hard/{k}@6"] for k in ("mean", "pass")] == pytest.approx([mean, passed])
    assert f"hard: mean@6 {mean:.1%}, pass@6 {passed:.1%}" in killed.out()
    assert "hard  mean@6" in killed.out() and "easy  accuracy" in killed.out()
    best = max(events, key=lambda event: event.data["sets"]["hard"]["reward"])
    exported = read_record(killed.folder.export_best)
    assert exported["step"] == best.step
    assert exported["eval_reward"] == best.data["sets"]["hard"]["reward"]


def test_faults_and_evaluations_leave_no_trace(killed, tmp_path):
    with job_in(tmp_path) as calm:
        assert calm.start("--rl.reward=reward.py:typo").end() == 2
        (tmp_path / "broken.py").write_text("reward = 1 / 0")  # only a role finds this
        assert calm.start(f"--rl.reward={tmp_path}/broken.py:reward").end() == 2
        calm.start(*DUMPS, "--rl.eval_interval=0")
        assert calm.end() == 0, calm.story()

    def outcome(job):
        answers = json.loads(job.folder.latest_evaluation.read_text())["answers"]
        samples = [sample_digests(job.folder.path, step) for step in range(1, 7)]
        return samples, [answer["response"] for answer in answers]

    assert outcome(killed) == outcome(calm)
    assert "faults     none" in calm.out() and "time lost" not in calm.out()


# The command ----------------------------------------------------------------------------

REWARDS = """
import os, pathlib, time

def digits(prompt, response):
    gate = pathlib.Path(os.environ.get("GATE", "/no/gate"))
    while gate.exists():
        gate.with_suffix(".reached").touch()
        time.sleep(0.05)
    return sum(map(str.isdigit, response.text)) / 2

def progress(completions, trainer_state, **_):
    return [trainer_state.global_step / trainer_state.max_steps] * len(completions)
"""


def start_training(job, *keys):
    folder = job.folder.path.parent
    rows = (json.dumps({"prompt": f"{n}>", "answer": "x"}) for n in range(10, 90))
    (folder / "rows.jsonl").write_text("\n".join(rows))
    (folder / "scores.py").write_text(REWARDS)
    job.start(
        *["--data.path=rows.jsonl", "--data.no-apply_chat_template", "--training.steps=4"],
        *["--rl.reward=scores.py:digits,scores.py:progress", "--rl.reward_timeout_s=300"],
        "--rl.check_reward=false",  # the gate is for the evaluation's calls
        *["--rl.eval_interval=2", "--rl.eval_samples_per_prompt=4", "--rollout.engines=1"],
        *["--fault_tolerance.replica_groups=1", f"--checkpoint.mirror={folder}/mirror"],
        f"--observability.on_event=tee -a {folder}/alerts",
        *keys,
    )


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with Job(tmp_path_factory.mktemp("trained") / "run") as job:
        start_training(job, "--lora.rank=4", "--optimizer.lr=0.02")
        assert job.end() == 0, job.story()
    return job.folder.path


@contextmanager
def evaluating(folder, *words, keep=True, **env):
    folder.mkdir(exist_ok=True)
    with Job(folder / "out") as job:
        out = ["--out", job.folder.path] * keep
        job.spawn(SUPERVISOR, *COMMAND, "eval", *map(str, [*words, *out]), **env)
        yield job
        assert not job.left(within_s=10)


def figures_of(job):
    assert job.end() == 0, job.story()
    return json.loads(job.out())


def answers(file):
    return [a | {"version": 0} for a in json.loads(file.read_text())["answers"]]


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def test_a_checkpoint_scores_as_in_its_run_through_kills(run, tmp_path):
    (run.parent / "rows.jsonl").unlink()
    (run.parent / "scores.py").write_text(REWARDS.replace("/ 2", "/ 20"))
    before, gate = contents(run.parent), tmp_path / "gate"
    gate.touch()
    words = "--step=2", "--json", "--rollout.max_concurrent_groups=2"
    with evaluating(tmp_path, run, *words, GATE=str(gate)) as job:
        job.wait_event(Kind.PHASE)
        job.wait_for(lambda: job.events(Kind.PHASE)[-1].phase == "evaluation", "the evaluation")
        job.wait_for(gate.with_suffix(".reached").exists, "a reward call")
        job.strike("engine-0", "rollout")
        gate.unlink()
        found = figures_of(job)
        assert job.attempts("rollout") == job.attempts("engine-0") == 2
        assert not job.events(Kind.PARK)
    assert contents(run.parent) == before
    own = answers(run / "eval/step-2.json")
    assert answers(job.folder.latest_evaluation) == own
    row_hashes = set(job.folder.path.glob("journal/stages/*"))
    assert set(job.folder.path.rglob("*.safetensors")) <= row_hashes

    groups = [[a["reward"] for a in own[i : i + 4]] for i in range(0, 32, 4)]
    means, pairs = map(statistics.mean, groups), (itertools.combinations(g, 2) for g in groups)
    expected = {
        "step": 2,
        "prompts": 8,
        "reward/mean": statistics.mean(itertools.chain(*groups)),
        "reward_stderr": statistics.stdev(means) / 8**0.5,
        "rewards/progress/mean": 0.5,
        "pass@2": statistics.mean(max(pair) >= 1 for pair in itertools.chain(*pairs)),
        "no_signal": statistics.mean(len(set(group)) == 1 for group in groups),
    }
    assert {key: found[key] for key in expected} == pytest.approx(expected)


@pytest.mark.parametrize("model", ["export_adapter", ""])
def test_exports_and_the_initial_model_score_as_in_their_run(run, tmp_path, model):
    first, last = (answers(run / f"eval/step-{step}.json") for step in (0, 4))
    assert [a["response"] for a in first] != [a["response"] for a in last]
    with evaluating(tmp_path, run, f"--model={run / model}" if model else "--step=0") as job:
        assert job.end() == 0, job.story()
    assert answers(job.folder.latest_evaluation) == (last if model else first)
    assert "prompts    8 held-out prompts\n" in job.out()


def test_beside_a_live_run_and_interrupted(tmp_path):
    gate = tmp_path / "gate"
    with Job(tmp_path / "run") as live, tempfile.TemporaryDirectory() as scratch:
        live.env["GATE"], run = str(gate), live.folder.path
        start_training(live, "--training.steps=12", "--rollout.session_id=shared")
        live.wait_step(3)
        gate.touch()
        env = {"XDG_STATE_HOME": str(live.state), "TMPDIR": scratch}
        with evaluating(tmp_path / "a", run, "--json", keep=False, **env) as job:
            found = figures_of(job)
        with evaluating(tmp_path / "b", run, "--step=0", keep=False, GATE=str(gate), **env) as job:
            job.wait_for(lambda: "evaluating" in job.err(), "the evaluation")
            job.interrupt()
            assert job.end() == 130 and not job.out()
        assert not list(Path(scratch).glob("rl_ft-place-*"))
        gate.unlink()
        assert live.end() == 0, live.story()
        assert not live.events(Kind.RESTART) and not live.events(Kind.FAULT)
    own = json.loads(live.folder.evaluation(found["step"]).read_text())
    assert found["reward/mean"] == own["reward/mean"]


LARGE_JOB = """
cluster.launcher = "ray"
model.hf_assets_path = "model"
fault_tolerance = {enable = true, ranks_per_group = 8, process_group = "nccl"}
environment = {factory = "task.py:Game", max_turns = 2, max_reply_tokens = 3}
rl = {teacher = "big", reward = "task.py:graded", samples_per_prompt = 2, eval_prompts = 0}

[rollout]
placement = "colocated"
max_prompt_tokens = 200
max_response_tokens = 200
engine_args = ["--tp", "4", "--attention-backend=fa3"]
groups = [
    {name = "policy", engines = 4},
    {name = "big", role = "frozen", model = "/not/here"},
    {name = "judge", role = "frozen", model = "model", engines = 2},
]
"""
TASK = """
from torchtitan_rl_ft import Judge

class Game:
    def reset(self, **_):
        return "Guess."

    def get_reward(self):
        return 0.0

def graded(prompt, response):
    return float(isinstance(Judge("judge").ask("Good?", max_tokens=2), str))
"""


def test_a_job_for_a_cluster_with_an_environment_a_judge_and_a_teacher(tmp_path):
    save_tool_model(tmp_path / "model")
    (tmp_path / "job.toml").write_text(LARGE_JOB)
    (tmp_path / "task.py").write_text(TASK)
    with evaluating(tmp_path, "job.toml", "--prompts=3", "--json") as job:
        found = figures_of(job)
    assert (found["split"], found["samples"], found["failed_samples"]) == ("train", 6, 0)
    assert found["rewards/graded/mean"] == found["no_signal"] == 1
    assert not (tmp_path / "outputs").exists()
