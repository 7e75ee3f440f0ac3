"""`check` and `run` warn if a save or an upload does not fit in the time that the job has."""

import re

import pytest
from null_gpu import models

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.planning import save_time
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.planning.step_time import StepTime
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight import survey
from torchtitan_rl_ft.job.preflight.checks import saving
from torchtitan_rl_ft.job.preflight.start import Command, Start

MIRROR = "--checkpoint.mirror=/mirror/run"
LARGE = "qwen3_235b_a22b_math.toml", "qwen3-235b-a22b", 32
MEDIUM = "qwen3_8b_math.toml", "qwen3-8b", 0
SMALL = "qwen3_gsm8k_4gpu.toml", "qwen3-0.6b", 0


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def findings(recipe, *keys, command=Command.CHECK):
    file, model, nodes = recipe
    named = f"--model.hf_assets_path={models.write('.', model).resolve()}"
    with assume_gpus([Gpu(str(n), memory_bytes=80 << 30) for n in range(8)]):
        start = Start(resolve([f"--job.config_file={file}", named, *keys]), command)
        start.size = policy_size(start.job)
        start.cluster = survey.described(start.job, nodes).layout if nodes else None
        return list(saving.findings(start))


def warnings(recipe, *keys):
    found = [f.text for f in findings(recipe, *keys) if f.ok is None]
    assert found == [f.text for f in findings(recipe, *keys, command=Command.RUN)]
    return found


def step_takes(monkeypatch, generation_s, training_s):
    monkeypatch.setattr(save_time, "step_time", lambda *_: StepTime(generation_s, training_s))


def test_a_small_job_that_saves_every_step_hears_nothing(monkeypatch):
    step_takes(monkeypatch, 1, 1)
    keys = (
        "--checkpoint.interval=1",
        "--recovery.exit_notice_s=30",
        "--recovery.mirror_timeout_s=60",
    )
    assert findings(SMALL, MIRROR, *keys) == []


def test_the_8b_recipe_saves_within_the_notice_of_the_examples():
    assert warnings(MEDIUM, "--recovery.exit_notice_s=300") == []


def test_a_large_save_and_its_upload_are_compared_with_the_notice():
    """235.09e9 parameters of 12 bytes take 353 s from eight nodes, and 7,053 s to the mirror."""
    rare = "--checkpoint.interval=50", "--recovery.checkpoint_interval_in_mins=600"
    (told,) = findings(LARGE, *rare)
    assert told.ok and "353 s at 1 GB/s from each of 8 nodes" in told.text
    (text,) = warnings(LARGE, *rare, "--recovery.exit_notice_s=300")
    assert "recovery.exit_notice_s = 300" in text and "would repeat the steps" in text
    assert findings(LARGE, *rare, "--recovery.exit_notice_s=360") == []
    (text,) = warnings(LARGE, *rare, MIRROR, "--recovery.exit_notice_s=360")
    assert "uploading it roughly 118 minutes at 0.4 GB/s" in text and "with its disk" in text


@pytest.mark.parametrize(
    ("keys", "too_slow"),
    [
        ("--checkpoint.interval=1", ["writing", "uploading"]),
        ("--checkpoint.interval=2", ["uploading"]),
        ("--checkpoint.interval=2 --rl.mode=sync --rl.max_policy_age=0", ["uploading"]),
        ("--checkpoint.interval=3 --rl.mode=sync --rl.max_policy_age=0", []),
        ("--checkpoint.interval=3", ["uploading"]),
        ("--checkpoint.interval=5", []),
        ("--checkpoint.interval=5 --recovery.checkpoint_interval_in_mins=1.5", ["uploading"]),
        ("--checkpoint.interval=1 --training.steps=1 --lr_scheduler.warmup_steps=0", []),
    ],
)
def test_a_save_and_an_upload_are_compared_with_the_interval(monkeypatch, keys, too_slow):
    """A checkpoint of 98 GB takes 98 s to write, and 246 s to upload."""
    step_takes(monkeypatch, 60, 30)
    found = warnings(MEDIUM, MIRROR, *keys.split())
    assert [text.split()[0] for text in found] == too_slow
    key = "checkpoint_interval_in_mins" if "in_mins" in keys else "checkpoint.interval"
    assert all(re.search(f"GB/s, but .*{key} = .* saves about every", text) for text in found)


def test_only_a_limit_that_is_set_is_compared_with_the_last_upload():
    rare = "--checkpoint.interval=50", "--recovery.checkpoint_interval_in_mins=600"
    assert warnings(LARGE, *rare, MIRROR) == []
    (text,) = warnings(LARGE, *rare, MIRROR, "--recovery.mirror_timeout_s=900")
    assert "137 minutes" in text and "recovery.mirror_timeout_s = 900" in text
