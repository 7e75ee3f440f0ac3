"""The shipped jobs, the examples and the manual's recipes follow the manual's advice."""

import re
from pathlib import Path

import pytest
from start_rules import check

from torchtitan_rl_ft.config.resolve import resolve

ROOT = Path(__file__).parents[2]
FILES = sorted([*ROOT.glob("torchtitan_rl_ft/configs/*.toml"), *ROOT.glob("examples/*/*.toml")])


def assert_follows_the_advice(file, run):
    job = resolve([f"--job.config_file={file}", f"--job.dump_folder={run}"])
    rl = job.sections.rl
    assert [text for text in check(job).warnings if "model directory" not in text] == []
    assert rl.clip_against == "trainer"
    assert rl.mode != "async" or rl.max_policy_age >= 2
    if job.sections.lora.enabled:
        assert job.get("optimizer.lr") >= 1e-5 and not job.is_set("checkpoint.export_dtype")
    else:
        assert job.get("training.dtype") == "float32"


@pytest.mark.parametrize("file", FILES, ids=lambda file: f"{file.parent.name}/{file.stem}")
def test_a_job_file(file, tmp_path):
    assert_follows_the_advice(file, tmp_path)


@pytest.mark.parametrize("name", ["GSPO", "CISPO", "DAPO"])
def test_a_recipe_of_the_manual(name, tmp_path):
    page = (ROOT / "docs/reference/algorithms.md").read_text()
    (recipe,) = re.findall(rf"### {name}\n+```toml\n(.*?)```", page, re.DOTALL)
    (tmp_path / "job.toml").write_text(recipe + "[training]\nseq_len = 4096\n")
    assert_follows_the_advice(tmp_path / "job.toml", tmp_path)
