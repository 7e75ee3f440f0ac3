"""`torchtitan doctor --smoke`, as a user runs it."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from job_run import COMMAND
from start_rules import check

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.cli.commands.smoke import KINDS, checks
from torchtitan_rl_ft.cli.commands.smoke.checks import CHECKS
from torchtitan_rl_ft.cli.commands.smoke.layout import BASE_FILE, SmokeLayout
from torchtitan_rl_ft.cli.commands.smoke.models import make_model
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.planning.engine_sharding import tensor_parallel_sizes
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import resolve_overrides
from torchtitan_rl_ft.models.size import read_dimensions


def smoke(tmp_path, *arguments):
    """Returns the exit code, and the findings by name."""
    (tmp_path / "tmp").mkdir()
    env = {**os.environ, "TMPDIR": str(tmp_path / "tmp"), "XDG_STATE_HOME": str(tmp_path / "state")}
    command = [*COMMAND, "doctor", "--smoke", "--json", *arguments]
    done = subprocess.run(command, env=env, capture_output=True, text=True)
    assert done.stdout, done.stderr
    return done.returncode, {f["name"]: f for f in json.loads(done.stdout)["findings"]}


@pytest.mark.extended
@pytest.mark.timeout(420)
def test_every_check_passes_and_leaves_no_files(tmp_path):
    code, found = smoke(tmp_path)
    assert {name: found[name]["ok"] for name in CHECKS} == dict.fromkeys(CHECKS, True), found
    assert code == ExitCode.DONE
    assert "healed from its peer" in found["heal"]["text"]
    assert not list((tmp_path / "tmp").glob("smoke-*"))


@pytest.mark.extended
@pytest.mark.timeout(480)
def test_the_job_for_one_gpu_passes_and_a_wrong_result_is_a_fault(tmp_path):
    one_gpu = ["--fault_tolerance.replica_groups=1", "--rollout.placement=colocated"]
    one_gpu += [
        "--training.mixed_precision_param=bfloat16",
        '--rollout.engine_args=["--dtype=bfloat16"]',
    ]
    code, found = smoke(tmp_path, *one_gpu, "--rl.kl_coef=0")
    assert [name for name in CHECKS if not found[name]["ok"]] == ["KL"], found
    assert code == ExitCode.FAILED
    assert "loaded the memory snapshot" in found["heal"]["text"]


@pytest.mark.extended
@pytest.mark.timeout(480)
@pytest.mark.parametrize("kind", KINDS[1:])
def test_each_kind_of_model_passes(tmp_path, kind):
    """The wrapped families get the layout for one GPU, where their witness proof has no peer."""
    one_gpu = ["--fault_tolerance.replica_groups=1", "--rollout.placement=colocated"]
    keys = one_gpu if kind in ("sliding", "recurrent") else []
    code, found = smoke(tmp_path, f"--smoke-model={kind}", f"--job.dump_folder={tmp_path}", *keys)
    assert {name: found[name]["ok"] for name in CHECKS} == dict.fromkeys(CHECKS, True), found
    assert code == ExitCode.DONE
    (console,) = (log.read_text() for log in tmp_path.glob("smoke-*/console.log"))
    assert "log-probs of" not in console and "was not loaded" not in console


@pytest.mark.extended
def test_several_kinds_are_told_apart_and_a_failure_stops_no_other(tmp_path):
    kinds = ["--smoke-model=moe", "--smoke-model=lora"]
    code, found = smoke(tmp_path, *kinds, "--rollout.engine_python=/no/such/python")
    assert (
        code == ExitCode.FAILED and found["moe train"]["ok"] is found["lora train"]["ok"] is False
    )


@pytest.mark.extended
def test_a_job_that_fails_shows_its_error_and_keeps_its_files(tmp_path):
    code, found = smoke(tmp_path, "--rollout.engine_python=/no/such/python")
    assert code == ExitCode.FAILED
    assert found["train"]["ok"] is False and "exit code 2" in found["train"]["text"]
    assert {found[name]["text"] for name in list(CHECKS)[1:]} == {"not run"}
    kept, *output = found["files"]["text"].splitlines()
    assert (Path(kept.removeprefix("kept in ")) / "console.log").exists()
    assert any("/no/such/python" in line for line in output)


@pytest.mark.parametrize("count", range(10))
def test_the_job_is_valid_and_fits_any_number_of_gpus(tmp_path, count):
    assert_valid(tmp_path, "dense", count)


@pytest.mark.extended
@pytest.mark.parametrize("count", range(1, 7))
@pytest.mark.parametrize("kind", KINDS[1:])
def test_the_job_of_each_kind_is_valid_on_gpus(tmp_path, kind, count):
    assert_valid(tmp_path, kind, count)


def assert_valid(tmp_path, kind, count):
    model = make_model(tmp_path / "model", kind)
    assert 2 in tensor_parallel_sizes(read_dimensions(model))
    keys = SmokeLayout.for_gpus(count).keys(kind) | {"model.hf_assets_path": str(model)}
    keys |= {"job.config_file": BASE_FILE, "job.dump_folder": str(tmp_path / "run")}
    with assume_gpus([Gpu(str(i)) for i in range(count)]):
        job = resolve_overrides([Override(*item) for item in keys.items()])
        assert check(job, starting=True).problems == []
    assert count == 0 or JobPlan.of(job.sections).devices_needed == min(count, 6)


def test_a_job_without_gpus_gets_the_cpu_layout_on_a_host_with_gpus(tmp_path, monkeypatch):
    jobs = []
    monkeypatch.setattr(checks, "_run_checks", lambda job: jobs.append(job) or ())
    given = {"job.use_gpus": False, "job.dump_folder": str(tmp_path)}
    with assume_gpus([Gpu("0")]):
        list(checks.run_smoke_test([Override(*item) for item in given.items()]))
    assert SmokeLayout.for_gpus(0).keys().items() - jobs[0].keys.items() == {("job.use_gpus", True)}


def test_a_job_file_is_refused(capsys):
    assert cli.main(["doctor", "--smoke", "rl_ft.toml"]) == ExitCode.CONFIG
    assert "--smoke runs its own job" in capsys.readouterr().err


@pytest.mark.extended
def test_a_folder_that_cannot_be_made_is_refused(tmp_path):
    (tmp_path / "file").touch()
    code, found = smoke(tmp_path, f"--job.dump_folder={tmp_path}/file/runs")
    assert code == ExitCode.FAILED
    assert "--job.dump_folder" in found["files"]["mend"]
