"""A pytest plug-in that follows the rotation until a deadline."""

import time
from pathlib import Path

import pytest
from rotation import History, plan_of_checkout
from tiers import seconds_of


class Deadline:
    """Ends the run at the first file that is not due and is not expected to finish by `end`.

    Tests of one file share a job and may build on one another, so a file runs whole or not at all.
    """

    def __init__(self, end: float, history: History, report: Path | None) -> None:
        self.end, self.history, self.report = end, history, report
        self.started: dict[str, float] = {}
        self.left_out: set[str] = set()
        self.failed = False

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items) -> None:
        if items:
            self.plan = plan_of_checkout(seconds_of(i.path.name for i in items), self.history)
            order = list(self.plan.seconds)
            items.sort(key=lambda item: order.index(item.path.name))

    def pytest_report_collectionfinish(self, items) -> list[str]:
        return [f"rotation: {self.plan.reason}"] if items else []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item, nextitem):
        file = item.path.name
        if file not in self.started:
            if self.left_out or not self.plan.starts(file, self.end - time.time()):
                self.left_out.add(item.nodeid.partition("::")[0])
                item.add_marker(pytest.mark.skip("no time left before the deadline"))
                return (yield)
            self.started[file], self.failed = time.monotonic(), False
        result = yield
        if nextitem is None or nextitem.path != item.path:
            self.history.record(file, time.monotonic() - self.started[file], self.failed)
        return result

    def pytest_runtest_logreport(self, report) -> None:
        self.failed |= report.failed

    def pytest_terminal_summary(self, terminalreporter) -> None:
        if self.report is not None:
            self.report.parent.mkdir(parents=True, exist_ok=True)
            self.report.write_text("".join(f"{file}\n" for file in sorted(self.left_out)))
        for file in self.started:
            terminalreporter.write_line(f"ran {file}")
        terminalreporter.write_line(f"test files left for later runs: {len(self.left_out)}")
