"""Which refusals of a start tell a scheduler to try again."""

import sys

import pytest

from torchtitan_rl_ft.base.exit_codes import Transient, is_transient
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.cli.api import calling, job_process
from torchtitan_rl_ft.config import registry
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.job import run_lock
from torchtitan_rl_ft.models import queries
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.serving.engines.start_failures import may_pass
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.supervisor.process import KERNEL_KILL


def test_a_mix_of_problems_needs_a_change():
    assert ConfigError([Transient("a"), Transient("b")]).exit_code == 1
    assert ConfigError([Transient("a"), "b"]).exit_code == 2


@pytest.mark.parametrize(
    ("file", "resumes", "code"),
    [
        (None, True, 2),
        ("exit.json", True, 1),
        ("exit.json", False, 2),
        (run_lock.LOCK_FILE, True, 1),
    ],
    ids=["running here", "ending", "would not resume", "other host"],
)
def test_a_lock_is_transient_if_its_job_may_be_ending(tmp_path, monkeypatch, file, resumes, code):
    monkeypatch.setattr(run_lock, "LOST_LOCK_WAIT_S", 0)
    folder = RunFolder(tmp_path)
    with run_lock.exclusive(folder):
        if file:
            (tmp_path / file).write_text("old-head")
        with pytest.raises(ConfigError) as refused, run_lock.exclusive(folder, wait=resumes):
            pass
    assert refused.value.exit_code == code


def test_engines_that_never_serve_are_judged_by_their_error():
    assert may_pass("engine-0 exited\n    RuntimeError: CUDA error: uncorrectable ECC error")
    assert may_pass("ValueError: TP rank 0 ... there are other ranks that didn't finish loading.")
    assert not may_pass("engine-0 exited\n    ValueError: unknown attention backend")
    assert not may_pass("engine-0 exited\n    RuntimeError: CUDA error: out of memory")


@pytest.mark.parametrize(
    "cause",
    [
        KERNEL_KILL,
        "did not come up within 300 s (engine_start_timeout_s)",
        "pynvml.NVMLError_GpuIsLost: GPU is lost",
        "Failed to initialize NVML: Unknown Error",
        "RuntimeError: NCCL error: unhandled cuda error (run with NCCL_DEBUG=INFO for details)",
        "CUDA error: an illegal memory access was encountered",
    ],
)
def test_another_host_may_start_such_engines(cause):
    assert may_pass(f"the engines have never served, and engine-0: {cause}")


def test_a_script_catches_a_roles_transient_refusal(monkeypatch):
    state = {"exit_code": 1, "cause": f"{fatal.NOT_NOW}serving: no engine answers"}
    monkeypatch.setattr(job_process, "run_to_end", lambda *_: state)
    with pytest.raises(ConfigError, match="no engine answers") as refused:
        calling.call("run", ["run"], "rl_ft.toml", None)
    assert refused.value.exit_code == 1


@pytest.mark.parametrize(
    ("program", "passes"), [("kill -9 $$", True), ("exec sleep 60", True), ("exit 1", False)]
)
def test_a_child_that_is_killed_or_late_may_work_later(tmp_path, monkeypatch, program, passes):
    (python := tmp_path / "python").write_text(f"#!/bin/sh\n{program}\n")
    python.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.delitem(sys.modules, "transformers", raising=False)
    if "sleep" in program:
        monkeypatch.setattr(registry, "CHILD_TIMEOUT_S", 0.1)
        monkeypatch.setattr(queries, "_TIMEOUT_S", 0.1)
    with pytest.raises(ConfigError) as of_registry:
        registry.registry_values("mine", "job")
    with pytest.raises(ModelConfigError) as of_query:
        queries._call("shapes", str(tmp_path))
    assert is_transient(of_registry.value) == is_transient(of_query.value) == passes
