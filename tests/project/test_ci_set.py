"""The table of real jobs in testing.md is what CI runs."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/internals/testing.md").read_text()
TABLE = PAGE.partition("## Real jobs in CI")[2].partition("\n## ")[0]
FILES = {file.name: file.read_text() for file in ROOT.glob("tests/**/test_*.py")}

OF_OTHER_TARGETS = {"test_no_trace.py", "test_host_loss.py"}


def test_the_table_lists_the_files_that_ci_runs():
    marked = {name for name, text in FILES.items() if re.search(r"pytest\.mark\.ci\b", text)}
    listed = set(re.findall(r"`(test_\w+\.py)`", TABLE))
    assert listed == marked - {"test_warm_starts.py"} | OF_OTHER_TARGETS
    assert listed <= FILES.keys()
    assert any("pytest.mark.cold" in FILES[name] for name in marked)


def test_ci_runs_the_targets_that_select_them():
    targets = re.findall(r"^make --silent (\S+)", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert {"test", "test-host-loss", "test-ci"} <= set(targets)
