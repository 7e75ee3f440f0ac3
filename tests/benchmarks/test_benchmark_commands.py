"""The list of benchmarks and their common options."""

import subprocess
import sys

import pytest

from benchmarks import ROOT
from benchmarks.common.catalog import FOLDER, summaries

PARTS = [
    "large_job --part export",
    "real_size --part faults",
    "real_size --part records",
    "semi_sync --part rounding",
]


def listing(*words):
    command = [sys.executable, "-S", "-m", "benchmarks", *words]  # -S hides installed packages
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


def test_the_list_has_every_benchmark_and_needs_no_installed_package():
    lines = listing().stdout.partition("\n\n")[0].splitlines()
    assert all(line.endswith(".") and len(line) <= 100 for line in lines)
    modules = {p.stem for p in FOLDER.glob("[a-z]*.py")} - {"pages", "report"}
    modules |= {p.parent.name for p in FOLDER.glob("*/__init__.py")} - {"common", "sections"}
    assert {line.split()[0] for line in lines} == modules - {"fault_cost"} | {
        "episodes.turns",
        "fault_cost.lone_group",
    }


def test_a_name_as_an_argument_is_refused_with_the_right_command():
    done = listing("soak", "--quick")
    assert done.returncode == 2 and "python -m benchmarks.NAME" in done.stderr


HELP_OF_EACH = """
import contextlib, runpy, sys
for command in sys.argv[1:]:
    sys.argv[:] = *command.split(), "--help"
    with contextlib.suppress(SystemExit):
        runpy.run_module(f"benchmarks.{sys.argv[0]}", run_name="__main__", alter_sys=True)
"""


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_every_benchmark_takes_the_common_options():
    """In another process, because some benchmarks patch libraries when they are imported."""
    commands = [*summaries(), *PARTS]
    program = [sys.executable, "-c", HELP_OF_EACH, *commands]
    helps = subprocess.check_output(program, cwd=ROOT, text=True).split("usage: ")[1:]
    for command, text in zip(commands, helps, strict=True):
        assert all(f"\n  {option}" in text for option in ("--quick", "--verify", "--out")), command
