"""Lets a worker take further requests while its `async` calls wait.

    {"id": 7, ...}  ->  the answer, if the call ends without waiting for anything
                    ->  or {"pending": 7}, and at any later time the answer with {"finished": 7}
    {"cancel": 7}   ->  {}, after logging where the call waits

A function that only computes thus keeps its worker, and its calls spread over all workers. The last
answer has "stalled_s": how long the event loop was blocked during the call.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor

from torchtitan_rl_ft.task.plugins.awaiting import (
    as_call,
    awaited,
    event_loop,
    log_waiting,
    wait_readable,
)
from torchtitan_rl_ft.task.plugins.workers.child import Json, ParentChannel

TICK_S = 0.02

THREADS = 1024
"""For `asyncio.to_thread`. With Python's default, most calls would spend their time in a queue."""


class OverlappingCalls:
    def __init__(self, requests: int, answers: int) -> None:
        # Only the job's own interpreter comes here, and that has msgspec.
        from torchtitan_rl_ft.task.plugins.workers.quick_json import decode

        self.channel = ParentChannel(requests, answers, self._idle, decode)
        self._requests, self._pid = requests, os.getpid()
        self._pending: dict[int, tuple[asyncio.Task[Json], float]] = {}
        self._ticked_s, self._stalled_s = time.monotonic(), 0.0
        event_loop().set_default_executor(ThreadPoolExecutor(THREADS))
        self._keep_ticking()

    def start(self, call_id: int, call: Awaitable[Json]) -> Json:
        """Run `call` until it first waits."""
        stalled_s, began_s = self._tick(), time.monotonic()
        task = as_call(self._run(call_id, call), event_loop())
        awaited(asyncio.sleep(0))
        if task.done():
            return task.result()
        self._pending[call_id] = task, stalled_s
        return {"pending": call_id, "took_s": time.monotonic() - began_s}

    def cancel(self, call_id: int) -> Json:
        if call_id not in self._pending:  # it has just finished
            return {}
        task, stalled_s = self._pending.pop(call_id)
        log_waiting(task)
        task.cancel()
        return {"stalled_s": self._tick() - stalled_s}

    async def _run(self, call_id: int, call: Awaitable[Json]) -> Json:
        answer = await call
        if os.getpid() != self._pid:  # the user's code has forked, and both have returned
            os._exit(0)
        pending = self._pending.pop(call_id, None)
        if pending:
            with contextlib.suppress(ConnectionError):
                self.channel.send(answer, finished=call_id, stalled_s=self._tick() - pending[1])
        return answer

    def _idle(self) -> None:
        if self._pending:
            wait_readable(self._requests)

    def _tick(self) -> float:
        """The total time by which ticks have been late."""
        before_s, self._ticked_s = self._ticked_s, time.monotonic()
        self._stalled_s += max(0.0, self._ticked_s - before_s - 2 * TICK_S)
        return self._stalled_s

    def _keep_ticking(self) -> None:
        self._tick()
        event_loop().call_later(TICK_S, self._keep_ticking)
