"""What an engine gets from its host, and the room in its context."""

from __future__ import annotations

import errno
import json
import os
import shutil
import socket
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from engine_commands import prepared
from requests.utils import should_bypass_proxies

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.serving.engines import environment, launch
from torchtitan_rl_ft.serving.engines.environment import compiler_problem, make_scratch
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands


def commands(tmp_path: Path, **rollout) -> SGLangCommands:
    return SGLangCommands(RolloutSection(**rollout), tmp_path, RunFolder(tmp_path), on_cpu=False)


def test_sockets_leave_a_run_folder_that_cannot_hold_them(tmp_path_factory, monkeypatch):
    run = tmp_path_factory.mktemp("r")
    assert make_scratch(run / "serving" / "engine-0").is_relative_to(run)
    bind = socket.socket.bind

    def mounted(self, address):
        if str(address).startswith(str(run)):
            raise OSError(errno.EOPNOTSUPP, "Operation not supported")
        bind(self, address)

    monkeypatch.setattr(socket.socket, "bind", mounted)
    monkeypatch.setattr("tempfile.tempdir", str(run))  # schedulers put TMPDIR there too
    scratch = make_scratch(run / "serving" / "engine-0")
    scratch.rmdir()
    assert scratch.parent == Path("/tmp")
    assert [p.name for p in run.rglob("*")] == ["serving"]


def test_ninja_is_found_without_an_activated_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    path = prepared(commands(tmp_path), 0).envs[0]["PATH"]
    assert shutil.which("ninja", path=path) == str(Path(sys.executable).with_name("ninja"))


@pytest.mark.parametrize("listed", ["example.org", "*"])
def test_the_warm_up_request_bypasses_a_proxy(tmp_path, monkeypatch, listed):
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.setenv("NO_PROXY", listed)
    command = prepared(commands(tmp_path), 0)
    for url in (command.url, "http://example.org"):
        assert should_bypass_proxies(url, command.envs[0]["no_proxy"])


def test_missing_compilers_are_named(tmp_path, monkeypatch):
    (programs := tmp_path / "bin").mkdir()
    environ = {"CUDA_HOME": str(tmp_path), "PATH": str(programs)}
    assert f"{programs}/nvcc does not exist: install the CUDA" in compiler_problem(environ)
    monkeypatch.setattr(environment, "visible_gpus", lambda: ["0"])
    assert launch.interpreter_problem(RolloutSection(), environ) == compiler_problem(environ)
    assert launch.interpreter_problem(RolloutSection(engines=0), environ) is None
    (programs / "nvcc").touch(0o755)
    assert "c++ is not a program" in compiler_problem(environ)
    (programs / "c++").touch(0o755)
    assert compiler_problem(environ) is None
    assert compiler_problem({"PATH": str(programs)}) is None


def test_a_toolkit_that_cannot_build_the_kernels_is_named(tmp_path):
    packages = Path(sysconfig.get_path("purelib"), "nvidia/cu13")
    if not (shutil.which(packages / "bin/nvcc") and shutil.which("c++")):
        pytest.skip("no compiler")
    (curand := tmp_path / "curand").mkdir()  # torch no longer brings its headers
    (curand / "curand.h").touch()
    environ = {"CUDA_HOME": str(packages), "PATH": os.environ["PATH"]}
    environ["NVCC_APPEND_FLAGS"] = f"-I{curand}"
    assert compiler_problem(environ) is None
    (tmp_path / "older.h").write_text("#undef CUDART_VERSION\n#define CUDART_VERSION 12000\n")
    older = environ | {"NVCC_PREPEND_FLAGS": f"--pre-include={tmp_path}/older.h"}
    problem = compiler_problem(older)
    assert "toolkit headers are incompatible" in problem and "set CUDA_HOME" in problem
    unchecked = {"FLASHINFER_EXTRA_CUDAFLAGS": "-DCCCL_DISABLE_CTK_COMPATIBILITY_CHECK"}
    assert compiler_problem(older | unchecked) is None
    (curand / "curand.h").write_text("#include <absent.h>\n")
    problem = compiler_problem(environ)
    assert "(absent.h: No such file or directory)" in problem


@pytest.mark.extended
def test_a_scheduler_leaves_the_limit_of_a_start_to_the_job():
    code = """if True:
        import runpy
        runpy.run_module("torchtitan_rl_ft.models.platform.sglang_server", run_name="__mp_main__")
        from unittest.mock import MagicMock
        from sglang.srt.weight_cache import coordinator
        coordinator.dist = dist = MagicMock()
        with coordinator.sync_result(group=MagicMock(world_size=2)):
            pass
        print(int(dist.monitored_barrier.call_args.kwargs["timeout"].total_seconds()))"""
    assert int(subprocess.check_output([sys.executable, "-c", code]).split()[-1]) >= 86400


@pytest.mark.parametrize(
    ("given", "positions", "context", "beyond_model"),
    [
        ("--context-length 9216", 40960, "9218", False),
        ("--context-len=9Ki", 40960, "9218", False),
        ("--context-length 9217", 9217, "9218", True),
        ("", 9216, "9218", True),
        ("--context-length 9216", 4096, "9218", False),  # SGLang must still refuse this
        ("--context-length 9218", 40960, "9218", False),
        ("--context-length 4096", 40960, "4096", False),
        ("", 40960, None, False),
    ],
)
def test_a_full_context_gets_two_more_tokens(tmp_path, given, positions, context, beyond_model):
    (tmp_path / "config.json").write_text(json.dumps({"max_position_embeddings": positions}))
    limits = {"max_prompt_tokens": 1024, "max_response_tokens": 8192}
    command = prepared(commands(tmp_path, engine_args=given.split(), **limits), 0)
    assert option(command.nodes[0], ("--context-length",)) == context
    assert ("SGLANG_ALLOW_OVERWRITE_LONGER_CONTEXT_LEN" in command.envs[0]) == beyond_model


@pytest.mark.parametrize("mode", ["in_place", "retract", "abort"])
def test_only_in_place_updates_turn_the_overlap_schedule_off(tmp_path, mode):
    argv = prepared(commands(tmp_path, pause_mode=mode), 0).nodes[0]
    assert ("--disable-overlap-schedule" in argv) == (mode == "in_place")
