"""A pytest plug-in: the extended tests and those of whole jobs start warm. A quick test would wait
longer for a server than for its own process."""

import os
import tempfile
from collections import Counter
from pathlib import Path

import pytest
from machine_lock import is_long

from warm.client import LOG_ENV, WarmStarts

COLD = {"cold", "cluster", "slurm"}
STARTS, FILE = pytest.StashKey[WarmStarts](), pytest.StashKey[Path]()


def pytest_configure(config: pytest.Config) -> None:
    if LOG_ENV not in os.environ:  # the workers inherit it
        log = tempfile.NamedTemporaryFile(prefix="warm-starts-")  # noqa: SIM115
        config.add_cleanup(log.close)
        os.environ[LOG_ENV] = log.name


def pytest_collection_finish(session: pytest.Session) -> None:
    session.stash[STARTS] = WarmStarts()
    session.stash[STARTS].install()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    stash, markers = item.session.stash, {marker.name for marker in item.iter_markers()}
    starts = stash[STARTS]
    starts.enabled = (is_long(item) or "soak" in markers) and not markers & COLD
    if starts.enabled and stash.get(FILE, None) != item.path:
        # A variable that an earlier file has left behind could make every start cold.
        for key in os.environ.keys() - starts.env.keys():
            del os.environ[key]
        os.environ.update(starts.env)
    stash[FILE] = item.path
    return (yield)


def pytest_terminal_summary(terminalreporter) -> None:
    log = Path(os.environ[LOG_ENV])
    lines = log.read_text().splitlines() if log.exists() else []
    for outcome, count in Counter(line.partition("\t")[0] for line in lines).most_common():
        terminalreporter.write_line(f"{count} started {outcome}")
