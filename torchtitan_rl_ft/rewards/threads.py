"""Threads for in-process rewards. Unlike ThreadPoolExecutor's, they are not joined at exit, so a
call that never returns cannot keep the process alive."""

from __future__ import annotations

import asyncio
import concurrent.futures
import queue
import threading
from collections.abc import Callable
from typing import Any


class DaemonThreads:
    """Reuses an idle thread or starts one. The caller limits the number of calls."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._idle = threading.Semaphore(0)

    def submit(self, function: Callable[[], Any]) -> asyncio.Future[Any]:
        if not self._idle.acquire(blocking=False):
            threading.Thread(target=self._serve, name="reward", daemon=True).start()
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        future.set_running_or_notify_cancel()
        self._calls.put((function, future))
        return asyncio.wrap_future(future)

    def close(self) -> None:
        self._calls.put(None)

    def _serve(self) -> None:
        for function, future in iter(self._calls.get, None):
            try:
                future.set_result(function())
            except BaseException as e:  # raised where the future is awaited
                future.set_exception(e)
            self._idle.release()
        self.close()  # for the next thread
