"""The tiers of the suite and the deadline of CI."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

from tiers import EXTENDED

TESTS = Path(__file__).parents[1]
EXAMPLE = """
import pytest
def test_first(): pass
@pytest.mark.timeout({timeout_s})
@pytest.mark.parametrize("n", [1])
def test_second(n): pass
def test_third(): pass
"""


def test_every_entry_names_a_test():
    files = {file.name: file for file in TESTS.rglob("test_*.py")}
    for entry in EXTENDED:
        file, _, name = entry.partition("::")
        assert file in files, entry
        assert not name or f"def {name}(" in files[file].read_text(), entry


def test_a_deadline_runs_what_fits_by_priority_and_reports_the_rest(tmp_path):
    for name in ("conftest.py", "suite_deadline.py", "tiers.py"):
        shutil.copy(TESTS / name, tmp_path)
    with open(tmp_path / "tiers.py", "a") as tiers:
        tiers.write("EXTENDED = ['test_b.py', 'test_a.py::test_second']\n")
    (tmp_path / "pytest.ini").write_text("[pytest]\ntimeout = 60\n")
    (tmp_path / "test_a.py").write_text(EXAMPLE.format(timeout_s=100))
    (tmp_path / "test_b.py").write_text(EXAMPLE.format(timeout_s=2000))

    def passed(*arguments):
        output = subprocess.check_output(
            [sys.executable, "-m", "pytest", "-p", "pytest_timeout", "-rp", *arguments],
            env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            cwd=tmp_path,
            text=True,
        )
        return [line.split()[1] for line in output.splitlines() if line.startswith("PASSED")]

    assert passed("-m", "not extended") == ["test_a.py::test_first", "test_a.py::test_third"]
    in_time = passed("-m", "extended", f"--deadline={time.time() + 1000}", "--left-out=rest.txt")
    assert in_time == ["test_b.py::test_first", "test_a.py::test_second[1]"]
    assert (tmp_path / "rest.txt").read_text() == "test_b.py\n"
