"""What `[lora]` accepts, at a start and at a resume."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file
from start_rules import mistakes, said_by

from torchtitan_rl_ft.config.derived.lora import job_lora, keeps_base_as_reference, trainer_lora
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.job.preflight.rules import lora, unused_keys
from torchtitan_rl_ft.job.resuming import require_same_model
from torchtitan_rl_ft.models.peft import ADAPTER_WEIGHTS, peft_key
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.weights.initial_adapter import initial_folder

RANK, FROM = "--lora.rank=2", "--lora.adapter_path=adapter"
KEY = peft_key("model.layers.0.self_attn.q_proj.lora_B")


def job(*keys):
    return resolve(["--job.dump_folder=run", "--model.hf_assets_path=base", *keys])


def said(*keys, rule=lora.problems):
    return said_by(rule, job(*keys))


def write_adapter(changed=(), folder="adapter", **options):
    shapes = job_lora(job(RANK, "--lora.targets=q_proj"), Path("base")).factor_shapes()
    shapes = {peft_key(name): shape for name, shape in shapes.items()} | dict(changed)
    Path(folder).mkdir(exist_ok=True)
    tensors = {key: np.full(s, len(folder), np.float16) for key, s in shapes.items() if s}
    save_file(tensors, Path(folder, ADAPTER_WEIGHTS))
    config = {"peft_type": "LORA", "r": 2, "lora_alpha": 3} | options
    Path(folder, "adapter_config.json").write_text(json.dumps(config))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_tiny_model(tmp_path / "base", 0)
    write_adapter()


@pytest.mark.parametrize(
    ("base", "model", "is_refused"),
    [
        ("Qwen/Qwen3-8B-Base", "Qwen/Qwen3-8B", True),
        ("qwen/qwen3-8b", "Qwen/Qwen3-8B", False),
        ("/models/other", "Qwen/Qwen3-8B", False),
        (None, "Qwen/Qwen3-8B", False),
        ("Qwen/Qwen3-8B", "base", False),
    ],
)
def test_an_adapter_of_another_hub_model_is_refused(base, model, is_refused):
    write_adapter(base_model_name_or_path=base)
    new = job(FROM, f"--model.hf_assets_path={model}")
    assert not said_by(lora.problems, new)

    def count(messages):
        return sum(f"trained on {base}, and the job's" in each for each in messages)

    assert count(mistakes(new).problems) == is_refused
    resumed = mistakes(new, continues=True)
    assert (count(resumed.problems), count(resumed.warnings)) == (0, is_refused)


def test_keys_may_repeat_what_the_adapter_says():
    assert said(FROM) == said(FROM, RANK, "--lora.alpha=3", "--lora.targets=q_proj") == []


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ([RANK, "--lora.targets=lm_head"], "choose from down_proj, gate_proj, k_proj"),
        ([RANK, "--lora.targets=proj", "--model.hf_assets_path="], "'proj' names no layer"),
        ([RANK, "--checkpoint.initial_load_path=/x"], "an adapter in lora.adapter_path"),
        ([RANK, "--parallelism.spmd_backend=full_dtensor"], "spmd_types"),
        ([FROM, "--lora.rank=4"], "has rank 2"),
        ([FROM, "--lora.alpha=4"], "has alpha 3"),
        ([FROM, "--lora.targets=v_proj"], "targets (q_proj)"),
        ([FROM, "--rollout.debug_mode=rollout_only"], "only trainers apply an adapter"),
        (["--lora.adapter_path=base"], "adapter_config.json does not exist"),
    ],
)
def test_wrong_keys_are_refused(keys, why):
    (problem,) = said(*keys)
    assert why in problem


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"use_dora": True}, "use_dora = true is not supported"),
        ({"init_lora_weights": "pissa"}, "init_lora_weights"),
        ({"alpha_pattern": {"q_proj": 1}}, "alpha_pattern"),
        ({"a_later_variant": 1}, "a_later_variant"),
        ({"r": "2"}, "not a positive integer"),
        ({"r": 3}, "at rank 3"),
        ({"changed": {KEY: None}}, f"has no {KEY}"),
        ({"changed": {peft_key("lm_head.lora_A"): (2, 2)}}, "holds base_model.model.lm_head"),
    ],
)
def test_an_adapter_that_would_compute_something_else_is_refused(options, why):
    write_adapter(**options)
    (problem,) = said(FROM)
    assert why in problem and "lora.adapter_path" in problem


def test_a_job_without_trainers_keeps_the_record_of_the_adapter():
    record_model(job(RANK), fresh=True)
    record_model(job("--rollout.debug_mode=rollout_only"), fresh=True)
    require_same_model(job(RANK), job(RANK))


def test_each_job_has_a_copy_of_the_adapter_that_the_run_started_from():
    record_model(job(FROM), fresh=True)
    copy, weights = Path(initial_folder(job(FROM))), Path("adapter", ADAPTER_WEIGHTS).read_bytes()
    shutil.rmtree(copy)  # as after a download from the mirror
    record_model(job(FROM), fresh=False)
    assert not keeps_base_as_reference(job(FROM))
    write_adapter(folder="other", lora_alpha=5)
    shutil.copytree("other", "adapter", dirs_exist_ok=True)
    assert Path(initial_folder(job(FROM)), ADAPTER_WEIGHTS).read_bytes() == weights
    assert trainer_lora(job(FROM), Path("base")).alpha == 3
    record_model(job(FROM), fresh=True)
    assert (copy / ADAPTER_WEIGHTS).read_bytes() != weights


def test_a_run_of_an_earlier_release_keeps_the_base_as_its_reference():
    record_model(job(FROM), fresh=True)
    record = Path("run/model_metadata/lora.json")
    record.write_text(record.read_text().replace(',"kl_to_initial":true', ""))
    Path("run/model_metadata/weights.xxh3").unlink()  # so that the record is written again
    record_model(job(FROM), fresh=False)
    assert keeps_base_as_reference(job(FROM))


def test_settings_without_effect_are_named():
    assert "has no effect" in said("--lora.alpha=3", "--lora.rank=0", rule=unused_keys.warnings)[0]
    clip = "--lora.rank=2", "--rl.clip_ratio_high=0.3"
    assert "rl.clip_ratio_high" in said(*clip, rule=unused_keys.warnings)[0]
    assert not said(*clip, "--rl.updates_per_batch=2", rule=unused_keys.warnings)


@pytest.mark.parametrize(
    ("before", "after", "had"),
    [
        ([], [RANK], "no LoRA adapter"),
        ([RANK], [], "a LoRA adapter"),
        ([RANK], ["--lora.rank=3"], "rank 2"),
        ([RANK], [RANK, "--lora.alpha=1"], "alpha 4"),
        ([RANK], [RANK, "--lora.targets=q_proj"], r"\d+ targets"),
        ([RANK], [FROM], "no initial adapter"),
        ([FROM], ["--lora.adapter_path=other"], "another initial adapter"),
    ],
)
def test_a_resume_needs_the_same_adapter(before, after, had):
    write_adapter(folder="other")
    record_model(job(*before), fresh=True)
    require_same_model(job(*before), job(*before))
    with pytest.raises(ConfigError, match=f"cannot resume with lora.* has {had}"):
        require_same_model(job(*before), job(*after))
