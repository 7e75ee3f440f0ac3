"""How long each test file has taken, so that shards are even and the longest files start first.

`pytest --store-durations` measures the files that it runs, and updates them in `durations.json`.
A file has a time for each of its tiers, because the suites select different tests of one file.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
STORE = TESTS / "durations.json"

TIERS = {"ci": 60.0, "extended": 60.0, "core": 3.0}
"""With the seconds that are assumed for a file that has not been measured."""


def tier(item: pytest.Item) -> str:
    return next((name for name in TIERS if item.get_closest_marker(name)), "core")


def part(item: pytest.Item) -> tuple[str, str]:
    """The file and the tier under which the test's time is stored."""
    return item.path.relative_to(TESTS, walk_up=True).as_posix(), tier(item)


def read() -> dict[str, dict[str, float]]:
    return json.loads(STORE.read_text()) if STORE.exists() else {}


_stored = cache(read)


def seconds(items: Iterable[pytest.Item]) -> float:
    parts = sorted(set(map(part, items)))
    return sum(_stored().get(file, {}).get(tier, TIERS[tier]) for file, tier in parts)


def by_file(items: Iterable[pytest.Item]) -> list[list[pytest.Item]]:
    """The tests of each file, the longest file first."""
    files = defaultdict(list)
    for item in items:
        files[item.path].append(item)
    return sorted(files.values(), key=seconds, reverse=True)


def shards(items: Iterable[pytest.Item], count: int) -> list[set[Path]]:
    """Gives each file, from the longest down, to the shard that has the least to do so far."""
    paths, loads = [set() for _ in range(count)], [0.0] * count
    for file in by_file(items):
        least = loads.index(min(loads))
        paths[least].add(file[0].path)
        loads[least] += seconds(file)
    return paths


class Recorder:
    """Stores a tier of a file only if all of its tests have run, and none has failed."""

    def __init__(self) -> None:
        self._collected = Counter()
        self._missing = {}
        self._seconds = Counter()
        self._failed = set()

    def pytest_itemcollected(self, item) -> None:
        self._collected[part(item)] += 1

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        """With pytest-xdist, the process that stores the times sees only the reports."""
        report = yield
        report.part, report.tests_in_part = part(item), self._collected[part(item)]
        return report

    def pytest_runtest_logreport(self, report) -> None:
        if not hasattr(report, "part"):  # of a worker that has crashed
            return
        key = tuple(report.part)
        self._missing.setdefault(key, report.tests_in_part)
        self._seconds[key] += report.duration
        if report.when == "teardown":
            self._missing[key] -= 1
        if report.failed:
            self._failed.add(key)

    def pytest_sessionfinish(self, session) -> None:
        if hasattr(session.config, "workerinput"):
            return
        files = {file: tiers for file, tiers in read().items() if (TESTS / file).exists()}
        for (file, tier), missing in self._missing.items():
            if missing == 0 and (file, tier) not in self._failed:
                files.setdefault(file, {})[tier] = max(0.1, round(self._seconds[file, tier], 1))
        lines = [f'"{file}": {json.dumps(files[file], sort_keys=True)}' for file in sorted(files)]
        STORE.write_text("{\n" + ",\n".join(lines) + "\n}\n")
