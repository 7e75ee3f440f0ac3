"""Hooks of the whole suite: shards, parallel workers, time limits, and signal handling."""

import argparse
import compileall
import gc
import os
import re
import signal
import sys
from pathlib import Path
from unittest.mock import patch

import durations
import hypothesis
import pytest
from machine_lock import MachineLock

from torchtitan_rl_ft.models.platform.triton_exit import hide_leak_report
from torchtitan_rl_ft.task.plugins import loading

ROOT = Path(__file__).parents[1]
TIMEOUT = pytest.StashKey()

# transformers would give the reference models of Qwen3.5 these GPU kernels, even on a CPU.
sys.modules["fla"] = None

# No test may reach the W&B account of whoever runs it.
for name in [name for name in os.environ if name.startswith("WANDB_")]:
    del os.environ[name]
os.environ.update(NETRC=os.devnull, WANDB_CONFIG_DIR=os.devnull, WANDB_ERROR_REPORTING="false")

# Show the values in these helpers' failed assertions.
pytest.register_assert_rewrite(
    "chaos_run",
    "colocated_runs",
    "episode_checks",
    "job_progress",
    "null_gpu.job",
    "packed_runs",
    "reference_jobs",
    "stand_in_job",
    "supervised_trainers",
    "trainer_results",
    "twin_jobs",
)

# How long an example takes depends on what runs beside it.
hypothesis.settings.register_profile(
    "untimed", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("untimed")


def shard(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"expected I/N with 1 <= I <= N, got {text!r}")
    return int(match[1]), int(match[2])


def pytest_addoption(parser) -> None:
    add = parser.addoption
    add("--shard", type=shard, metavar="I/N", help="run part I of N of the selected files")
    add("--store-durations", action="store_true", help="update tests/durations.json")


def pytest_configure(config) -> None:
    if config.option.store_durations:
        if any("::" in argument for argument in config.args):
            raise pytest.UsageError("--store-durations measures whole files: name no single test")
        config.pluginmanager.register(durations.Recorder())
    if hasattr(config, "workerinput"):
        config.pluginmanager.register(MachineLock(Path(config.option.basetemp).parent))


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Cache bytecode even with PYTHONDONTWRITEBYTECODE, or every child process would compile the
    package again. Keep the garbage collector from scanning the imported libraries over and over."""
    for folder in ("torchtitan_rl_ft", "tests/fakes", "tests/support"):
        compileall.compile_dir(ROOT / folder, quiet=2)
    gc.disable()
    try:
        with patch.object(sys, "dont_write_bytecode", False):
            return (yield)
    finally:
        gc.collect()
        gc.freeze()
        hide_leak_report()
        gc.enable()


@pytest.hookimpl(trylast=True)  # after `-m` and `-k`
def pytest_collection_modifyitems(config, items) -> None:
    if config.option.shard:
        number, count = config.option.shard
        files = durations.shards(items, count)[number - 1]
        config.hook.pytest_deselected(items=[item for item in items if item.path not in files])
        items[:] = [item for item in items if item.path in files]


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item, settings) -> None:
    item.stash[TIMEOUT] = settings


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node, call) -> None:
    """Limit the teardown of a failed test too. pytest-timeout stops its timer at a failure."""
    if call.when != "teardown" and TIMEOUT in node.stash:
        node.ihook.pytest_timeout_set_timer(item=node, settings=node.stash[TIMEOUT])


@pytest.fixture(autouse=True, scope="module")
def forget_users_code(tmp_path_factory):
    """Loading a plug-in adds its folder to `sys.path`, where it would hide a later file's plug-in
    of the same name."""
    yield
    temporary = str(tmp_path_factory.getbasetemp())
    sys.path[:] = [folder for folder in sys.path if not folder.startswith(temporary)]
    for name, module in list(sys.modules.items()):
        if loading.file_of(module).startswith(temporary):
            del sys.modules[name]
    loading.forget_files()


def pytest_sessionstart() -> None:
    """Let child processes receive the signals that nohup or a background shell has ignored.
    A child inherits "ignored", whereas a handler is reset to the default."""
    for signum in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(signum) is signal.SIG_IGN:
            signal.signal(signum, lambda *_: None)
