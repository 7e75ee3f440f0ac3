"""Forks of a server behave like spawned processes, and nothing depends on the server."""

import asyncio
import contextlib
import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.host.forking import client, safety
from torchtitan_rl_ft.supervisor.launchers.base import ProcessSpec
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher, LocalPlace

COMMAND = (sys.executable, "-m", "small_fork_server")
FAKES = str(Path(__file__).parents[1] / "fakes")
ENV = {**os.environ, "PYTHONPATH": os.pathsep.join([FAKES, *sys.path])}
FORKED, COLD = 10, 11
HOW_STARTED = f"sys.exit({FORKED} if hasattr(sys, 'preloaded') else {COLD})"
WAIT = "print('up', flush=True); import time; time.sleep(60)"


@pytest.fixture(autouse=True)
def no_adoption_afterwards():
    """Other tests expect init to reap their orphans."""
    yield
    safety.ctypes.CDLL(None).prctl(process._PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


@contextlib.asynccontextmanager
async def serving(folder, preload=""):
    warnings, place, log = [], LocalPlace(), folder / "program.log"
    env = {**ENV, "PRELOAD": preload}
    forks = client.ForkServer(COMMAND, env, lambda: folder / "server.log", warnings.append)
    launcher, running = LocalLauncher(forks), asyncio.create_task(forks.run())

    async def start(code, **more):
        spec = ProcessSpec([*COMMAND, "run", code], {**ENV, **more}, log)
        return await launcher.start(place, spec)

    async def how_started(**more):
        return await (await start(HOW_STARTED, **more)).wait()

    try:
        yield SimpleNamespace(
            forks=forks, start=start, how_started=how_started, warnings=warnings, log=log
        )
    finally:
        running.cancel()
        await asyncio.gather(running, launcher.release([place]), return_exceptions=True)


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.02)


async def test_a_fork_is_a_child_with_its_own_session_command_environment_and_log(tmp_path):
    async with serving(tmp_path) as s:
        assert await s.how_started() == FORKED
        started = await s.start(WAIT, ROLE="trainer-1")
        await until(lambda: s.log.read_text() == "up\n")
        seen = psutil.Process(started.id.pid)
        assert seen.ppid() == os.getpid() and os.getsid(seen.pid) == seen.pid
        assert seen.cmdline() == [*COMMAND, "run", WAIT]
        assert seen.environ() == {**ENV, "ROLE": "trainer-1"} and seen.num_fds() == 3
        started.signal(signal.SIGTERM)
        assert await started.wait() == -signal.SIGTERM


async def test_other_values_for_the_imports_get_a_new_interpreter(tmp_path):
    async with serving(tmp_path) as s:
        assert await s.how_started(THREADS="4") == COLD
        assert "has another THREADS" in s.log.read_text()


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
async def test_forks_outlive_a_failed_server_which_comes_back(tmp_path, monkeypatch, fault):
    monkeypatch.setattr(client, "RESTART_DELAY_S", 0.05)
    async with serving(tmp_path) as s:
        running = await s.start(WAIT)
        server, _ = s.forks._ready
        server.send(fault)
        with monkeypatch.context() as patch:
            patch.setattr(client, "FORK_TIMEOUT_S", 0.2)
            assert await s.how_started() == COLD
        await until(lambda: s.forks._ready)
        assert await s.how_started() == FORKED
        assert not server.id.alive() and not running.ended and s.warnings


async def test_a_slow_server_is_not_waited_for(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "IMPORT_WAIT_S", 0.1)
    async with serving(tmp_path, WAIT) as s:
        assert await s.how_started() == COLD


async def test_a_server_with_threads_is_turned_off(tmp_path):
    thread = "import threading, time; threading.Thread(target=time.sleep, args=(60,)).start()"
    async with serving(tmp_path, thread) as s:
        assert await s.how_started() == COLD
        (warning,) = s.warnings
        assert warning.startswith("is off") and "other threads are running" in warning


@pytest.mark.parametrize(("result", "initialized"), [(0, True), (3, False)])
def test_the_cuda_driver_is_asked_whether_it_is_initialized(monkeypatch, result, initialized):
    driver = SimpleNamespace(cuDeviceGetCount=lambda count: result)
    with monkeypatch.context() as patch:
        patch.setattr(safety.ctypes, "CDLL", lambda name, mode: driver)
        patch.setattr(safety, "_other_threads", list)
        assert (safety.fork_hazard() is not None) == initialized
