"""Concurrent observations of an engine's processes."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from torchtitan_rl_ft.engines.process import EngineProcess
from torchtitan_rl_ft.run_folder import ProcessId
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher


@pytest.fixture
def forking() -> Iterator[subprocess.Popen[bytes]]:
    """Has other children all the time."""
    code = "import subprocess\nwhile True: subprocess.run(['true'])"
    with subprocess.Popen([sys.executable, "-c", code], start_new_session=True) as process:
        yield process
        process.kill()


async def test_an_engine_is_observed_and_read_at_the_same_time(
    forking: subprocess.Popen[bytes],
) -> None:
    """If an engine exits while it starts, its last observation overlaps a running one."""
    root = ProcessId.of(forking.pid)
    engine = EngineProcess((await LocalLauncher().find(root, Path(os.devnull)),), "", "")

    async def observe() -> None:
        for _ in range(20):
            await engine.observe()

    observing = asyncio.gather(*(observe() for _ in range(3)))
    seen: frozenset[ProcessId] = frozenset()
    while not observing.done():
        members = engine.record(0, "policy", "active").members
        assert members >= seen
        seen = members
        await asyncio.sleep(0)
    await observing
    assert root in engine.members


async def test_a_build_below_an_engine_counts_as_compiling(tmp_path: Path) -> None:
    (tmp_path / "build.ninja").write_text("rule nvcc\n  command = sleep 60\nbuild kernel: nvcc\n")
    code = "import subprocess, sys; input(); subprocess.run(sys.argv[1:])"
    argv = [sys.executable, "-c", code, Path(sys.executable).with_name("ninja"), "-C", tmp_path]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, start_new_session=True) as server:
        root = await LocalLauncher().find(ProcessId.of(server.pid), Path(os.devnull))
        engine = EngineProcess((root,), "", "")
        try:
            assert not (await engine.activity())[2]
            os.write(server.stdin.fileno(), b"\n")
            async with asyncio.timeout(20):
                while not (await engine.activity())[2]:
                    await asyncio.sleep(0.01)
        finally:
            await root.end(5.0)
