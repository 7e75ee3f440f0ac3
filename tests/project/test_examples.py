"""Each example is a valid job with a README. Jobs that need no GPU also run, in the extended and
the cluster tests."""

import re
from pathlib import Path

import pytest
from code_sandbox import HAS_SANDBOX, NO_SANDBOX
from start_rules import check

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import make_tiny_model

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    "file", sorted(ROOT.glob("examples/*/job.toml")), ids=lambda p: p.parent.name
)
def test_the_job_is_valid_and_described(file, tmp_path, monkeypatch):
    if file.parent.name == "distillation":  # its README makes these first
        monkeypatch.chdir(tmp_path)
        (models := Path("outputs/distillation_models")).mkdir(parents=True)
        for name in ("teacher", "judge"):
            make_tiny_model(models / name, 0)
    if file.parent.name == "mixture" and not HAS_SANDBOX:
        pytest.skip(NO_SANDBOX)
    report = check(resolve(["--job.config_file", str(file)]))
    assert report.problems + report.warnings == []
    readme = file.with_name("README.md").read_text()
    assert f"torchtitan run {file.relative_to(ROOT)}" in readme
    assert all((file.parent / link).exists() for link in re.findall(r"\]\((\.[^)#]+)", readme))
    assert str(file.parent.relative_to(ROOT)) in (ROOT / "README.md").read_text()
