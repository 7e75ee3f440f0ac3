"""A pytest plug-in that keeps other pytest-xdist workers idle while a test needs the machine."""

from collections import defaultdict
from fcntl import LOCK_EX, LOCK_SH, LOCK_UN, flock
from pathlib import Path

import pytest


def is_alone(item: pytest.Item) -> bool:
    return item.get_closest_marker("alone") is not None


def is_long(item: pytest.Item) -> bool:
    return item.get_closest_marker("extended") is not None or item.path.parent.name == "jobs"


def stage(file: list[pytest.Item]) -> int:
    """Quick files run first, so that real jobs do not slow them down. Long files that need the
    machine run last, so that they wait only once for the other worker's file to end."""
    long = [item for item in file if is_long(item)]
    if all(map(is_alone, file)) or any(map(is_alone, long)):
        return 2
    return 1 if long and not any(map(is_alone, file)) else 0


class MachineLock:
    def __init__(self, shared_folder: Path) -> None:
        self.machine = (shared_folder / "machine.lock").open("w")
        # flock is unfair: without a queue, one worker could take the machine again and again.
        self.queue = (shared_folder / "queue.lock").open("w")
        self.kept = False

    @pytest.hookimpl(trylast=True)  # after `-m` and `-k`
    def pytest_collection_modifyitems(self, items) -> None:
        files = defaultdict(list)
        for item in items:
            files[item.path].append(item)
        items[:] = [item for file in sorted(files.values(), key=stage) for item in file]

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # before the test's timeout starts
    def pytest_runtest_protocol(self, item, nextitem):
        if not self.kept:
            flock(self.queue, LOCK_EX)
            flock(self.machine, LOCK_EX if is_alone(item) else LOCK_SH)
            flock(self.queue, LOCK_UN)
        result = yield
        # A job keeps running between the tests that share it.
        same_file = nextitem is not None and nextitem.path == item.path
        same_lock = same_file and is_alone(item) == is_alone(nextitem)
        self.kept = same_lock and (is_alone(item) or is_long(item))
        if not self.kept:
            flock(self.machine, LOCK_UN)
        return result

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self) -> None:
        """With `-x`, a worker stops in the middle of a file."""
        flock(self.machine, LOCK_UN)
        self.machine.close()
        self.queue.close()
