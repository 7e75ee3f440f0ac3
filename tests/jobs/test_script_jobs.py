"""Real jobs that a Python script starts, with its own data and functions."""

import json
import pickle
import sys

import psutil
import pytest
from calling_model import make_calling_model
from job_run import COMMAND, SUPERVISOR, Job

from torchtitan_rl_ft.base.host.process import descendants
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.task.environments import names
from torchtitan_rl_ft.task.plugins.forks.script import TITLE

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


# Objects of every kind ------------------------------------------------------------------

NEW_CODE = "other code than the last one"

SCRIPT = '''
import dataclasses, decimal, functools, logging, os, sqlite3, sys
import torchtitan_rl_ft
import neighbour

KINDS, SEEN = {"a", "b", "c", "d"}, {}

@dataclasses.dataclass
class State:
    total: int = 0

NOW = State()

def add(amount: int, factor) -> int:
    """Adds.

    Args:
        amount: How much.
    """
    NOW.total += amount * factor
    return amount

class Game:
    def reset(self, **row):
        NOW.total = 0
    def get_reward(self):
        return NOW.total
    def state_dict(self):
        return NOW
    def load_state_dict(self, state):
        NOW.total = state.total

def played(environments, **_):
    return [float(isinstance(each, Game)) for each in environments]

def typed(completions, grid, **_):
    SEEN["kinds"] = len(KINDS)
    return [float(each == {"cells": ((1, 2),)}) for each in grid]

DB, CALLS = sqlite3.connect(":memory:"), []
DB.executescript("create table t(x); insert into t values (3)")
decimal.getcontext().prec = 2

def third(completions, **_):
    with open("calls", "a") as log:
        print(os.getpid(), len(CALLS), file=log)
    CALLS.append(completions)
    [[divisor]] = DB.execute("select x from t")
    return [float(decimal.Decimal(1) / divisor)] * len(completions)

def loss(tokens, scale):
    return scale + neighbour.SHAPING.penalty + 1e-6 * tokens.logprob

logging.basicConfig(level=logging.INFO)
neighbour.SHAPING.penalty, os.environ["BONUS"] = 2, "10"

rewards = [played, third, typed, lambda completions, **_: [SEEN["kinds"]] * len(completions)]
job = {
    "job.dump_folder": "run",
    "model.hf_assets_path": "model",
    "data.path": [{"prompt": str(n), "grid": {"cells": ((1, 2),)}} for n in range(60)],
    "environment": {"factory": Game, "tools": [functools.partial(add, factor=100)], "max_turns": 3},
    "rl.reward": [*rewards, functools.partial(neighbour.flat, value=0.25), neighbour.shaped],
    "rl.loss_function": functools.partial(loss, scale=5),
    "rl.advantage_function": lambda rewards: rewards - rewards.mean(),
    "rl": {"groups_per_step": 2, "samples_per_prompt": 4, "eval_prompts": 2, "reward_workers": 1},
    "rollout": {"engines": 1, "max_prompt_tokens": 32, "max_response_tokens": 96},
    "training": {"steps": int(sys.argv[1]), "mixed_precision_param": "float32"},
    "fault_tolerance.replica_groups": 1,
    "checkpoint.mirror": "mirror",
}
if sys.argv[2:]:
    found = torchtitan_rl_ft.evaluate(None, job, samples=2, step=int(sys.argv[1]))
    sys.exit(print(found["step"], found["rewards/shaped/mean"], found["rewards/third/mean"]))
job["recovery.allow_changes"] = int(sys.argv[1]) > 7  # the reward is edited after step 7
sys.exit(torchtitan_rl_ft.run(None, job).exit_code)
'''
NEIGHBOUR = """
import argparse, logging, os, threading

SHAPING, LOCK = argparse.Namespace(penalty=0), threading.Lock()

def flat(completions, value, **_):
    return [value] * len(completions)

def shaped(completions, **_):
    with LOCK:
        logging.getLogger(__name__).info("the reward is shaped")
    return [float(os.getenv("BONUS", 0)) - SHAPING.penalty] * len(completions)
"""
TORCHRUN = {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_USE_AGENT_STORE": "True"}
TORCHRUN |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}


def series(job):
    return len(json.loads((job.folder.path / "eval_series.json").read_text())["digests"])


def calls(job):
    """For each call of `third`, its pid and the number of calls that it found in the list."""
    lines = (job.folder.path.parent / "calls").read_text().splitlines()
    return [tuple(map(int, line.split())) for line in lines]


def finish(job, *command):
    job.spawn(SUPERVISOR, *command)
    assert job.end(timeout_s=400) == 0, job.story()
    job.assert_whole()
    return job.err()


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """Its rollout was killed while the script's file and its neighbour were gone. The script has
    the variables of torchrun."""
    folder = tmp_path_factory.mktemp("script")
    make_calling_model(folder / "model", end_logit=3)
    (source := folder / "src").mkdir()
    (source / "train.py").write_text(SCRIPT)
    (source / "neighbour.py").write_text(NEIGHBOUR)
    with Job(folder / "run") as job:
        job.script = job.spawn(SUPERVISOR, sys.executable, "src/train.py", "6", **TORCHRUN).pid
        job.wait_step(1)
        moved = source.rename(folder / "moved")
        children = psutil.Process(job.script).children()
        [server] = [ProcessId.of(c.pid) for c in children if TITLE in " ".join(c.cmdline())]
        job.forks = [server, *descendants(server)]
        assert names.find(job.folder.path, names.IDLE, names.PLAYING, names.STEPPING)
        job.strike("rollout")
        assert job.end() == 0, job.story()
        job.assert_whole()
        assert job.attempts("rollout") == 2
        moved.rename(source)
        yield job


@pytest.mark.ci
def test_objects_of_every_kind_train_through_a_kill(trained):
    for row in trained.metrics()[:6]:
        means = [row[f"rewards/{name}/mean"] for name in ("played", "typed", "lambda", "flat")]
        assert means == [1, 1, 4, 0.25]
        assert row["rewards/shaped/mean"] == 8
        assert row["rewards/third/mean"] == pytest.approx(0.33)
        assert row["rewards/environment/mean"] > 10
        assert row["loss"] == pytest.approx(7, rel=0.01)
    assert "INFO:neighbour:the reward is shaped" in trained.err()
    assert len(made := calls(trained)) >= 12
    assert made == [(trained.script, n) for n in range(len(made))]
    assert not any(each.alive() for each in trained.forks)


def test_only_the_script_resumes_the_run(trained):
    job, run = trained, str(trained.folder.path)
    script = job.folder.path.parent / "src/train.py"
    for name, *words in (("run", "--run-folder", run, "--training.steps=7"), ("eval", run)):
        job.spawn(name, *COMMAND, name, *words)
        assert job.end(name) == 2 and "Run the script again" in job.err(name), job.story()

    assert NEW_CODE not in finish(job, sys.executable, str(script), "7")
    assert (job.step(), series(job), job.metrics()[-1]["rewards/shaped/mean"]) == (7, 1, 8)

    script.write_text("# Every line moves.\n" + SCRIPT.replace("0.25", "0.5"))
    [said] = [x for x in finish(job, sys.executable, str(script), "8").split("\n") if NEW_CODE in x]
    assert said.endswith(": __main__:flat")
    assert (series(job), job.metrics()[-1]["rewards/flat/mean"]) == (2, 0.5)

    script.write_text(script.read_text().replace('= 2, "10"', '= 3, "10"'))
    [said] = [x for x in finish(job, sys.executable, str(script), "9").split("\n") if NEW_CODE in x]
    assert said.endswith(": neighbour.SHAPING")
    assert (series(job), job.metrics()[-1]["rewards/shaped/mean"]) == (3, 7)

    job.spawn("evaluate", sys.executable, str(script), "9", "evaluate")
    assert job.end("evaluate") == 0 and job.out("evaluate").endswith("\n9 7.0 0.33\n"), job.story()
    assert "has no effect" not in job.err("evaluate")

    job.spawn("download", *COMMAND, "download", "mirror", "copy")
    assert job.end("download") == 0, job.story()
    job.spawn("copy", *COMMAND, "run", "--run-folder", "copy", "--training.steps=10")
    assert job.end("copy") == 2 and "Run the script again" in job.err("copy"), job.story()


# A script that hangs or dies in its reward ----------------------------------------------

FAILING = """
import os, sys, time
import torchtitan_rl_ft

def ones(completions, trainer_state, **_):
    while trainer_state.global_step >= int(sys.argv[2]):
        os._exit(9) if sys.argv[1] == "dies" else time.sleep(600)
    return [text.count("1") for text in completions]

keys = {
    "data": {"path": [{"prompt": f"{n}>"} for n in range(10, 90)], "apply_chat_template": False},
    "job.dump_folder": "run",
    "training.steps": 6,
    "fault_tolerance.replica_groups": 1,
    "rollout": {"engines": 1, "retain_ttl": 0},
    "rl": {"reward": ones, "reward_timeout_s": 0.5, "eval_prompts": 0, "mode": "sync"},
    "environment.outage_timeout_s": 20,
    "environment.error_reward": -1,
}
sys.exit(torchtitan_rl_ft.run(None, keys).exit_code)
"""


@pytest.mark.parametrize(("how", "code"), [("hangs", 1), ("dies", 9)])
def test_the_job_saves_and_exits_without_its_script(tmp_path, how, code):
    (tmp_path / "train.py").write_text(FAILING)
    with Job(tmp_path / "run") as job:
        job.spawn(SUPERVISOR, sys.executable, "train.py", how, "3")
        assert job.end(timeout_s=300) == code, job.story()
        assert job.left(within_s=60) == []
        assert how == "dies" or "the script is stuck in rl.reward" in job.err(), job.story()
        assert job.step() == 3 and [*(job.folder.path / "checkpoint").glob("step-3-*")]
        assert all(row["reward/mean"] >= 0 for row in job.metrics())


# The result, in a script without a `__main__` guard -------------------------------------

REWARD = """
from torchtitan_rl_ft import Prompt, Response

def digits(prompt: Prompt, response: Response) -> float:
    return sum(a == b for a, b in zip(response.text, prompt.answer)) / 2
"""

UNGUARDED = """
import pathlib, pickle
import torch
import torchtitan_rl_ft
from my_task import digits

rows = [{"prompt": f"{n}>", "answer": "".join(sorted(str(n)))} for n in range(10, 90)]
keys = {
    "data": {"path": rows, "apply_chat_template": False},
    "job.dump_folder": pathlib.Path("run"),
    "training.steps": 6,
    "fault_tolerance.replica_groups": 1,
    "rollout.engines": 1,
    "rl.reward": digits,
    "export.best": True,
}
chaos = {"chaos": {"enable": True, "faults": ["kill rollout at step 2"]}}
result = torchtitan_rl_ft.run("rl_ft_debug.toml", keys | chaos)
pathlib.Path("result").write_bytes(pickle.dumps(result))
options = {"step": 6, "split": "held-out", "samples": 1, "out": "scored"}
assert torchtitan_rl_ft.evaluate("rl_ft_debug.toml", keys, **options)["temperature"] == 0
"""


def answers(folder):
    return [a | {"version": 0} for a in json.loads(folder.latest_evaluation.read_text())["answers"]]


def test_a_script_gets_the_result_of_a_job_with_a_kill_and_scores_its_checkpoint(tmp_path):
    (tmp_path / "my_task.py").write_text(REWARD)
    (tmp_path / "train.py").write_text(UNGUARDED)
    with Job(tmp_path / "run") as job:
        job.spawn(SUPERVISOR, sys.executable, "train.py", XDG_CACHE_HOME=f"{tmp_path}/cache")
        assert job.end(timeout_s=300) == 0, job.story()
        result = pickle.loads((tmp_path / "result").read_bytes())
        assert result.ok, job.story()
        job.assert_whole()
        assert job.left(within_s=10) == []
    assert "step 6/6" in job.out()
    assert [row["step"] for row in result.metrics] == list(range(1, 7))
    assert result.metrics[-1]["rewards/digits/mean"] == result.metrics[-1]["reward/mean"]
    assert result.evaluations[-1]["step"] == result.steps == 6
    assert [(fault["role"], fault["recovered"]) for fault in result.faults] == [("rollout", True)]
    assert 0 < result.ettr < 1
    assert (result.export_path / "model.safetensors").exists()
    assert (result.best_export_path, result.adapter_path) == (job.folder.export_best, None)
    assert result.report == json.loads(job.command("report", str(job.folder.path), "--json").stdout)
    assert answers(RunFolder(tmp_path / "scored")) == answers(job.folder)
