"""A pytest plug-in that ends a run by a deadline without interrupting a test."""

import time
from pathlib import Path

import pytest


class Deadline:
    """Skips a test whose timeout would expire after `end`, so machine speed does not matter.

    Tests of one file share a job and may build on one another. The rest of the file is therefore
    skipped too, and the file is reported as a whole.
    """

    def __init__(self, end: float, report: Path | None) -> None:
        self.end, self.report = end, report
        self.left_out: set[str] = set()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item) -> None:
        file = item.nodeid.partition("::")[0]
        marker = item.get_closest_marker("timeout")
        timeout_s = float(marker.args[0] if marker else item.config.getini("timeout"))
        if file in self.left_out or time.time() + timeout_s > self.end:
            self.left_out.add(file)
            pytest.skip("no time left before the deadline")

    def pytest_terminal_summary(self, terminalreporter) -> None:
        files = sorted(self.left_out)
        if self.report is not None:
            self.report.parent.mkdir(parents=True, exist_ok=True)
            self.report.write_text("".join(f"{file}\n" for file in files))
        terminalreporter.write_line(f"test files left out to meet the deadline: {len(files)}")
        if files:
            terminalreporter.write_line(f'run them: make test-extended ARGS="{" ".join(files)}"')
