"""The tiers of the suite, its parallel workers, and the deadline of CI."""

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from rotation import TURN_S
from tiers import ALONE, EXTENDED, SLOW

TESTS = Path(__file__).parents[1]
PARALLEL = ("-p", "xdist", "-n2", "--dist=loadfile", "--no-loadscope-reorder")
EXAMPLE = """
import pytest
def test_1(): pass
@pytest.mark.timeout(100_000)
@pytest.mark.parametrize("n", [1])
def test_2(n): pass
"""
LOGS_ITS_SPAN = """
import time
import pytest
@pytest.fixture(autouse=True)
def span():
    with open("log", "ab", buffering=0) as log:
        log.write(__name__[-1].encode())
        yield
        log.write(__name__[-1].encode())
def test_waits_for_a_second_file():
    while len(open("log").read()) < 2: time.sleep(0.01)
def test_lasts(): time.sleep(0.2)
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
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "CI_TURN": ""},
        cwd=folder,
        text=True,
        stdout=subprocess.PIPE,
    )
    assert done.returncode == exit_code, done.stdout
    return [line.split()[1] for line in done.stdout.splitlines() if line.startswith("PASSED")]


def write(suite, names, text=EXAMPLE, **lists):
    for name in names:
        (suite / f"test_{name}.py").write_text(text)
    with open(suite / "tiers.py", "a") as tiers:
        tiers.writelines(f"{name} = {entries}\n" for name, entries in lists.items())


def both_tests(names):
    return [f"test_{name}.py::{test}" for name in names for test in ("test_1", "test_2[1]")]


@pytest.fixture
def suite(tmp_path):
    for name in ("conftest.py", "machine_lock.py", "rotation.py", "suite_deadline.py", "tiers.py"):
        shutil.copy(TESTS / name, tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntimeout = 60\n")
    return tmp_path


def test_every_entry_names_a_test():
    files = {file.name: file for file in TESTS.rglob("test_*.py")}
    for entry in (*EXTENDED, *ALONE, *SLOW):
        file, _, name = entry.partition("::")
        assert file in files, entry
        keyword = "class" if name.startswith("Test") else "def"
        assert not name or re.search(rf"{keyword} {name}\b", files[file].read_text()), entry


def test_tiers_and_shards_select_their_tests(suite):
    write(suite, "abc", EXTENDED={"test_a.py::test_2": 9, "test_b.py": 8}, SLOW={"test_c.py"})
    assert passed_tests(suite, "-m", "not extended") == ["test_a.py::test_1", *both_tests("c")]
    assert passed_tests(suite, "-m", "extended", "--shard=2/2") == both_tests("b")
    (suite / "test_c.py").write_text("raise ImportError")
    assert passed_tests(suite, "--fast") == ["test_a.py::test_1"]
    assert passed_tests(suite, "--shard=0/2", exit_code=pytest.ExitCode.USAGE_ERROR) == []


def test_ci_runs_whole_files_in_rotation_and_repeats_a_failed_one(suite):
    def run(left_s, exit_code=0):
        files = ("--history=history.json", "--left-out=rest.txt")
        return passed_tests(
            suite, f"--deadline={time.time() + left_s}", *files, exit_code=exit_code
        )

    write(suite, "abcd", EXTENDED={f"test_{name}.py": TURN_S for name in "abcd"})
    (suite / "test_a.py").write_text(EXAMPLE.replace("pass", "assert False", 1))
    assert run(0, exit_code=1) == ["test_a.py::test_2[1]"]
    assert (suite / "rest.txt").read_text() == "test_b.py\ntest_c.py\ntest_d.py\n"
    write(suite, "a")
    assert run(TURN_S / 2) == both_tests("ab")
    assert run(TURN_S * 2) == both_tests("cdab")


def test_no_worker_runs_beside_a_file_that_needs_the_machine(suite):
    write(suite, "abcd", LOGS_ITS_SPAN, ALONE={"test_a.py"}, EXTENDED={"test_c.py": 1})
    assert len(passed_tests(suite, *PARALLEL)) == 8
    log = (suite / "log").read_text()
    assert "aaaa" in log and "cccc" in log
    assert set(log[:2]) == {"b", "d"}


def test_a_worker_that_stops_at_a_failure_frees_the_machine(suite):
    write(suite, "ab", EXAMPLE.replace("pass", "assert False"), ALONE={"test_a.py", "test_b.py"})
    assert passed_tests(suite, *PARALLEL, "-x", exit_code=pytest.ExitCode.INTERRUPTED) == []


def test_the_suite_continues_if_the_teardown_of_a_failed_test_hangs(suite):
    (suite / "test_a.py").write_text(HANGS_AFTER_FAILING)
    assert passed_tests(suite, exit_code=1) == ["test_a.py::test_next"]
