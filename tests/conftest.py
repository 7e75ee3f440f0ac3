"""Hooks of the whole suite: test tiers, time limits, and signal handling."""

import compileall
import signal
from pathlib import Path

import pytest
from suite_deadline import Deadline
from tiers import priority

ROOT = Path(__file__).parents[1]
TIMEOUT = pytest.StashKey()


def pytest_addoption(parser) -> None:
    parser.addoption(
        "--deadline",
        type=float,
        metavar="UNIX_TIME",
        help="start a test only if its timeout expires before this time",
    )
    parser.addoption(
        "--left-out",
        type=Path,
        metavar="FILE",
        help="write the test files that --deadline left unfinished to FILE",
    )


def pytest_configure(config) -> None:
    config.addinivalue_line("markers", "extended: not run by `make test`; see tests/tiers.py")
    if (end := config.getoption("deadline")) is not None:
        config.pluginmanager.register(Deadline(end, config.getoption("left_out")))


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Mark tests before `-m` selects them. Under a deadline, run files in order of priority."""
    order = {}
    for item in items:
        if (place := priority(item.nodeid)) is not None:
            item.add_marker("extended")
            order.setdefault(item.path, place)
    yield
    if config.getoption("deadline") is not None:
        items.sort(key=lambda item: order.get(item.path, -1))


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item, settings) -> None:
    item.stash[TIMEOUT] = settings


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node, call) -> None:
    """Limit the teardown of a failed test too. pytest-timeout stops its timer at a failure."""
    if call.when != "teardown" and TIMEOUT in node.stash:
        node.ihook.pytest_timeout_set_timer(item=node, settings=node.stash[TIMEOUT])


def pytest_sessionstart() -> None:
    """Let child processes receive the signals that nohup or a background shell has ignored.
    A child inherits "ignored", whereas a handler is reset to the default."""
    for signum in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(signum) is signal.SIG_IGN:
            signal.signal(signum, lambda *_: None)


@pytest.fixture(scope="session", autouse=True)
def _bytecode() -> None:
    """With PYTHONDONTWRITEBYTECODE, every child process would compile these sources again."""
    for folder in ("torchtitan_rl_ft", "tests/fakes", "tests/support"):
        compileall.compile_dir(ROOT / folder, quiet=2)
