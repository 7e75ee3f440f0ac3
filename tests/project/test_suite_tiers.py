"""The tiers of the suite and the deadline of CI."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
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
HANGS_AFTER_FAILING = """
import threading
import pytest
@pytest.fixture
def hangs():
    yield
    threading.Event().wait()
@pytest.mark.timeout(1)
def test_fails(hangs): assert False
def test_next(): pass
"""


def passed_tests(folder, *arguments, exit_code=0):
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "pytest_timeout", "-rp", *arguments],
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        cwd=folder,
        text=True,
        stdout=subprocess.PIPE,
    )
    assert done.returncode == exit_code, done.stdout
    return [line.split()[1] for line in done.stdout.splitlines() if line.startswith("PASSED")]


@pytest.fixture
def suite(tmp_path):
    for name in ("conftest.py", "suite_deadline.py", "tiers.py"):
        shutil.copy(TESTS / name, tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntimeout = 60\n")
    return tmp_path


def test_every_entry_names_a_test():
    files = {file.name: file for file in TESTS.rglob("test_*.py")}
    for entry in EXTENDED:
        file, _, name = entry.partition("::")
        assert file in files, entry
        assert not name or f"def {name}(" in files[file].read_text(), entry


def test_a_deadline_runs_what_fits_by_priority_and_reports_the_rest(suite):
    with open(suite / "tiers.py", "a") as tiers:
        tiers.write("EXTENDED = ['test_b.py', 'test_a.py::test_second']\n")
    (suite / "test_a.py").write_text(EXAMPLE.format(timeout_s=100))
    (suite / "test_b.py").write_text(EXAMPLE.format(timeout_s=2000))
    core = passed_tests(suite, "-m", "not extended")
    assert core == ["test_a.py::test_first", "test_a.py::test_third"]
    deadline = f"--deadline={time.time() + 1000}"
    in_time = passed_tests(suite, "-m", "extended", deadline, "--left-out=rest.txt")
    assert in_time == ["test_b.py::test_first", "test_a.py::test_second[1]"]
    assert (suite / "rest.txt").read_text() == "test_b.py\n"


def test_the_suite_continues_if_the_teardown_of_a_failed_test_hangs(suite):
    (suite / "test_a.py").write_text(HANGS_AFTER_FAILING)
    assert passed_tests(suite, exit_code=1) == ["test_a.py::test_next"]
