"""The import paths and programs that earlier releases use, and their index in `compat/`."""

import importlib
import re
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from torchtitan_rl_ft import compat

PACKAGE = Path(compat.__file__).parents[1]
ADAPTERS, MOVED = (
    [re.split(r"\s{2,}", row.strip()) for row in table.splitlines() if "needed by" not in row]
    for table in compat.__doc__.split("\n\n")
    if table.startswith(" ")
)
ALIASES = [(old, new) for old, new, _ in MOVED if "," not in new and "gateway" not in old]
STARTED_BY_KEPT_SESSIONS = [
    "chaos/engine_wrapper.py",
    "host/held_start.py",
    "host/parent_bound.py",
    "platform/sglang_cpu.py",
    "platform/sglang_fork_server.py",
    "platform/sglang_server.py",
    "serving/gateway/process.py",
    "serving/gateway_process.py",
    "serving/session/free_places.py",
    "serving/session/reaper.py",
    "weights/server/__main__.py",
]


def dotted(path):
    return f"{PACKAGE.name}.{path.removesuffix('.py').replace('/', '.')}"


def test_the_index_lists_the_whole_package_and_only_files_that_exist():
    adapters = {path.name for path in (PACKAGE / "compat").glob("[a-z]*")}
    assert {row[0].rstrip("/") for row in ADAPTERS} == adapters
    for cell in [*(row[0] for row in MOVED), *(row[1] for row in MOVED)]:
        first, *beside = cell.split(", ")
        assert all((PACKAGE / first).with_name(Path(f).name).exists() for f in (first, *beside))


@pytest.mark.parametrize(("old", "new"), ALIASES)
def test_an_old_path_is_the_module_that_has_moved(old, new):
    package, _, name = dotted(old).rpartition(".")
    from_package = getattr(__import__(package, fromlist=[name]), name)
    assert from_package is importlib.import_module(dotted(old)) is sys.modules[dotted(new)]


@pytest.mark.parametrize("program", STARTED_BY_KEPT_SESSIONS)
def test_a_kept_session_finds_its_programs(program):
    assert 'if __name__ == "__main__":' in (PACKAGE / program).read_text()


def test_the_first_release_can_restart_its_gateway(monkeypatch):
    started = []
    smg = SimpleNamespace(
        PolicyType=SimpleNamespace(Manual=None),
        Router=lambda **keys: SimpleNamespace(start=lambda: started.append(keys)),
    )
    monkeypatch.setitem(sys.modules, "smg.smg_rs", smg)
    monkeypatch.setattr(sys, "argv", ["gateway_process", "1", "2"])
    monkeypatch.setenv("TORCHTITAN_RL_FT_GATEWAY_KEY", "key")
    runpy.run_module(dotted("serving/gateway_process.py"), run_name="__main__")
    assert [(k["port"], k["prometheus_port"], k["api_key"]) for k in started] == [(1, 2, "key")]
