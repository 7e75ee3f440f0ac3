"""One real job whose code and data are changed under it, before its roles are killed."""

import shutil

import pytest
from job_run import Job

from torchtitan_rl_ft.plugins.sources import copy_of

pytestmark = [pytest.mark.extended, pytest.mark.timeout(280)]

REWARD = """
import os, time

def score(completions, trainer_state, **_):
    from base import BASE
    while trainer_state.global_step >= 2 and os.path.exists("held"):
        time.sleep(0.05)
    return [BASE + i % 2 for i in range(len(completions))]
"""
FILES = {
    "task/reward.py": REWARD,
    "task/base.py": "BASE = 0",
    "own/learning.py": "from .terms import loss\nadvantages = lambda rewards: rewards - 0.5",
    "own/terms.py": "def loss(t): return -t.ratio * t.advantage",
    "train.csv": "prompt\n" + "".join(f"{n}>\n" for n in range(10, 50)),
    "eval.csv": "prompt\n50>\n51>\n",
}
KEYS = (
    *("--rl.reward=task/reward.py:score", "--rl.loss_function=own.learning:loss"),
    *("--rl.advantage_function=own.learning:advantages", "--rollout.engines=1"),
    *("--data.path=train.csv", "--data.eval_path=eval.csv", "--recovery.auto_continue_train"),
)


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("edited")
    write(folder, FILES | {"held": ""})
    with Job(folder / "run") as job:
        job.start(*KEYS, "--training.steps=6").wait_step(2, 150)
        write(folder, {"task/base.py": "BASE = 9", "task/reward.py": "def (", "train.csv": "x"})
        shutil.rmtree(folder / "own")
        (folder / "eval.csv").unlink()
        job.wait_until_ready()
        job.strike("rollout", "trainer-1")
        job.wait_for(lambda: job.attempts("rollout") == job.attempts("trainer-1") == 2, "restarts")
        job.wait_until_ready()
        (folder / "held").unlink()
        assert job.end() == 0, job.story()
        job.assert_whole()
        yield job


@pytest.mark.ci
def test_restarted_roles_run_what_the_job_started_with(job):
    assert [row["reward/mean"] for row in job.metrics()] == [0.5] * 6
    assert job.audit().ok
    assert job.folder.inputs.stat().st_mode & 0o077 == 0


def test_a_resume_takes_the_new_code_and_says_so(job):
    base = job.folder.path.parent / "task/base.py"
    write(job.folder.path.parent, FILES | {"task/base.py": "BASE = 9"})
    assert job.start(*KEYS, "--training.steps=9").end() == 0, job.story()
    assert f"other code than the last one: {base}\n" in job.err()
    assert job.metrics()[-1]["reward/mean"] == 9.5
    kept = [copy_of(base, job.folder.inputs / f"job-{n}").read_text() for n in (1, 2)]
    assert kept == ["BASE = 0", "BASE = 9"]
