"""A pool of worker processes that answer JSON lines, with a timeout for each request."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Mapping, Sequence
from typing import Any

from torchtitan_rl_ft.host.process import bound_to_parent
from torchtitan_rl_ft.plugins.workers.channel import Channel, WorkerTimeout
from torchtitan_rl_ft.plugins.workers.process import (
    StackLog,
    Worker,
    WorkerDied,
    WorkerRefused,
    died,
    kill,
)


class WorkerPool:
    """At most `size` processes of `command`, started when first needed.

    A worker prints a greeting (an object; with "error" if it cannot work), then answers each line
    on its stdin with one on its stdout, and exits when its stdin closes. A late worker is killed
    with its subprocesses and replaced: a user's code cannot be trusted to interrupt itself.
    """

    def __init__(
        self, command: Sequence[str], *, size: int, timeout_s: float, start_timeout_s: float = 300.0
    ) -> None:
        self._command = tuple(command)
        self._timeout_s, self._start_timeout_s = timeout_s, start_timeout_s
        self._free = asyncio.Semaphore(size)
        self._stacks = StackLog()
        self._idle: list[Worker] = []
        self._busy: set[Worker] = set()

    async def start(self) -> dict[str, Any]:
        """Add an idle worker and return its greeting. Raises WorkerDied, OSError."""
        worker = await self._spawn()
        try:
            greeting = await self._exchange(worker, None, self._start_timeout_s)
        except WorkerTimeout as e:
            raise WorkerDied(f"its process did not start within {self._start_timeout_s:g} s") from e
        if "error" in greeting:
            await kill([worker])
            raise WorkerRefused(greeting["error"])
        self._idle.append(worker)
        return greeting

    async def ask(self, question: Mapping[str, Any]) -> Any:
        """Raises WorkerTimeout, WorkerDied, OSError."""
        async with self._free:
            self._idle = [worker for worker in self._idle if not worker.ended]
            if not self._idle:
                await self.start()
            worker = self._idle.pop()
            answer = await self._exchange(worker, question, self._timeout_s)
            self._idle.append(worker)
            return answer

    async def close(self) -> None:
        """End all workers."""
        workers, self._idle = [*self._idle, *self._busy], []
        await asyncio.gather(*(worker.stop() for worker in workers))

    async def _spawn(self) -> Worker:
        ours, theirs = socket.socketpair()
        with ours, theirs, contextlib.ExitStack() as stack:
            channel = stack.enter_context(contextlib.closing(await Channel.open(ours)))
            child = await asyncio.create_subprocess_exec(
                *bound_to_parent(self._command),
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                env={**os.environ, "OMP_NUM_THREADS": "1"},
                start_new_session=True,
            )
            try:
                worker = Worker(channel, child.pid, self._stacks, child)
            except ProcessLookupError as e:
                raise died(await child.wait()) from e
            stack.pop_all()
        return worker

    async def _exchange(self, worker: Worker, question: Any, timeout_s: float) -> Any:
        """Ask `worker`, and kill it if the caller stops waiting."""
        self._busy.add(worker)
        try:
            return await worker.ask(question, timeout_s)
        except (WorkerTimeout, WorkerDied):
            raise
        except BaseException:
            await kill([worker])
            raise
        finally:
            self._busy.discard(worker)
