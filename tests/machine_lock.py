"""A pytest plug-in that keeps other pytest-xdist workers idle while a test needs the machine."""

from fcntl import LOCK_EX, LOCK_SH, LOCK_UN, flock
from pathlib import Path

import pytest


def is_alone(item: pytest.Item) -> bool:
    return item.get_closest_marker("alone") is not None


class MachineLock:
    def __init__(self, shared_folder: Path) -> None:
        self.machine = (shared_folder / "machine.lock").open("w")
        # flock is unfair: without a queue, one worker could take the machine again and again.
        self.queue = (shared_folder / "queue.lock").open("w")
        self.kept = False

    def pytest_collection_modifyitems(self, items) -> None:
        items.sort(key=lambda item: is_alone(item.getparent(pytest.Module)))

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # before the test's timeout starts
    def pytest_runtest_protocol(self, item, nextitem):
        if not self.kept:
            flock(self.queue, LOCK_EX)
            flock(self.machine, LOCK_EX if is_alone(item) else LOCK_SH)
            flock(self.queue, LOCK_UN)
        result = yield
        # A job keeps running between the tests that share it.
        same_file = nextitem is not None and nextitem.path == item.path
        self.kept = same_file and is_alone(item) and is_alone(nextitem)
        if not self.kept:
            flock(self.machine, LOCK_UN)
        return result

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self) -> None:
        """With `-x`, a worker stops in the middle of a file."""
        flock(self.machine, LOCK_UN)
        self.machine.close()
        self.queue.close()
