"""A pytest plug-in: the extended tests and those of whole jobs start warm. A quick test would wait
longer for a server than for its own process."""

import pytest

from warm.client import WarmStarts

COLD = {"cold", "cluster", "slurm"}

starts = WarmStarts()


def pytest_configure() -> None:
    starts.enabled = False
    starts.install()


@pytest.hookimpl(tryfirst=True)  # before its fixtures
def pytest_runtest_setup(item: pytest.Item) -> None:
    markers = {marker.name for marker in item.iter_markers()}
    is_long = bool(markers & {"extended", "soak"}) or item.path.parent.name == "jobs"
    starts.enabled = is_long and not markers & COLD
