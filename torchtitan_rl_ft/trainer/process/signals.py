"""`recovery.exit_signal_handler`: on SIGTERM, ask the ledger to stop this group or the job.

Without that option, SIGTERM ends the rank at once.
"""

from __future__ import annotations

import atexit
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import NoReturn

from torchtitan_rl_ft.rpc.client import RoleRefused, RoleUnreachable

logger = logging.getLogger(__name__)

OTHERS_FIRST_S = 0.2  # if the whole job has the signal, no group should leave it
ASK_TIMEOUT_S = 5.0
ASK_AGAIN_S = 2.0  # a ledger that restarts forgets the request

_signalled = threading.Event()  # global, so that it outlives in-process restarts


def exit_now(code: int) -> NoReturn:
    """Exit without the interpreter's teardown, which takes seconds, and would wait for the threads
    of an abandoned quorum or sum."""
    try:
        atexit._run_exitfuncs()
        sys.stdout.flush()
    finally:
        os._exit(code)


class SignalWatch:
    """Calls `ask` repeatedly after a SIGTERM, from a thread that the C-level signal handler wakes.
    A Python handler would have to wait for the main thread, which may be inside a collective."""

    def __init__(self, ask: Callable[[], str]) -> None:
        self._ask = ask
        self._closed = threading.Event()
        self._read_fd, self._write_fd = os.pipe()
        os.set_blocking(self._write_fd, False)
        signal.set_wakeup_fd(self._write_fd, warn_on_full_buffer=False)
        # This handler catches a signal during an in-process restart, when nobody reads the pipe.
        signal.signal(signal.SIGTERM, lambda *_: _signalled.set())
        # SIGINT must still end the rank at once, and a shell's background jobs ignore it.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        self._thread = threading.Thread(target=self._run, name="exit-signal", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Call it from the main thread."""
        if not self._closed.is_set():
            self._closed.set()
            signal.set_wakeup_fd(-1)
            os.write(self._write_fd, b"\0")
            self._thread.join(ASK_TIMEOUT_S)
            os.close(self._write_fd)
            os.close(self._read_fd)  # a thread that is still asking does not read again

    def _run(self) -> None:
        while not _signalled.is_set():
            if signal.SIGTERM in os.read(self._read_fd, 64):
                _signalled.set()
                logger.warning("SIGTERM: asking the ledger to stop")
                self._closed.wait(OTHERS_FIRST_S)
            elif self._closed.is_set():
                return
        while not self._closed.is_set():
            try:
                self._ask()
            except (RoleUnreachable, RoleRefused) as e:
                logger.warning("could not ask the ledger to stop; retrying: %s", e)
            self._closed.wait(ASK_AGAIN_S)
