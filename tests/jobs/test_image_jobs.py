"""Real jobs whose prompts have images, through faults."""

import json
import shutil

import pytest
from image_batches import WIDE
from image_job import ImageJob, assert_saw_the_same_images, write_job
from job_run import COMMAND
from kept_responses import trained_responses
from vision_models import Reference
from wrapped_models import released_class

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.models.vision import image_settings
from torchtitan_rl_ft.weights.export.adapters import beside

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]


def test_kills_change_no_bit_of_the_weights(tmp_path):
    config = write_job(tmp_path, "qwen3_vl", masks=True)
    with ImageJob(tmp_path / "calm", config, "--rollout.weight_transport disk") as calm:
        expected = calm.begin().finish()
    with ImageJob(tmp_path / "killed", config) as job:
        job.begin(until_step=1).run_into_answers_of(2)
        for picture in tmp_path.glob("*.jpg"):  # the job has its own copy
            picture.unlink()
        job.strike("engine-0")
        frozen = job.run_into_answers_of(3)
        assert any(move.data["tokens"] for move in job.events(Kind.MOVE)), "no answer was continued"
        job.strike("rollout")
        faults.resume(frozen)
        job.run_to_half_of(4)
        job.strike("trainer-0")
        assert job.finish() == expected
    assert_saw_the_same_images(job)
    assert trained_responses(job.folder) == trained_responses(calm.folder)
    assert {row["rewards/arrived/mean"] for row in job.metrics()} == {1}
    assert_limits_images(job.folder.export)
    released_class(job.folder.export)
    initial, trained = (
        Reference(folder).logprobs([WIDE, "What is this?"], [40, 41, 2])
        for folder in (tmp_path / "model", job.folder.export)
    )
    assert (trained - initial).abs().max() > 1e-3


def assert_limits_images(export):
    settings = image_settings(export)
    assert settings.get("do_image_splitting") is False or settings["size"]["longest_edge"] == 4096


def test_colocated_lora_in_bfloat16(tmp_path):
    keys = """--rollout.placement colocated --lora.rank 4 --rl.kl_coef 0.1
        --training.mixed_precision_param bfloat16 --rollout.engine_args=--dtype=bfloat16"""
    with ImageJob(tmp_path / "job", write_job(tmp_path, "qwen2_5_vl"), keys) as job:
        job.begin(until_step=3).run_to_half_of(3)
        job.strike("engine-0", "trainer-0")
        job.finish()
    assert_saw_the_same_images(job, limit=0.02)
    assert_limits_images(job.folder.export)
    assert_limits_images(beside(job.folder.export))


def test_async_with_three_groups(tmp_path):
    keys = """--rl.mode async --rl.max_policy_age 2 --lora.rank 4 --rl.samples_per_prompt 3
        --fault_tolerance.replica_groups 3 --fault_tolerance.min_replica_size 3"""
    with ImageJob(tmp_path / "job", write_job(tmp_path, "qwen3_5"), keys) as job:
        job.begin(until_step=3).wait_step(2, timeout_s=300)
        job.strike("trainer-1", "serving")
        job.finish()
    assert_saw_the_same_images(job)
    assert job.events(Kind.HEAL)


def pictures(run):
    found = json.loads((run / "eval.json").read_text())["answers"]
    return [each["thumbnails"] for each in found if not each.get("sample")]


def test_damage_the_mirror_a_rollback_and_dumps_change_nothing(tmp_path):
    config = write_job(tmp_path, "idefics3")
    dumps = f"{tmp_path}/dumps/{{rollout_id}}.safetensors"
    with ImageJob(tmp_path / "calm", config, f"--rollout.save_debug_rollout_data {dumps}") as calm:
        expected = calm.begin().finish()
        calm.spawn("eval", *COMMAND, "eval", str(calm.folder.path), "--out", "scored")
        assert calm.end("eval") == 0, calm.err("eval")
        assert pictures(tmp_path / "calm/scored") == pictures(calm.folder.path)
        back = calm.command("rollback", str(calm.folder.path), "--to-step", "3")
        assert back.returncode == 0, back.stderr
        assert calm.begin().finish() == expected

    mirrored = f"--checkpoint.mirror {tmp_path}/mirror"
    with ImageJob(tmp_path / "lost", config, mirrored) as job:
        job.begin(until_step=2).run_to_half_of(2)
        for pack in job.folder.images.iterdir():
            with open(pack, "r+b") as file:
                file.write(bytes(pack.stat().st_size // 2))
        job.allow_half_of(4)
        assert job.end() != 0 and "is damaged" in job.err(), job.story()
        job.begin(until_step=4).run_to_half_of(4)
        job.processes["supervisor"].terminate()
        assert job.end() == 75, job.story()
    shutil.rmtree(tmp_path / "lost")
    with ImageJob(tmp_path / "new", config, mirrored) as job:
        assert job.begin().finish() == expected
        assert job.events(Kind.RESTORE)[-1].step == 3

    for picture in tmp_path.glob("*.jpg"):
        picture.unlink()
    keys = f"--rollout.load_debug_rollout_data {dumps} --fault_tolerance.ranks_per_group 2"
    with ImageJob(tmp_path / "replay", config, keys) as job:
        assert job.begin().end() == 0, job.story()
    assert_saw_the_same_images(job)
