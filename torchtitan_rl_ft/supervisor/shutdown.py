"""Stops the processes of a run within the clean-up budget, and reports what is left."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable, Collection
from typing import Protocol

from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.host.footprint import Footprint
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.supervisor.cleanup import Cleanup
from torchtitan_rl_ft.supervisor.outcome import JobOutcome, with_leftovers
from torchtitan_rl_ft.supervisor.role import Role
from torchtitan_rl_ft.task.plugins.workers import finding

TERM_GRACE_SHARE = 0.5
"""The share of the clean-up budget that roles get between SIGTERM and SIGKILL."""


class ServingSession(Protocol):
    """The serving session, which may outlive the job (see job/session.py)."""

    def processes(self) -> set[ProcessId]: ...

    def may_be_kept(self, exit_code: int) -> bool: ...

    async def detach(self, limit_s: float) -> None: ...

    async def dispose(self, limit_s: float) -> None: ...


class Shutdown:
    def __init__(
        self,
        folder: RunFolder,
        session: ServingSession | None,
        timeout_s: float,
        stop_signal: signal.Signals,
        spared: Callable[[], set[ProcessId]] = set,
    ) -> None:
        """`spared` gives the descendants that the caller ends itself, afterwards."""
        self._folder, self._session, self._stop_signal = folder, session, stop_signal
        self._footprint, self._spared = Footprint(), spared
        self.timeout_s = timeout_s
        self.role_grace_s = TERM_GRACE_SHARE * timeout_s
        self.hurry = False
        """Set to end every grace period."""
        self._exiting_since_s: dict[ProcessId, float] = {}

    def observe(self) -> set[ProcessId]:
        """Record the run's processes and what they hold. Call it periodically."""
        present = {*process.descendants(), *self._session_processes()} - self._spared()
        self._footprint.processes -= {p for p in self._footprint.processes if not p.alive()}
        self._footprint.observe(present)
        since_s, now_s = self._exiting_since_s, time.monotonic()
        self._exiting_since_s = {
            p: since_s.get(p, now_s) for p in present if not process.can_run(p)
        }
        return present

    async def grace(
        self, done: Callable[[], bool], limit_s: float, clock: Callable[[], float] = clock.now
    ) -> None:
        deadline_s = clock() + limit_s
        while not (done() or self.hurry) and clock() < deadline_s:
            await asyncio.sleep(0.02)

    async def run(
        self, roles: Collection[Role], tasks: Collection[asyncio.Task[None]], outcome: JobOutcome
    ) -> JobOutcome:
        """Signal the roles, then kill what is left of their process trees. A session that is kept
        is detached instead. Returns `outcome` with any leftovers added."""
        session = self._session
        kept = session is not None and session.may_be_kept(outcome.exit_code)
        ending = [r for r in roles if not (kept and r.spec.outlives_parent)]
        children = [r.process for r in ending if r.process]
        everything = self.observe()
        # They have outlasted an earlier kill. Waiting again would use up a scheduler's notice.
        long_ago_s = time.monotonic() - process.EXIT_WAIT_S
        stuck = {p for p, since_s in self._exiting_since_s.items() if since_s < long_ago_s}

        async def stop_roles(limit_s: float) -> None:
            began_s = time.monotonic()
            for child in children:
                child.signal(self._stop_signal)
            grace_s = min(limit_s, self.role_grace_s)
            await self.grace(lambda: all(c.ended for c in children), 0.95 * grace_s, time.monotonic)
            for role in ending:
                await role.end_workers(finding.ALL, began_s, lambda: self.hurry)

        async def kill_the_rest(limit_s: float) -> None:
            deadline = time.monotonic() + 0.95 * limit_s
            elsewhere = (c.end(0.95 * limit_s) for c in children if c.place.node)
            await asyncio.gather(kill_here(deadline), *elsewhere)

        async def kill_here(deadline: float) -> None:
            known = everything
            # This process adopts orphans, so no descendant escapes.
            while left := self._to_kill({*known, *process.descendants()} - stuck, kept):
                self._footprint.observe(left)
                known = set(await process.kill_until_gone(left, deadline))
                if known:
                    return  # reported below

        async def record_exits(_: float) -> None:
            for role in ending:  # so that a resume keeps off its GPUs
                survivors = await role.process.end(0.0) if role.gpus and role.process else []
                if survivors and role.process:  # or its own task has just fenced them
                    await role.fence(survivors)
            if tasks:
                await asyncio.wait(tasks, timeout=0.2)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        cleanup = Cleanup(self.timeout_s, steps=4)
        await cleanup.step("stop the roles", stop_roles)
        await cleanup.step("kill what is left", kill_the_rest)
        if session is not None and kept:
            await cleanup.step("release the session", session.detach)
        elif session is not None:
            await cleanup.step("end the session", session.dispose)
        await cleanup.step("record the ends", record_exits)
        self._footprint.processes -= stuck
        if kept:
            self._footprint.forget(self._session_processes())
        self._footprint.remove_shared_memory()
        process.reap_adopted(awaited=[c.id.pid for c in children])
        for role in ending:
            self._folder.unregister(role.name)
        return with_leftovers(outcome, cleanup, self._footprint.leftovers(), kept)

    def _session_processes(self) -> set[ProcessId]:
        return self._session.processes() if self._session is not None else set()

    def _to_kill(self, found: set[ProcessId], kept: bool) -> set[ProcessId]:
        found = {p for p in found - self._spared() if p.alive()}
        return found - self._session_processes() if kept else found
