"""Without flash-linear-attention, commands warn on GPUs, and estimate the slower step."""

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from wrapped_models import make_wrapped

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.planning.step_time import step_time
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight import runner
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.models.platform import fla_package
from torchtitan_rl_ft.models.size import Recurrence

PROJECT = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]


def job_of(folder, variant):
    return resolve([f"--model.hf_assets_path={make_wrapped(folder / 'model', variant)}"])


@pytest.mark.parametrize(
    ("variant", "gpus", "installed", "warned"),
    [
        ("qwen3_5", 4, False, {"CHECK", "DOCTOR", "RUN"}),
        ("mistral", 4, False, {"DOCTOR"}),
        ("qwen3_5", 4, True, set()),
        ("qwen3_5", 0, False, set()),
    ],
)
def test_who_warns(tmp_path, monkeypatch, variant, gpus, installed, warned):
    monkeypatch.setattr(fla_package, "installed", lambda: installed)
    with assume_gpus([Gpu(str(i), 80 << 30) for i in range(gpus)]):
        job = job_of(tmp_path, variant)
        found = {
            start.command.name: finding
            for start in (Start(job, command) for command in Command)
            for check in runner.selected(start)
            if check.name == "kernels"
            for finding in runner.findings(start, check)
        }
    assert set(found) == warned
    for finding in found.values():
        assert finding.ok is None
        assert finding.text.split()[-1] in PROJECT["optional-dependencies"]["fla"]


def test_a_step_of_the_4b_model_takes_twice_as_long(tmp_path, monkeypatch):
    job = job_of(tmp_path, "qwen3_5_text")

    def seconds(recurrence, installed):
        monkeypatch.setattr(fla_package, "installed", lambda: installed)
        size = replace(policy_size(job), parameters=42 * 10**8, layers=32, recurrence=recurrence)
        return step_time(job, size, 80 << 30).training_s

    recurrent = Recurrence(layers=24, heads=32, key_dim=128, value_dim=128)
    assert 1.8 < seconds(recurrent, False) / seconds(recurrent, True) < 2.4
    assert seconds(Recurrence(), False) == seconds(Recurrence(), True)
