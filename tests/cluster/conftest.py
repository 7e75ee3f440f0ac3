"""Tests on a real Ray cluster whose hosts are namespaces. `make cluster-test` runs them."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from namespace_host import why_impossible
from ray_hosts import RayHosts

pytest.register_assert_rewrite("host_faults")

TIMEOUT_S = 600  # only guards against a hang


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker("cluster")
    if not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(TIMEOUT_S))


@pytest.fixture(scope="session", autouse=True)
def _namespaces() -> None:
    if reason := why_impossible():
        pytest.skip(reason)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[RayHosts]:
    """A head and three workers with two logical GPUs each."""
    with RayHosts(tmp_path) as started:
        yield started
