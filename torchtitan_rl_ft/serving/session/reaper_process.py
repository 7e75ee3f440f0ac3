"""Keeps the session's reaper running while the serving role lives."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink, Kind
from torchtitan_rl_ft.base.host.stop_signal import wait_if_terminated
from torchtitan_rl_ft.base.run_folder import SECRET_ENV, RunFolder
from torchtitan_rl_ft.serving.session import reaper
from torchtitan_rl_ft.serving.session.ownership import Ownership
from torchtitan_rl_ft.supervisor.launchers.base import Process, ProcessSpec
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
from torchtitan_rl_ft.supervisor.process import SupervisedProcess
from torchtitan_rl_ft.supervisor.restarts import RestartLimits

LIMITS = RestartLimits(max_restarts=3, window_s=60.0, backoff_s=2.0, parked_retry_s=7.5)


class ReaperProcess(SupervisedProcess):
    """The reaper always runs on serving's host, where the session folder is."""

    def __init__(self, ownership: Ownership, events: EventSink) -> None:
        super().__init__(
            "reaper",
            LocalLauncher(),
            lambda: RunFolder(ownership.record.run_folder),
            events,
            lambda: LIMITS,
        )
        self._ownership, self._log = ownership, ownership.folder.path / "warden.log"
        self._warned = ""

    async def open(self) -> None:
        """Adopt the session's reaper, or start one. Raises OSError."""
        known = self._ownership.record.warden
        if known is not None and known.alive():
            self.attach(await self.launcher.find(known, self._log))
        else:
            await self.start()

    def launch_failed(self, error: OSError) -> None:
        """Serving does not start without a reaper, but it keeps serving if a restart fails."""
        if not self.starts:
            raise error
        super().launch_failed(error)

    async def launch(self, log: Path) -> Process:
        """The reaper outlives the run, so its log is in the session folder instead."""
        argv = [sys.executable, "-I", "-S", reaper.__file__, str(self._ownership.folder.path)]
        env = {k: v for k, v in os.environ.items() if k != SECRET_ENV}
        spec = ProcessSpec(argv, env, self._log, outlives_parent=True)
        process = await self.launcher.start(self.places[0], spec)
        await self._ownership.set_reaper(process.id)
        return process

    async def watch(self, process: Process) -> str:
        """Raises FileNotFoundError if the reaper exited because the session folder is gone."""
        recovery = asyncio.get_running_loop().call_later(LIMITS.window_s, self.unpark)
        try:
            await wait_if_terminated(await process.wait())
        finally:
            recovery.cancel()
        file = self._ownership.folder.record_file
        if not file.exists():
            raise FileNotFoundError(
                f"{file} was removed while the session was in use, so its engines are stopped; "
                "use `torchtitan stop` to end a session"
            )
        return "has died"

    def emit(self, kind: Kind, **fields: Any) -> None:
        """The reaper is not a member of the run, so each new failure is only a warning."""
        if kind in (Kind.RESTART, Kind.PARK) and self.last_failure != self._warned:
            self._warned = self.last_failure
            cause = f"the session's reaper {self.last_failure}; starting another one"
            ev.emit(self._events, ev.Warn, cause=cause)
