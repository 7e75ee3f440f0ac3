"""A pytest plug-in that keeps other pytest-xdist workers idle while a test needs the machine."""

import enum
from fcntl import LOCK_EX, LOCK_SH, LOCK_UN, flock
from pathlib import Path

import durations
import pytest


class Company(enum.IntEnum):
    """A test runs only beside tests with the same value."""

    BUSY = enum.auto()
    LIGHT = enum.auto()
    NONE = enum.auto()


def company(item: pytest.Item) -> Company:
    if item.get_closest_marker("alone") is None:
        return Company.BUSY
    return Company.LIGHT if item.get_closest_marker("light") else Company.NONE


def is_long(item: pytest.Item) -> bool:
    return item.get_closest_marker("extended") is not None or item.path.parent.name == "jobs"


def stage(file: list[pytest.Item]) -> int:
    """Quick files run first, so that real jobs do not slow them down. Long files that need a quiet
    machine run last, so that they wait only once for the other workers' files to end."""
    long = [item for item in file if is_long(item)]
    quiet = [item for item in file if company(item) is not Company.BUSY]
    if quiet == file or any(item in long for item in quiet):
        return max(map(company, quiet))
    return Company.BUSY if long and not quiet else 0


class MachineLock:
    def __init__(self, shared_folder: Path) -> None:
        self.running = {kind: (shared_folder / f"{kind.name}.lock").open("w") for kind in Company}
        # flock is unfair: without a queue, one worker could take the machine again and again.
        self.queue = (shared_folder / "queue.lock").open("w")
        self.kept = False

    @pytest.hookimpl(trylast=True)  # after `-m` and `-k`
    def pytest_collection_modifyitems(self, items) -> None:
        """In each stage the longest file comes first, so that the workers end together."""
        items[:] = [item for file in sorted(durations.by_file(items), key=stage) for item in file]

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # before the test's timeout starts
    def pytest_runtest_protocol(self, item, nextitem):
        kind = company(item)
        if not self.kept:
            self._enter(kind)
        result = yield
        # A job keeps running between the tests that share it.
        same_file = nextitem is not None and nextitem.path == item.path
        same_lock = same_file and company(nextitem) is kind
        self.kept = same_lock and (kind is not Company.BUSY or is_long(item))
        if not self.kept:
            flock(self.running[kind], LOCK_UN)
        return result

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self) -> None:
        """With `-x`, a worker stops in the middle of a file."""
        for lock in self.running.values():
            flock(lock, LOCK_UN)
            lock.close()
        self.queue.close()

    def _enter(self, kind: Company) -> None:
        flock(self.queue, LOCK_EX)
        for other in set(Company) - {kind}:  # wait until its tests have ended
            flock(self.running[other], LOCK_EX)
            flock(self.running[other], LOCK_UN)
        flock(self.running[kind], LOCK_EX if kind is Company.NONE else LOCK_SH)
        flock(self.queue, LOCK_UN)
