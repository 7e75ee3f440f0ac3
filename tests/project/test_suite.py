"""The shards of the suite, its parallel workers and its time limits."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
PARALLEL = ("-p", "xdist", "-n2", "--dist=loadfile", "--no-loadscope-reorder")
LIGHT = "pytestmark = [pytest.mark.alone, pytest.mark.light]"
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
TAKES_LONGER_THAN_ITS_FIRST_LIMIT = """
import time
import pytest
@pytest.mark.timeout(1)
def test_1(): pass
def test_2(): time.sleep(1.5)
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


def write(suite, names, text=EXAMPLE, alone=""):
    for name in names:
        marker = "pytestmark = pytest.mark.alone" if name in alone else ""
        (suite / f"test_{name}.py").write_text(text + marker)


def both_tests(names):
    return [f"test_{name}.py::{test}" for name in names for test in ("test_1", "test_2[1]")]


@pytest.fixture
def suite(tmp_path):
    for name in ("conftest.py", "durations.py", "machine_lock.py"):
        shutil.copy(TESTS / name, tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntimeout = 60\n")
    return tmp_path


def test_shards_divide_the_selected_files(suite):
    write(suite, "abcd", alone="a")
    assert passed_tests(suite, "-m", "not alone", "--shard=1/2") == both_tests("bd")
    assert passed_tests(suite, "-m", "not alone", "--shard=2/2") == both_tests("c")
    assert passed_tests(suite, "--shard=0/2", exit_code=pytest.ExitCode.USAGE_ERROR) == []


def test_shards_and_workers_follow_the_stored_durations(suite):
    write(suite, "abcd")
    stored = {"test_a.py": {"core": 1, "extended": 99}, "test_b.py": {"core": 4}}
    (suite / "durations.json").write_text(json.dumps(stored | {"test_d.py": {"core": 9}}))
    assert passed_tests(suite, "--shard=1/2") == both_tests("d")
    one_worker = [word.replace("-n2", "-n1") for word in PARALLEL]
    assert passed_tests(suite, *one_worker, "--shard=2/2") == both_tests("bca")


def test_durations_are_stored_for_whole_files_that_pass(suite):
    write(suite, "abe", "import time" + EXAMPLE.replace("pass", "time.sleep(0.1)"))
    write(suite, "c", EXAMPLE.replace("pass", "assert False"))
    before = {f"test_{name}.py": {"core": 99, "extended": 7} for name in "abcd"}
    (suite / "durations.json").write_text(json.dumps(before))
    partly = "--deselect=test_b.py::test_1"
    passed_tests(suite, *PARALLEL, "--store-durations", partly, exit_code=1)
    after = json.loads((suite / "durations.json").read_text())
    assert 0.2 <= after["test_a.py"].pop("core") < 99 and after.pop("test_e.py")["core"] >= 0.2
    unchanged = {name: before[name] for name in ("test_b.py", "test_c.py")}
    assert after == {"test_a.py": {"extended": 7}, **unchanged}


def test_no_worker_runs_beside_a_file_that_needs_the_machine(suite):
    write(suite, "abcd", LOGS_ITS_SPAN, alone="ac")
    assert len(passed_tests(suite, *PARALLEL)) == 8
    log = (suite / "log").read_text()
    assert "aaaa" in log and "cccc" in log
    assert set(log[:2]) == {"b", "d"}


def test_light_files_run_beside_each_other(suite):
    write(suite, "ab", LOGS_ITS_SPAN + LIGHT)
    assert len(passed_tests(suite, *PARALLEL)) == 4
    assert set((suite / "log").read_text()[:2]) == {"a", "b"}


def test_no_other_file_runs_beside_a_light_one(suite):
    (suite / "log").write_text("--")  # no file waits for another
    write(suite, "a", LOGS_ITS_SPAN + LIGHT)
    write(suite, "b", LOGS_ITS_SPAN)
    assert len(passed_tests(suite, *PARALLEL)) == 4
    assert "aaaa" in (suite / "log").read_text()


def test_waiting_for_the_machine_counts_against_no_timeout(suite):
    write(suite, "ab", TAKES_LONGER_THAN_ITS_FIRST_LIMIT, alone="ab")
    assert len(passed_tests(suite, *PARALLEL)) == 4


def test_a_worker_that_stops_at_a_failure_frees_the_machine(suite):
    write(suite, "ab", EXAMPLE.replace("pass", "assert False"), alone="ab")
    assert passed_tests(suite, *PARALLEL, "-x", exit_code=pytest.ExitCode.INTERRUPTED) == []


def test_the_suite_continues_if_the_teardown_of_a_failed_test_hangs(suite):
    (suite / "test_a.py").write_text(HANGS_AFTER_FAILING)
    assert passed_tests(suite, exit_code=1) == ["test_a.py::test_next"]
