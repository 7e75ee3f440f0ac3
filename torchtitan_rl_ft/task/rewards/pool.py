"""A pool of worker processes that answer JSON lines, with a timeout for each request."""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torchtitan_rl_ft.base.exit_codes import Transient
from torchtitan_rl_ft.task.plugins.workers.channel import WorkerTimeout
from torchtitan_rl_ft.task.plugins.workers.process import (
    CallCancelled,
    Cleanup,
    Worker,
    WorkerDied,
    WorkerRefused,
    kill,
)

START_TIMEOUT_S = 300.0

FEW_CALLS = 8
"""A call that has failed among many others is repeated in a worker with this many at most."""

HARMLESS_STALL = 0.1
"""Retry a failed call if others blocked it for this fraction of its timeout."""


@dataclass(frozen=True)
class Question:
    function: Hashable
    request: Mapping[str, Any]
    timeout_s: float
    about: str = "a call"
    """Names the call if its worker is killed."""


@dataclass(eq=False)
class _Call:
    most: int
    """The most calls that its worker may have while it runs."""

    shared: bool = False


class WorkerPool:
    """At most `size` processes, which `spawn` starts when first needed.

    A worker prints a greeting (an object; with "error" if it cannot work), then answers each line
    on its stdin with one on its stdout, and exits when its stdin closes. A late worker is ended
    with its subprocesses and replaced, and so is one whose caller has left. `cleanup` says how.

    `concurrency` limits the calls of all workers together. If it exceeds `size`, calls overlap in a
    worker (`task/plugins/workers/overlap.py`). A call that may have failed because of the others is
    then repeated among a few, and at last alone. `on_crowded` is told if that cures a timeout.

    A worker that ends without a call first gets the request `{"close": true}`, and
    `close_timeout_s` to answer it. `on_close_failed` is told of an error or a timeout.
    """

    def __init__(
        self,
        spawn: Callable[[Cleanup], Awaitable[Worker]],
        *,
        size: int,
        start_timeout_s: float = START_TIMEOUT_S,
        concurrency: int = 0,
        on_crowded: Callable[[], None] = lambda: None,
        close_timeout_s: float,
        on_close_failed: Callable[[str], None],
        cleanup: Cleanup | None = None,
    ) -> None:
        self._spawn, self._size, self._on_crowded = spawn, size, on_crowded
        self._start_timeout_s = start_timeout_s
        self._close_timeout_s, self._on_close_failed = close_timeout_s, on_close_failed
        self._free = asyncio.Semaphore(concurrency or size)
        self._turns = defaultdict[Hashable, asyncio.Semaphore](
            lambda: asyncio.Semaphore(concurrency or size)
        )
        self._slots = math.ceil((concurrency or size) / size)
        self._cleanup = cleanup or Cleanup()
        self._calls: dict[Worker, list[_Call]] = {}
        self._idle: list[Worker] = []  # all of their calls are waiting
        self._leaving: set[Worker] = set()  # killed after their last call
        self._spawning, self._closed = 0, False
        self._line, self._changed = asyncio.Lock(), asyncio.Event()

    async def start(self) -> dict[str, Any]:
        """Add an idle worker and return its greeting. Raises WorkerDied, OSError."""
        worker, greeting = await self._start()
        self._offer(worker)
        return greeting

    async def replace(self, pid: int | None) -> None:
        """Give the worker `pid` no more calls, and end it after those that it has."""
        for worker in [each for each in self._calls if each.id.pid == pid]:
            if worker not in self._leaving:
                self._leaving.add(worker)
                if not self._calls[worker]:
                    await self._remove(worker)

    async def ask_in_order(self, questions: Sequence[Question], answers: list[Any]) -> None:
        """Fill `answers` from one worker. Each question starts when the one before it has ended
        without "error", or waits if calls may overlap. An answer gets the worker's "pid".
        Raises WorkerTimeout, WorkerDied or OSError for the first question without one."""
        call, late = _Call(self._slots), False
        harmless_s = HARMLESS_STALL * min(each.timeout_s for each in questions)
        async with self._free:
            while True:
                try:
                    await self._exchange(call, questions, answers, harmless_s)
                except (WorkerTimeout, WorkerDied) as e:
                    late = isinstance(e, WorkerTimeout)
                    unhindered = isinstance(e, CallCancelled) and e.stalled_s < harmless_s
                    if not call.shared or (unhindered and call.most <= FEW_CALLS):
                        raise
                else:
                    # A stall can trip a timeout in the user's code.
                    raised = (answer for answer in answers if call.shared and "error" in answer)
                    if all(answer.get("stalled_s", 0) < harmless_s for answer in raised):
                        if late:
                            self._on_crowded()
                        return
                call = _Call(FEW_CALLS if call.most > FEW_CALLS else 1)

    async def close(self) -> None:
        """End all workers."""
        self._closed, self._idle = True, []
        self._changed.set()
        await asyncio.gather(*map(self._end, self._calls))

    async def _end(self, worker: Worker) -> None:
        """Have `worker` close its functions and exit, or interrupt it if it cannot answer."""
        if not (worker.ready and worker.usable):
            return await worker.end()
        try:
            worker.work = ""  # `on_close_failed` names it
            answer = await worker.ask({"close": True}, self._close_timeout_s, cleans_up=True)
            if "error" in answer:
                self._on_close_failed(answer["error"])
        except WorkerTimeout:
            self._on_close_failed(
                f"timed out after {self._close_timeout_s:g} s (rollout.cleanup_timeout)"
            )
        except WorkerDied as e:
            self._on_close_failed(f"has failed: {e}")
        finally:
            await (worker.stop() if worker.ready else worker.end())

    async def _exchange(
        self, call: _Call, questions: Sequence[Question], answers: list[Any], harmless_s: float
    ) -> None:
        """Ask a worker. It leaves if the call gets no answer, or the caller stops waiting."""
        answers.clear()
        worker, offered = await self._take(call), False
        calls = self._calls[worker]
        if calls:
            call.shared = calls[0].shared = True  # the others are marked already
        calls.append(call)
        worker.work = questions[0].about if len(calls) == 1 else "several calls"
        tasks: list[asyncio.Task[Any]] = []
        blocked_s = 0.0

        async def ask(question: Question, free: asyncio.Event) -> Any:
            on_waiting = free.set if call.most > 1 else lambda: None
            try:
                async with self._turns[question.function]:
                    # Even a lone `async` call is sent this way, so that it logs where it hangs.
                    return await worker.ask_overlapping(
                        question.request, question.timeout_s, on_waiting
                    )
            finally:
                free.set()

        try:
            for question in questions:
                call.shared |= not all(task.done() for task in tasks)
                free, began_s = asyncio.Event(), time.monotonic()
                tasks.append(asyncio.create_task(ask(question, free)))
                await free.wait()
                if tasks[-1].done():
                    blocked_s += time.monotonic() - began_s
                    if tasks[-1].exception() or "error" in tasks[-1].result():
                        break
            if not all(task.done() for task in tasks):
                if blocked_s:  # the plain functions of each further call block this one as long
                    harmless = math.ceil(harmless_s / blocked_s)
                    call.most = min(call.most, harmless)
                offered = True
                self._offer(worker)
            for task in tasks:
                answers.append(await task | {"pid": worker.id.pid})
        except BaseException:
            self._leaving.add(worker)
            raise
        finally:
            for task in tasks:
                task.cancel()
            calls.remove(call)
            if not offered:
                self._offer(worker)
            self._changed.set()
            if worker in self._leaving and not calls:
                await self._remove(worker)

    async def _take(self, call: _Call) -> Worker:
        """Wait for a worker that has room, first come first served."""
        async with self._line:
            while not self._closed:
                self._changed.clear()
                for worker in [w for w in self._idle if w.ended and not self._calls[w]]:
                    await self._remove(worker)
                roomy = [w for w in reversed(self._idle) if self._has_room(w, call)]
                if roomy:
                    self._idle.remove(worker := min(roomy, key=lambda w: len(self._calls[w])))
                    return worker
                if len(self._calls) + self._spawning < self._size:
                    break
                await self._changed.wait()
        try:
            return (await self._start())[0]
        except (WorkerDied, OSError) as e:  # it has not seen the question
            raise WorkerRefused({"error": str(e), "blameless": True}) from e

    def _has_room(self, worker: Worker, call: _Call) -> bool:
        calls = self._calls[worker]
        fits = all(len(calls) < each.most for each in (call, *calls))
        return fits and worker.usable and worker not in self._leaving

    def _offer(self, worker: Worker) -> None:
        self._idle.append(worker)
        self._changed.set()

    async def _remove(self, worker: Worker) -> None:
        self._idle = [other for other in self._idle if other is not worker]
        try:
            await self._end(worker)
        finally:
            self._calls.pop(worker, None)
            self._leaving.discard(worker)
            self._changed.set()

    async def _start(self) -> tuple[Worker, dict[str, Any]]:
        if self._closed:
            raise WorkerDied("its pool is closed")
        self._spawning += 1
        try:
            worker = await self._spawn(self._cleanup)
            self._calls[worker] = []
        finally:
            self._spawning -= 1
            self._changed.set()
        try:
            greeting = await worker.ask(None, self._start_timeout_s)
            if "error" in greeting:
                raise WorkerRefused(greeting)
        except BaseException as e:
            # It has loaded nothing that could be closed.
            await (worker.stop() if worker.ready and worker.usable else kill([worker]))
            await self._remove(worker)
            if isinstance(e, WorkerTimeout):
                late = f"its process did not start within {self._start_timeout_s:g} s"
                raise WorkerDied(Transient(late)) from e
            raise
        return worker, greeting
