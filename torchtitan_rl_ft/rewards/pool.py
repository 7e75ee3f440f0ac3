"""A pool of worker processes that answer JSON lines, with a timeout for each request."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
from array import array
from collections.abc import Mapping, Sequence
from typing import Any

from torchtitan_rl_ft.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.host.process import bound_to_parent, describe, stop_alone
from torchtitan_rl_ft.plugins.stacks import DUMP_SIGNAL
from torchtitan_rl_ft.run_folder import ProcessId

EXIT_GRACE_S = 2.0
"""How long a worker may take to exit after it has closed its pipe, or we have closed ours."""


class WorkerTimeout(Exception):
    """No answer in time; the worker was killed."""


class WorkerDied(Exception):
    """The worker ended instead of answering."""


class WorkerRefused(WorkerDied):
    """The worker could not start, and said why."""


class StackLog:
    """Has late workers log their stacks one at a time. faulthandler writes a word at a time, so
    the stacks of workers that hang together would be mixed."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()

    async def dump(self, worker: ProcessId) -> None:
        """Gives up after EXIT_GRACE_S. The caller must still kill the worker."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(EXIT_GRACE_S), self._turn:
                await stop_alone(worker, EXIT_GRACE_S / 4, DUMP_SIGNAL)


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
        self._idle: list[asyncio.subprocess.Process] = []
        self._busy: set[asyncio.subprocess.Process] = set()

    async def start(self) -> dict[str, Any]:
        """Add an idle worker and return its greeting. Raises WorkerDied, OSError."""
        worker = await asyncio.create_subprocess_exec(
            *bound_to_parent(self._command),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
            limit=1 << 24,
            start_new_session=True,
        )
        try:
            greeting = await self._exchange(worker, None, self._start_timeout_s)
        except WorkerTimeout as e:
            raise WorkerDied(f"its process did not start within {self._start_timeout_s:g} s") from e
        if "error" in greeting:
            await _end(worker)
            raise WorkerRefused(greeting["error"])
        self._idle.append(worker)
        return greeting

    async def ask(self, question: Mapping[str, Any]) -> Any:
        """Raises WorkerTimeout, WorkerDied, OSError."""
        async with self._free:
            self._idle = [worker for worker in self._idle if worker.returncode is None]
            if not self._idle:
                await self.start()
            worker = self._idle.pop()
            answer = await self._exchange(worker, question, self._timeout_s)
            self._idle.append(worker)
            return answer

    async def close(self) -> None:
        """End all workers."""
        workers, self._idle = [*self._idle, *self._busy], []
        await asyncio.gather(*(_end(worker, EXIT_GRACE_S) for worker in workers))

    async def _exchange(
        self, worker: asyncio.subprocess.Process, question: Any, timeout_s: float
    ) -> Any:
        """Send the question, if any, and read one line. Ends the worker on any failure."""
        assert worker.stdin is not None and worker.stdout is not None
        self._busy.add(worker)
        try:
            async with asyncio.timeout(timeout_s):
                if question is not None:
                    worker.stdin.write(json.dumps(question, default=array.tolist).encode() + b"\n")
                    await worker.stdin.drain()
                return json.loads(await worker.stdout.readuntil())
        except (ConnectionError, asyncio.IncompleteReadError) as e:
            await _end(worker, EXIT_GRACE_S)
            raise WorkerDied(f"its process ended ({describe(worker.returncode)})") from e
        except TimeoutError as e:
            try:
                with contextlib.suppress(ProcessLookupError):
                    await self._stacks.dump(ProcessId.of(worker.pid))
            finally:
                await _end(worker)
            raise WorkerTimeout(f"no answer within {timeout_s:g} s") from e
        except BaseException:
            await _end(worker)
            raise
        finally:
            self._busy.discard(worker)


async def _end(worker: asyncio.subprocess.Process, grace_s: float = 0.0) -> None:
    assert worker.stdin is not None
    worker.stdin.close()
    try:
        await wait_up_to(worker.wait(), grace_s)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
    # Bounded, since `wait` also waits for pipes that a detached subprocess may hold open.
    await wait_up_to(worker.wait(), EXIT_GRACE_S)
