"""A process that has frozen its imports ends with its own last words."""

import subprocess
import sys

import pytest

CRASH = """
import atexit, sys
atexit.register(print, "last words", file=sys.stderr)
import triton
{}
raise RuntimeError("the cause")
"""

FREEZES = {
    "engine": "from torchtitan_rl_ft.models.platform import sglang_server as s\n"
    "s.end_fast_imports()",
    "command": "from torchtitan_rl_ft.cli import main\nsys.argv[1:] = ['help']\nmain()",
    "trainer": "from torchtitan_rl_ft.trainer import entry\nentry.import_libraries()",
}


def last_lines(freeze):
    command = [sys.executable, "-c", CRASH.format(freeze)]
    return subprocess.run(command, capture_output=True, text=True).stderr.splitlines()


def test_triton_still_reports_frozen_objects():
    """Once this fails, triton_exit.py can go."""
    assert "nanobind" in last_lines("import gc; gc.freeze()")[-1]


@pytest.mark.parametrize(
    "process", ["engine", "command", pytest.param("trainer", marks=pytest.mark.extended)]
)
def test_nothing_follows_the_last_words(process):
    assert last_lines(FREEZES[process])[-2:] == ["RuntimeError: the cause", "last words"]
