"""Which backend the replica groups use, with and without GPUs."""

from __future__ import annotations

import pytest
from start_rules import check, said_by

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.rules.replica_groups import needed_gpus

KEY = "fault_tolerance.process_group"
ON, OFFLOAD = "--fault_tolerance.enable", "--training.enable_cpu_offload"


@pytest.mark.parametrize(
    ("gpus", "flags", "backend"),
    [(0, [], "gloo"), (8, [], "nccl"), (8, [f"--{KEY}=gloo"], "gloo"), (8, [OFFLOAD], "gloo")],
)
def test_gpus_use_nccl_unless_the_job_rules_it_out(gpus, flags, backend):
    with assume_gpus([Gpu(str(i)) for i in range(gpus)]):
        job = resolve([ON, *flags])
        assert job.get(KEY) == backend and said_by(needed_gpus, job) == []


def test_nccl_is_refused_for_offloaded_gradients():
    problems = check(resolve([ON, OFFLOAD, f"--{KEY}=nccl"])).problems
    assert any("nccl cannot sum gradients that are offloaded" in p for p in problems)


@pytest.mark.parametrize(
    ("flag", "key", "what"), [(f"--{KEY}=nccl", KEY, "nccl"), (OFFLOAD, OFFLOAD[2:], "offloading")]
)
def test_what_needs_a_gpu_passes_check_and_stops_run_in_one_line(tmp_path, capsys, flag, key, what):
    flags = ["rl_ft_debug.toml", flag, f"--job.dump_folder={tmp_path / 'run'}"]
    with assume_gpus([]):
        assert cli.main(["check", "--quick", *flags]) == ExitCode.DONE
        capsys.readouterr()
        assert cli.main(["run", *flags]) == ExitCode.CONFIG
    (error,) = [line for line in capsys.readouterr().err.splitlines() if "error" in line]
    assert f"{what} needs GPUs" in error and key in error
    assert not (tmp_path / "run").exists()
