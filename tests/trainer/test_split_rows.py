"""Context-parallel ranks compute what one rank does."""

import functools
import json
import os
import subprocess
import sys

import pytest
from split_cases import CASES

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def run_on(tmp_path_factory):
    @functools.cache
    def run(ranks):
        folder = tmp_path_factory.mktemp("ranks")
        env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "1"}
        command = [sys.executable, "-m", "split_rows", folder, str(ranks)]
        return subprocess.run(command, env=env, capture_output=True, text=True), folder

    return run


@pytest.mark.parametrize(("ranks", "case"), [(n, case) for n in CASES for case in CASES[n]])
def test_each_rank_has_the_gradient_loss_and_logprobs_of_the_whole_row(run_on, ranks, case):
    process, folder = run_on(ranks)
    assert process.returncode == 0, process.stdout[-500:] + process.stderr[-5000:]
    first, *others = (rank[case] for rank in json.loads((folder / "errors.json").read_text()))
    assert all(error < 1e-5 for error in first.values()), first
    assert others == [first] * (ranks - 1)
