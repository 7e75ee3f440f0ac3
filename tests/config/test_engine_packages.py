"""`check` names what colocated and disaggregated engines lack, in their own interpreter."""

from __future__ import annotations

import json
import venv
from pathlib import Path

import pytest
from config_jobs import GOOD, job
from start_rules import check

from torchtitan_rl_ft.job.preflight.rules.job import Machine

NIXL = "--disaggregation-transfer-backend=nixl"
NEITHER = ("mooncake", "nixl", "nixl_cu13")
COLOCATED = ("--rollout.placement", "colocated")


def halves(prefill: tuple[str, ...] = (), decode: tuple[str, ...] = ()) -> str:
    tables = (
        f'[[rollout.groups]]\nname = "{role}"\nrole = "{role}"\nengine_args = {json.dumps(args)}\n'
        for role, args in (("prefill", prefill), ("decode", decode))
    )
    return GOOD.replace("engines = 2\n", "") + "".join(tables)


def problems(tmp_path: Path, text: str, *argv: str, missing: tuple[str, ...] = ()) -> list[str]:
    return check(job(tmp_path, text, *argv), Machine(lambda name: name not in missing)).problems


@pytest.mark.parametrize(
    ("arguments", "missing", "remedy"),
    [
        ((), NEITHER, "pip install mooncake-transfer-engine-cuda13: "),
        ((), ("mooncake",), f"or use the installed nixl with {NIXL}"),
        ((NIXL,), NEITHER, "with nixl, which is not installed: pip install nixl=="),
        (("--disaggregation-transfer-backend=fake",), (), "transfers no KV cache"),
    ],
)
def test_a_missing_transfer_backend_is_named(tmp_path, arguments, missing, remedy) -> None:
    [problem] = problems(tmp_path, halves(arguments, arguments), missing=missing)
    assert remedy in problem


def test_only_the_chosen_backend_is_needed_and_both_halves_use_it(tmp_path: Path) -> None:
    assert problems(tmp_path, halves((NIXL,), (NIXL,)), missing=("mooncake", "nixl")) == []
    assert problems(tmp_path, GOOD, missing=(*NEITHER, "torch_memory_saver")) == []
    [problem] = problems(tmp_path, halves(prefill=(NIXL,)))
    assert "not mooncake and nixl" in problem


def test_packages_are_looked_up_in_the_interpreter_of_the_engines(tmp_path: Path) -> None:
    venv.create(tmp_path / "env", symlinks=True)
    python = str(tmp_path / "env/bin/python")
    argv = (*COLOCATED, "--rollout.engine_python", python)
    [problem] = problems(tmp_path, GOOD, *argv)
    assert f"{python} -m pip install torch-memory-saver" in problem
    [packages] = (tmp_path / "env").glob("lib/*/site-packages")
    (packages / "torch_memory_saver.py").touch()
    assert problems(tmp_path, GOOD, *argv, missing=("torch_memory_saver",)) == []


def test_resident_engines_need_no_memory_saver(tmp_path: Path) -> None:
    argv = (*COLOCATED, "--rollout.offload=false")
    assert problems(tmp_path, GOOD, *argv, missing=("torch_memory_saver",)) == []


def test_our_extras_bring_the_memory_saver(tmp_path: Path) -> None:
    assert check(job(tmp_path, GOOD, *COLOCATED)).problems == []
