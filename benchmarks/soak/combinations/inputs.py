"""Writes the job file, the models and the data of a job of the plan."""

from __future__ import annotations

import json
from pathlib import Path

from benchmarks import ROOT
from benchmarks.soak.combinations.plan import Combination

import image_job
from calling_model import save_tokenizer
from job_run import CONFIG
from moe_models import make_moe
from sample_digests import DUMPS
from torchtitan_rl_ft.models.tiny import make_tiny_model
from wrapped_models import make_wrapped

JOB_FILE, MODEL = "job.toml", "model"

FIXED_LIMITS = ("health_check_", "install_timeout", "init_timeout", "train_timeout")
"""These short limits of the debug job would find a hang before the learned limits do."""


def write(combination: Combination, folder: Path) -> list[str]:
    """Returns the keys that go with the job file, apart from the faults."""
    folder.mkdir(exist_ok=True)
    model, teacher = folder / MODEL, folder / "teacher"
    keys = [*combination.keys, f"--model.hf_assets_path={model}"]
    keys += [DUMPS[0], str(folder / DUMPS[1])]  # they must outlive the run folder
    if combination.has("images"):
        image_job.write_job(folder, "idefics3")
        keys += [f"--data.path={folder}/train.jsonl", f"--data.eval_path={folder}/test.jsonl"]
    elif combination.has("dense"):
        make_tiny_model(model, 0)
    elif combination.has("wrapped"):
        make_wrapped(model, "qwen3_5_text")
    else:
        make_moe(model)
    if combination.has("teacher"):
        frozen = {"name": "teacher", "role": "frozen", "model": str(make_tiny_model(teacher, 1))}
        groups = [{"name": "student", "engines": combination.engines}, frozen]
        keys.append(f"--rollout.groups={json.dumps(groups)}")
    else:
        keys.append(f"--rollout.engines={combination.engines}")
    if combination.has("text") and not combination.has("single turn"):
        for each in filter(Path.exists, (model, teacher)):
            save_tokenizer(each)  # with a chat template
    if combination.has("mirror"):
        keys.append(f"--checkpoint.mirror={folder}/mirror")
    unset = ("engines", "data_source", *(FIXED_LIMITS if combination.has("hangs") else ()))
    lines = (ROOT / "torchtitan_rl_ft" / "configs" / CONFIG).read_text().splitlines(keepends=True)
    (folder / JOB_FILE).write_text("".join(x for x in lines if not x.startswith(unset)))
    return keys
