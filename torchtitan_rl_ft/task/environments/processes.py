"""Starts the template, has it fork workers, and calls their environments."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import shutil
import signal
import site
import socket
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.concurrency.tasks import in_background
from torchtitan_rl_ft.base.exit_codes import Transient, transient_if, was_killed
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments import boot, template
from torchtitan_rl_ft.task.environments.hosting import Answer, Setup
from torchtitan_rl_ft.task.plugins.forks import client, server
from torchtitan_rl_ft.task.plugins.stacks import DUMP_SIGNAL
from torchtitan_rl_ft.task.plugins.workers.channel import Channel, WorkerTimeout
from torchtitan_rl_ft.task.plugins.workers.process import (
    EXIT_GRACE_S,
    Cleanup,
    Worker,
    WorkerDied,
    WorkerRefused,
    kill,
)

logger = logging.getLogger(__name__)

FORK_TIMEOUT_S = 30.0
LARGE_IMPORT_BYTES = 200 << 20

_Running = tuple[client.Child, socket.socket]


async def call(
    worker: Worker, method: str, timeout_s: float, /, job: ProcessId | None = None, **arguments: Any
) -> Answer:
    """Call a method of the worker's `EnvironmentHost`. With `job`, the call goes on if this process
    dies, as long as that one lives. Raises WorkerTimeout, WorkerDied."""
    request = {"method": method, "arguments": arguments, "timeout_s": timeout_s}
    cleans_up = method in ("close", "quit")
    return await worker.ask({**request, "job": job and asdict(job)}, timeout_s, cleans_up=cleans_up)


class Template:
    """Started when a worker is needed. Workers do not depend on it once they run. It is a fork of
    the job's script, if there is one, unless the user has named an interpreter."""

    def __init__(
        self, python: str, run: Path, setup: Setup, timeout_s: float, warn: Callable[[str], None]
    ) -> None:
        """`timeout_s` limits the import. Raises ConfigError."""
        self._python, self._env = _interpreter(python)
        self._needs_script = not python
        self._run, self._setup, self._timeout_s = run, setup, timeout_s
        self._warn = functools.lru_cache(warn)  # all workers send the same warnings
        self._running: _Running | None = None
        self._loaded: dict[str, Any] | None = None
        self._shares_import = True
        self._children: list[Worker] = []  # that the template has not reaped
        self._forking = asyncio.Lock()
        self.cleanup = Cleanup()
        self._importing = asyncio.Semaphore(2 * len(os.sched_getaffinity(0)))

    async def fork(self, detach: bool) -> Worker:
        """A worker that has imported the user's code. Raises WorkerDied, WorkerTimeout, OSError."""
        async with self._forking:
            was_running = self._running is not None
            try:
                worker = await self._fork(detach)
            except (WorkerDied, WorkerTimeout) as e:
                if not was_running:
                    raise
                logger.info("restarting the environment's template: %s", e)
                worker = await self._fork(detach)
        if not self._shares_import:
            try:
                async with self._importing:
                    accepted(await call(worker, "load", self._timeout_s, **asdict(self._setup)))
            except BaseException:
                await kill([worker])
                raise
        return worker

    async def close(self) -> int | None:
        """Returns its return code, or None if SIGKILL does not end it."""
        if self._running is None:
            return None
        (child, control), self._running, self._loaded = self._running, None, None
        control.close()
        exited = in_background(child.wait())
        try:
            await asyncio.wait([exited], timeout=EXIT_GRACE_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
        await asyncio.wait([exited], timeout=EXIT_GRACE_S)
        return child.returncode

    async def _fork(self, detach: bool) -> Worker:
        try:
            if self._shares_import and self._loaded != asdict(self._setup):
                await self._load()
            kind = server.DETACH if detach else server.FORK
            with contextlib.ExitStack() as stack:
                channel = stack.enter_context(contextlib.closing(await self._request(kind)))
                greeting = await channel.ask(None, FORK_TIMEOUT_S)
                worker = Worker(channel, greeting["pid"], self.cleanup)
                stack.pop_all()
            if not detach:
                self._children.append(worker)
            return worker
        except (EOFError, ConnectionError, ProcessLookupError) as e:
            returncode = await self.close()
            if returncode is None:
                raise WorkerDied(Transient(f"{self._python} has hung up, but not ended")) from e
            problem = f"{self._python} ended ({process.describe(returncode)})"
            raise WorkerDied(transient_if(was_killed(returncode), problem)) from e
        except (WorkerTimeout, WorkerRefused) as e:
            if isinstance(e, WorkerTimeout) and self._running:
                self._running[0].send_signal(DUMP_SIGNAL)
            await self.close()
            raise

    async def _load(self) -> None:
        setup = asdict(self._setup)
        with contextlib.closing(await self._request(server.LOAD)) as channel:
            request = {"method": "load", "arguments": setup}
            answer = accepted(await channel.ask(request, self._timeout_s))
        self._loaded = setup
        if answer["hazard"]:
            self._shares_import = False
            (self._warn if answer["bytes"] > LARGE_IMPORT_BYTES else logger.info)(
                f"each worker imports the environment again ({answer['bytes'] >> 20} MiB), because "
                f"after the import {answer['hazard']}. Set that up on first use, or lower "
                "environment.workers"
            )
            await self.close()

    async def _request(self, kind: bytes) -> Channel:
        self._running = self._running or await self._start()
        ours, theirs = socket.socketpair()
        with ours, theirs:
            dead = next((worker for worker in self._children if worker.ended), None)
            if dead:
                self._children.remove(dead)
            server.send(self._running[1], kind, [theirs.fileno()], dead.id.pid if dead else 0)
            return await Channel.open(ours, self._warn)

    async def _start(self) -> _Running:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        command = [self._python, "-u", boot.__file__, str(self._run)]
        program = client.Program(command, f"{template.__name__}:serve", {}, self._env)
        with theirs:
            try:
                child = await client.start(
                    program, theirs.fileno(), needs_script=self._needs_script
                )
            except BaseException:
                ours.close()
                raise
        return child, ours


def accepted(answer: Answer) -> Answer:
    if "error" in answer:
        raise WorkerRefused(answer)
    return answer


def _interpreter(python: str) -> tuple[str, dict[str, str]]:
    """The program and its variables. Raises ConfigError."""
    env = {
        "PYTHONHASHSEED": "0",  # a set has the same order after a restart
        "PYTHONIOENCODING": "utf-8:backslashreplace",
        "JE_ARROW_MALLOC_CONF": "background_thread:false",  # pyarrow's would forbid forks
        **os.environ,
        "OMP_NUM_THREADS": "1",
    }
    if not python:
        return sys.executable, env
    found = shutil.which(os.path.expanduser(python))
    if found is None:
        raise ConfigError(f"environment.python = {python!r} is not a program: name an interpreter")
    found, ours = os.path.abspath(found), set(map(os.path.realpath, site.getsitepackages()))
    path = env.get("PYTHONPATH", "").split(os.pathsep)
    env["PYTHONPATH"] = os.pathsep.join(p for p in path if os.path.realpath(p) not in ours)
    env["PATH"] = os.pathsep.join([os.path.dirname(found), *os.get_exec_path()])
    return found, {k: v for k, v in env.items() if k not in ("PYTHONHOME", "VIRTUAL_ENV")}
