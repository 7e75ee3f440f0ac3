"""The job of `torchtitan init` and the recipes, as `check` sees them."""

import pytest
import start_rules
from pretrained import require_smollm2

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.config.loading.toml_file import shipped
from torchtitan_rl_ft.config.resolve import resolve

JOB = "my_job/job.toml"
QWEN3_8B = ("--model.flavor=8B", "--model.hf_assets_path=./not/here/yet")


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    cli.main(["init", "my_job"])

    def run(*argv, code=0):
        found, said = cli.main(["check", *argv]), capsys.readouterr().err
        assert found == code, said
        return said

    return run


@pytest.mark.extended
@pytest.mark.parametrize("gpus", [1, 2, 3, 4, 8])
def test_it_is_valid_and_uses_every_gpu(check, gpus):
    require_smollm2()
    said = check(JOB, f"--gpus={gpus}", "--gpu-memory-gb=24")
    assert f"uses {gpus} of {gpus} GPUs" in said and said.endswith("the configuration is valid\n")
    assert said.count("a trainer fault costs") == 1 and "warning" not in said


@pytest.mark.extended
def test_a_flavor_is_planned_before_its_files_are_there(check):
    said = check(JOB, *QWEN3_8B, "--nodes=2", "--gpus=8", "--gpu-memory-gb=80")
    assert "layout for 16 GPUs of 80 GiB: 2 replica groups" in said and "16 of 16" in said
    assert "barely fits" in check(JOB, *QWEN3_8B, "--nodes=2", "--gpus=1", "--gpu-memory-gb=80")
    for machine in (["--gpu-memory-gb=80"], ["--nodes=2", "--gpu-memory-gb=64"]):
        said = check(JOB, *QWEN3_8B, *machine, "--gpus=1", code=2)
        assert said.count("error:") == 1 and "would fit with LoRA" in said


@pytest.mark.parametrize(
    "key",
    [
        "fault_tolerance.ranks_per_group=0",
        "fault_tolerance.min_replica_size=0",
        "parallelism.tensor_parallel_degree=0",
        "training.seq_len=0",
        'rollout.engine_args=["--tp-size=two"]',
    ],
)
def test_a_wrong_value_is_not_blamed_on_the_layout(check, key):
    said = check(JOB, "--quick", "--gpus=2", "--gpu-memory-gb=24", f"--{key}", code=2)
    assert key.partition("=")[0] in said.partition("error:")[2] and "no layout" not in said


def test_a_manual_layout_that_does_not_fit_is_told_of_the_automatic_one(check):
    assert 'job.layout = "auto"' in check("qwen3_8b_math.toml", "--quick", "--gpus=2", code=2)
    assert 'job.layout = "auto"' in check("qwen3_8b_math.toml", "--gpus=8", "--gpu-memory-gb=24")


@pytest.mark.parametrize("file", [JOB, *(name for name in shipped() if name.startswith("qwen"))])
def test_it_saves_on_sigterm_and_resumes_and_still_takes_debug_flags(check, file):
    recovery = resolve(["--job.config_file", file]).sections.recovery
    assert recovery.exit_signal_handler and recovery.auto_continue_train
    assert file != JOB or recovery.checkpoint_interval_in_mins == 10
    for flags in (
        "--rollout.debug_mode=rollout_only",
        "--checkpoint.no-enable --rollout.no-journal",
    ):
        job = resolve(["--job.config_file", file, *flags.split()])
        assert start_rules.check(job).problems == []
        assert any(note.startswith("recovery.exit_signal_handler = False") for note in job.notes)
