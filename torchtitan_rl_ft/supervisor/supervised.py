"""One role under the supervisor: its current process, its restart history, and their events."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.host.log_tail import last_lines
from torchtitan_rl_ft.run_folder import ATTEMPT_ENV, ProcessId, RunFolder
from torchtitan_rl_ft.supervisor.lifecycle import Action, Verdict
from torchtitan_rl_ft.supervisor.outcome import Outcome
from torchtitan_rl_ft.supervisor.restarts import RestartPolicy
from torchtitan_rl_ft.supervisor.role_spec import RoleSpec

EXIT_PHASES = {Action.FINISHED: "finished", Action.DONE: "finished", Action.STOPPED: "stopped"}
"""`phase` of the EXIT event; "fault" for the other actions."""


@dataclass(eq=False)
class Role:
    spec: RoleSpec
    policy: RestartPolicy
    events: EventSink
    attempt: int = 0
    child: process.Child | process.Adopted | None = None
    tree: set[ProcessId] = field(default_factory=set)
    """What it was last seen to have started."""

    finished_s: float | None = None
    """When it completed its part or left at a step boundary."""

    failure: tuple[float, Outcome] | None = None
    """When it last failed, and the run's outcome if that should end the run."""

    leaving: bool = False
    """Scaled away: it is not started again."""

    gone: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once it has ended and will not be started again."""

    @property
    def name(self) -> str:
        return self.spec.name

    def emit(self, kind: Kind, **fields: Any) -> None:
        self.events.emit(kind, subject=self.name, **fields)

    def spawn(self, folder: RunFolder, env: Mapping[str, str]) -> process.Child:
        attempt, spec = folder.next_attempt(self.name), self.spec
        child = process.spawn(
            spec.argv,
            log=folder.log_file(self.name, attempt),
            env={**env, **spec.env, ATTEMPT_ENV: str(attempt)},
            outlives_parent=spec.outlives_parent,
        )
        self.started(child, attempt)
        return child

    def started(
        self, child: process.Child | process.Adopted, attempt: int, phase: str | None = None
    ) -> None:
        self.child, self.attempt = child, attempt
        self.emit(
            Kind.SPAWN,
            phase=phase,
            attempt=attempt,
            pid=child.pid,
            start_time=child.id.start_time,
            log=str(child.log),
        )

    def exited(self, returncode: int | None, verdict: Verdict) -> None:
        child, now_s = self.child, time.monotonic()
        assert child is not None
        phase = EXIT_PHASES.get(verdict.action, "fault")
        how, lines = process.describe(returncode), []
        if phase == "finished":
            self.finished_s = now_s
        elif phase == "fault":
            lines = last_lines(child.log)
            cause = f"{self.name}: {how} ({verdict.reason}); log: {child.log}"
            self.failure = now_s, Outcome(verdict.exit_code, cause, lines)
        self.emit(
            Kind.EXIT,
            phase=phase,
            cause=how,
            attempt=self.attempt,
            pid=child.pid,
            returncode=returncode,
            signal=-returncode if returncode is not None and returncode < 0 else None,
            uptime_s=round(now_s - child.started_mono_s, 3),
            log=str(child.log),
            last_lines=lines,
        )

    async def end_orphans(self, timeout_s: float) -> None:
        """What a dead process started must not live beside its successor."""
        if self.child is not None and not self.spec.outlives_parent:
            left = {p for p in self.tree if p.alive()} | set(
                process.session_members(self.child.pid)
            )
            self.tree = set()
            await process.kill_until_gone(left, time.monotonic() + timeout_s)
