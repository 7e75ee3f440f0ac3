"""The thread in which a worker's agent runs."""

from __future__ import annotations

import contextvars
import queue
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

T = TypeVar("T")


class AgentThread:
    """One for all episodes of a worker, because SQLite connections and DSPy's settings belong to
    the thread that made them. An executor would wait at exit for an agent that does not stop."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], Any] | None] = queue.SimpleQueue()
        self._has_thread = False

    def submit(self, call: Callable[[], Any]) -> None:
        """Start `call`. If no thread has been lent, this creates one."""
        if not self._has_thread:
            self._has_thread = True
            weakref.finalize(self, self._calls.put, None)
            threading.Thread(target=_serve, args=[self._calls], name="agent", daemon=True).start()
        self._calls.put(call)

    def result(self, call: Callable[[], T]) -> T:
        """Wait for `call`, which must not raise."""
        done: Future[T] = Future()
        self.submit(lambda: done.set_result(call()))
        return done.result()

    def lend(self, instead: Callable[[], None]) -> None:
        """Run the calls in this thread, until `instead` has ended in a new one. A worker lends its
        main thread, because Python can interrupt a blocking call only there."""

        def other() -> None:
            try:
                instead()
            finally:
                self._calls.put(None)

        self._has_thread = True
        current: Any = threading.current_thread()
        current._set_native_id()  # before Python 3.14, it may be that of the process that forked
        threading.Thread(target=other, name="requests", daemon=True).start()
        _serve(self._calls)


def _serve(calls: queue.SimpleQueue[Callable[[], Any] | None]) -> None:
    while call := calls.get():
        contextvars.Context().run(call)
