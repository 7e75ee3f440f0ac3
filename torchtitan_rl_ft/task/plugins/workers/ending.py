"""Ends a worker so that the user's `finally`, `with` and `close` run.

The pool, its death or a SIGTERM starts the end. The worker then

1. hangs up, so that no interrupted call gives a result, even if it catches the interruption;
2. interrupts the user's code: it cancels `async` calls, and raises `Interrupted` in the main
   thread and in the busy threads of executors;
3. waits for that code, calls its `close`, and kills itself with its subprocesses.

Code that is already cleaning up is left alone for half of the time limit. At that point, code that
has gone on after its interruption gets a second one. The pool or the supervisor kills a worker at
the limit, and names it.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import _thread
import asyncio
import atexit
import contextlib
import ctypes
import faulthandler
import os
import signal
import socket
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Generator, Iterable
from concurrent.futures.thread import _WorkItem
from types import FrameType
from typing import Any, NoReturn

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.task.plugins import awaiting
from torchtitan_rl_ft.task.plugins.cleanup_code import cleans_up, task_frames, thread_frames
from torchtitan_rl_ft.task.plugins.stacks import log_all_threads

END_SIGNAL: Any = signal.SIGRTMAX - 1
"""Ends a worker. The user's code may have a handler of its own for SIGTERM."""

LATE_SIGNAL: Any = signal.SIGRTMAX - 2
"""Also logs the worker's stacks."""

POLL_S = 0.1
OVERTIME_S = 10.0
"""A worker that nobody has killed ends this long after its limit."""


class Interrupted(SystemExit):
    """The call is no longer wanted. `except Exception` lets this pass, and so does asyncio."""


class Ending:
    """The end of this process.

    Attributes:
        limit_s: The time for the clean-up.
        on_interrupted: Is called once, in another thread, after the first try to interrupt.
    """

    def __init__(self) -> None:
        self.limit_s = 0.0
        self.on_interrupted: Callable[[], None] = lambda: None
        self._once = threading.Lock()  # taken when the end begins
        self._channel: socket.socket | None = None
        self._is_serving = self._is_shielded = self._is_terminated = self._loop_owes = False
        self._round = 1
        self._hit = weakref.WeakKeyDictionary[Any, int]()  # each one's last round

    def listen(self, channel: socket.socket) -> None:
        """Handle the signals from now on. Call this in the main thread."""
        channel.setblocking(True)  # the user's code may have set a default timeout
        self._channel = channel
        terminates = signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        for signum in (END_SIGNAL, LATE_SIGNAL, *[signal.SIGTERM] * terminates):
            signal.signal(signum, self._on_signal)
        os.register_at_fork(after_in_child=self._leave_fork)

    def run(self, serve: Callable[[], None], close: Callable[[], object]) -> None:
        """Call `serve`, and then `close`. If the end has begun by then, this ends the process."""
        pid = os.getpid()
        try:
            self._serve(serve)
        except BaseException as e:  # the interruption may arrive at any line
            self._is_serving = False
            if not self._once.locked() or not isinstance(e, Interrupted | asyncio.CancelledError):
                raise
        if os.getpid() != pid:  # the user's code has forked, and both have returned
            os._exit(0)
        if awaiting.calls_in(awaiting.event_loop()):
            self.begin()
        if not self._once.locked():
            self._is_shielded = True
            close()
            return
        try:
            awaiting.settle()
            while _executor_calls():
                time.sleep(POLL_S / 10)
            self._is_shielded = True
            close()
            awaiting.end_tasks(awaiting.event_loop())
        except BaseException:  # the user's code
            traceback.print_exc()
        atexit._run_exitfuncs()
        self._exit()

    def begin(self) -> None:
        """Start the end, from any thread. Further calls do nothing."""
        if self._once.acquire(blocking=False):
            self._hang_up()
            _thread.start_new_thread(self._keep_interrupting, ())  # `threading` would take locks

    def check(self) -> None:
        """Raise Interrupted if the end has begun. Call this before storing a result."""
        if self._once.locked():
            raise Interrupted

    @contextlib.contextmanager
    def shielded(self) -> Generator[None]:
        """For a request to clean up, which is neither interrupted nor left without its answer."""
        self._is_shielded = True
        try:
            yield
        finally:
            self._is_shielded = False

    def _serve(self, serve: Callable[[], None]) -> None:
        self._is_serving = True
        serve()
        self._is_serving = False

    def _hang_up(self) -> None:
        if self._channel is not None and not self._is_shielded:
            with contextlib.suppress(OSError):
                self._channel.shutdown(socket.SHUT_RDWR)

    def _keep_interrupting(self) -> None:
        began_s, has_told = time.monotonic(), False
        while (spent_s := time.monotonic() - began_s) < self.limit_s + OVERTIME_S:
            self._round = 1 if spent_s <= self.limit_s / 2 else 2
            if not self._is_shielded:
                signal.pthread_kill(threading.main_thread().ident or 0, END_SIGNAL)
            time.sleep(POLL_S)
            if not has_told:
                has_told = True
                self.on_interrupted()
        faulthandler.dump_traceback(2)
        self._exit()

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # a script may have restored its default
        if signum == LATE_SIGNAL:
            log_all_threads()
        if signum == signal.SIGTERM and not self._once.locked():
            self._is_terminated = True
        self.begin()
        frames = thread_frames(frame, Ending._serve.__code__)
        is_nested = any(each.f_code is Ending._on_signal.__code__ for each in frames)
        if not (self._is_shielded or is_nested):
            self._hang_up()
            self._interrupt(frames)

    def _interrupt(self, frames: list[FrameType]) -> None:
        """Runs in the main thread, on top of `frames`."""
        loop = asyncio._get_running_loop()
        running = loop and asyncio.current_task(loop)
        if loop is not None and awaiting.calls_in(loop):
            is_blocked, self._loop_owes = self._loop_owes, True
            if not is_blocked:
                loop.call_soon_threadsafe(self._cancel_calls, loop)
            elif running is not None and self._is_due(running, frames):
                raise asyncio.CancelledError
        elif self._is_serving:
            # A loop of the user's own, as in `asyncio.run`, cancels its tasks when this arrives.
            tasks = asyncio.all_tasks(loop) if loop else ()
            frames += [frame for task in tasks for frame in task_frames(task)]
            if self._is_due(threading.main_thread(), frames):
                self._interrupt_executors()
                raise Interrupted
        elif loop is None:
            self._interrupt_executors()

    def _cancel_calls(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop_owes = False
        for task in [] if self._is_shielded else awaiting.calls_in(loop):
            if self._is_due(task, task_frames(task)):
                self._interrupt_executors()
                task.cancel()

    def _interrupt_executors(self) -> None:
        """Such a thread gets the exception when it next runs Python code."""
        for call, thread, frames in _executor_calls():
            if self._is_due(call, frames):
                ident, error = ctypes.c_ulong(thread), ctypes.py_object(Interrupted)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, error)

    def _is_due(self, code: object, frames: Iterable[FrameType]) -> bool:
        """Whether to interrupt a task or thread now. If so, this counts it as interrupted."""
        last = self._hit.get(code, 0)
        if last == self._round or ((last or self._round == 1) and cleans_up(frames)):
            return False
        self._hit[code] = self._round
        return True

    def _exit(self) -> NoReturn:
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):  # the user's code may have replaced it
                stream.flush()
        with contextlib.suppress(OSError):  # without children, it skips the search
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            for child in process.descendants():
                process.kill(child)
        if self._is_terminated and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # so that the pool reports the true cause
            os.killpg(0, signal.SIGTERM)
        os.killpg(0, signal.SIGKILL)
        raise AssertionError("survived SIGKILL")

    def _leave_fork(self) -> None:
        """`multiprocessing` ends its children with SIGTERM."""
        self._channel = None
        if signal.getsignal(signal.SIGTERM) == self._on_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _executor_calls() -> list[tuple[object, int, list[FrameType]]]:
    """The functions that run in an executor or `asyncio.to_thread`, with thread id and frames."""
    found = []
    for thread, frame in sys._current_frames().items():
        frames = thread_frames(frame, _WorkItem.run.__code__)
        if frames and (outer := frames[-1].f_back) and (call := outer.f_locals.get("self")):
            found.append((call, thread, frames))
    return found


ending = Ending()
