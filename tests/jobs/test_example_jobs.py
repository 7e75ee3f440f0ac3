"""The examples run as their READMEs say, and learn."""

import runpy
import shutil
from pathlib import Path

import pytest
from job_run import COMMAND, SUPERVISOR, Job
from pretrained import require_model, require_smollm2

from torchtitan_rl_ft.events.log import Kind

EXAMPLES = Path(__file__).parents[2] / "examples"

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.timeout(700)]


def run(name, folder, *overrides, timeout_s=600):
    with Job(folder / "run") as job:
        words = str(EXAMPLES / name / "job.toml"), "--job.dump_folder=run", "--job.use_gpus=false"
        job.spawn(SUPERVISOR, *COMMAND, "run", *words, *overrides)
        assert job.end(timeout_s=timeout_s) == 0, job.story()
    assert job.audit().ok
    return job


def test_own_loss(tmp_path):
    job = run("own_loss", tmp_path)
    assert job.events(Kind.EVAL)[-1].data["reward"] > job.metrics()[0]["reward/mean"] + 0.4


@pytest.mark.parametrize("name", ["own_data", "lora"])
def test_smollm2_learns(name, tmp_path):
    require_smollm2()
    before, after = (event.data["reward"] for event in run(name, tmp_path).events(Kind.EVAL))
    assert after > before + 0.3


@pytest.mark.timeout(2500)
def test_smolvlm_learns_from_its_pictures(tmp_path):
    """A constant answer scores 0.25."""
    require_model("HuggingFaceTB/SmolVLM-256M-Instruct")
    example = shutil.copytree(EXAMPLES / "images", tmp_path / "images")
    runpy.run_path(str(example / "draw.py"), run_name="__main__")
    job = run(example, tmp_path, timeout_s=2400)
    before, after = (event.data["reward"] for event in job.events(Kind.EVAL))
    assert after > max(before + 0.2, 0.6)


def test_one_step_of_lookup(tmp_path):
    """Its benchmark trains it to the end."""
    require_smollm2()
    short = "--training.steps=1", "--rl.groups_per_step=2", "--rl.eval_prompts=2"
    (row,) = run("lookup", tmp_path, *short).metrics()
    assert row["episodes/calls"] > row["episodes/finished"] / 2
