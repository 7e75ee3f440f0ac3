"""GSPO, dynamic sampling and the overlong penalty in one real job on a data file. The rollout role
is killed once, and after four steps every response is right."""

import json

import pytest
import torch
from job_run import Job
from weight_distance import load_weights

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.rollout.dumps import load_dump
from torchtitan_rl_ft.rollout.starvation import FLAT_GROUP
from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.weights.export.writer import read_record

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

REWARD = """
import os, time

def varied(completion_ids, Answer, trainer_state, **_):
    if trainer_state.global_step == 2 and not os.path.exists("waiting"):
        open("waiting", "w").close()
        time.sleep(600)
    if trainer_state.global_step >= 4 or Answer[0] == "easy":
        return [1.0] * len(completion_ids)
    return [float(i % 2) for i in range(len(completion_ids))]
"""
KEYS = {
    "data.path": "train.csv",
    "data.eval_path": "eval.csv",
    "rl.reward": "mine.py:varied",
    "rl.loss": "gspo",
    "rl.loss_norm": "sample",
    "rl.clip_ratio_low": 3e-4,
    "rl.clip_ratio_high": 4e-4,
    "rl.dynamic_sampling": "true",
    "rl.overlong_buffer_tokens": 4,
    "rl.overlong_penalty": 0.5,
    "rl.max_dropped_batches": 5,
    "rollout.max_response_tokens": 8,
    "rollout.engines": 1,
    "rollout.engine_args": '["--dtype=bfloat16"]',
    "rollout.save_debug_rollout_data": "rollouts/{rollout_id}.safetensors",
    "fault_tolerance.replica_groups": 1,
    "training.steps": 9,
}


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("recipes")
    for name, numbers in {"train.csv": range(20, 32), "eval.csv": range(50, 54)}.items():
        rows = [f"{n}>,{'hard' if n % 3 else 'easy'}" for n in numbers]
        (folder / name).write_text("\n".join(["Question,Answer", *rows]))
    (folder / "mine.py").write_text(REWARD)
    with Job(folder / "run") as job:
        job.start(*(word for key, value in KEYS.items() for word in (f"--{key}", str(value))))
        job.wait_for((folder / "waiting").exists, "the rewards of step 3")
        process.kill(job.process_of("rollout"))
        assert job.end() == 0, job.story()
        job.assert_whole()
        yield job


def test_each_group_is_trained_once_or_dropped(job):
    found = job.audit()
    assert found.ok and job.attempts("rollout") == 2
    assert found.counts["trained"] == 16 and set(found.dropped) == {FLAT_GROUP}
    assert sum(row["dropped_groups/filtered"] for row in job.metrics()) > 0


def test_batches_have_a_signal_before_the_penalty(job):
    assert job.metrics()[0]["overlong/penalty"] < 0  # later, the model may have learned to be brief
    for row in job.metrics():
        arrays = load_dump(job.folder.path / f"rollouts/{row['step']}.safetensors").batch.arrays
        offsets = arrays["sample_offsets"]
        lengths = offsets[1:] - offsets[:-1] - arrays["prompt_lens"]
        penalties = -0.5 * (lengths - 4).clip(min=0) / 4
        assert all(set(group) == {0, 1} for group in (arrays["rewards"] - penalties).reshape(4, 4))
        assert row["overlong/penalty"] == pytest.approx(penalties.mean())
        assert 0 < row["reward/unfiltered"] < 1


def test_the_narrow_clip_does_not_act_on_the_noise_of_a_bfloat16_engine(job):
    assert all(row["logprob_diff/mean"] > 1e-3 for row in job.metrics())
    assert all(row["ratio/clipped"] == 0 and row["grad_norm"] > 0 for row in job.metrics())


def test_the_mastered_task_ends_with_an_evaluated_and_exported_model(job):
    assert "the signal ran out after step 4 of 9" in job.out()
    last = job.events(Kind.EVAL)[-1]
    assert (last.step, last.data["reward"]) == (4, 1.0)
    assert json.loads((job.folder.export / "export.json").read_text())["step"] == 4
    assert job.newest_checkpoint() == 4


def test_the_early_end_exports_the_trainers_weights_and_not_the_engines(job, tmp_path):
    assert read_record(job.folder.export)["published_dtype"] == "bfloat16"
    export_checkpoint(job.folder.path, tmp_path / "out")
    exported = load_weights(job.folder.export)
    torch.testing.assert_close(exported, load_weights(tmp_path / "out"), rtol=0, atol=0)
    assert any((t != t.bfloat16()).any() for t in exported.values())
