"""Hang detection on the rank's side: a heartbeat with the phase, stack dumps, self-termination.

The supervisor normally kills a hung rank. If there is none, or it is late, the rank ends itself: a
Python thread handles a hang in a call that released the GIL. Without a supervisor, a C thread
(`faulthandler.dump_traceback_later`) handles one that holds it. Neither works in a stopped process.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import threading
from pathlib import Path

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.liveness import pulse
from torchtitan_rl_ft.base.liveness.phase_file import PhaseFile
from torchtitan_rl_ft.base.liveness.phase_limits import PhaseLimits, guard_limit_s
from torchtitan_rl_ft.base.liveness.regroup import GENERATION_ENV
from torchtitan_rl_ft.base.run_folder import (
    REPLICA_ENV,
    RUN_ENV,
    STANDBY_ENV,
    RunFolder,
    is_supervised,
)
from torchtitan_rl_ft.base.storage import pause

_heartbeat: Heartbeat | None = None


def begin(folder: Path) -> PhaseFile:
    """Start the heartbeat, once per process, and return its file. Raises OSError."""
    global _heartbeat
    if _heartbeat is None:
        pulse.offer_stacks()
        standby = os.environ.get(STANDBY_ENV, "").partition(":")[0]
        name = standby or f"trainer-{os.environ.get(REPLICA_ENV, '0')}"
        # A rank that restarts alone inherits its group's generation.
        generation = int(os.environ.get(GENERATION_ENV, "0"))
        _heartbeat = Heartbeat(PhaseFile(folder, name, os.environ.get("RANK", "0"), generation))
        _heartbeat.start()
    return _heartbeat.file


def begin_early() -> None:
    """Start the heartbeat before the slow imports, if the environment names the run."""
    run = os.environ.get(RUN_ENV)
    if run:
        begin(RunFolder(run).phases)


def report_progress() -> None:
    """Report progress in the current phase, from any thread."""
    if _heartbeat is not None:
        _heartbeat.file.progress()


def arm(limits: PhaseLimits) -> None:
    """Enable self-termination."""
    assert _heartbeat is not None
    _heartbeat.limits = limits


class Heartbeat(threading.Thread):
    """Updates the phase file, and ends the process when it far exceeds a limit."""

    def __init__(self, file: PhaseFile) -> None:
        super().__init__(name="phase-beats", daemon=True)
        self.file = file
        self.limits: PhaseLimits | None = None

    def run(self) -> None:
        for _ in self.file.pulses():
            self.file.beat()
            if pause.cause():
                self.file.progress()
            limits = self.limits
            if limits is not None:
                self._enforce(limits)

    def _enforce(self, limits: PhaseLimits) -> None:
        # If a held GIL keeps this call from being repeated, it dumps all stacks and exits with 1.
        # Its timer also runs while the whole job is suspended, unlike a supervisor's.
        if not is_supervised():
            silence_s = guard_limit_s(limits.silence_s)
            faulthandler.dump_traceback_later(silence_s, exit=True, file=pulse.STDERR_FD)
        key, seconds = self.file.now()
        limit_s, _ = limits.of(key)
        if seconds > guard_limit_s(limit_s):
            print(
                f"torchtitan: error: no progress for {seconds:.0f} s in phase {key} (limit "
                f"{limit_s:g} s), and no supervisor has killed this rank; exiting",
                file=sys.stderr,
                flush=True,
            )
            faulthandler.dump_traceback(file=pulse.STDERR_FD, all_threads=True)
            os._exit(ExitCode.FAILED)
