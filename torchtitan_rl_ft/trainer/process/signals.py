"""`recovery.exit_signal_handler`: on SIGTERM, ask the ledger to stop this group or the job.

Without that option, SIGTERM ends the rank at once. A rank without a supervisor treats SIGHUP alike.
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

from torchtitan_rl_ft.base.host import hangup
from torchtitan_rl_ft.base.host.unread_output import leave_readers
from torchtitan_rl_ft.base.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.base.run_folder import is_supervised

logger = logging.getLogger(__name__)

OTHERS_FIRST_S = 0.2  # if the whole job has the signal, no group should leave it
ASK_TIMEOUT_S = 5.0
ASK_AGAIN_S = 2.0  # a ledger that restarts forgets the request

_received: set[int] = set()  # global, so that it outlives in-process restarts


def _receive(signum: int, _: object = None) -> None:
    if signum == signal.SIGHUP:
        leave_readers()
    _received.add(signum)


def die_if_hung_up() -> None:
    """A rank that has saved or left for SIGHUP alone ends by that signal."""
    hangup.die_if_alone(_received)


def exit_now(code: int) -> NoReturn:
    """Exit without the interpreter's teardown, which takes seconds, and would wait for the threads
    of an abandoned quorum or sum."""
    try:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        die_if_hung_up()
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
        self._signals = {signal.SIGTERM}
        if not (is_supervised() or hangup.is_ignored()):
            self._signals.add(signal.SIGHUP)
        # This handler catches a signal during an in-process restart, when nobody reads the pipe.
        for signum in self._signals:
            signal.signal(signum, _receive)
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
        while not _received:
            arrived = self._signals.intersection(os.read(self._read_fd, 64))
            if arrived:
                for signum in arrived:
                    _receive(signum)
                logger.info("%s: asking the ledger to stop", signal.Signals(max(arrived)).name)
                self._closed.wait(OTHERS_FIRST_S)
            elif self._closed.is_set():
                return
        while not self._closed.is_set():
            try:
                self._ask()
            except (RoleUnreachable, RoleRefused) as e:
                logger.warning("could not ask the ledger to stop; retrying: %s", e)
            self._closed.wait(ASK_AGAIN_S)
