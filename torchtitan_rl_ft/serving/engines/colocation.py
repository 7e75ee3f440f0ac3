"""Hands device memory back and forth between engines and trainers that take turns.

A trainer rank takes a claim (base/liveness/device_claims.py), asks for `release`, and allocates
once no engine holds memory. Engines start or restore their memory only while no rank has a claim.
Both decisions are made in serving's event loop, so a rank that claims just too late to be seen
finds the engines holding memory and waits for them. All devices change sides together, on every
node.
"""

from __future__ import annotations

import asyncio
import math

from torchtitan_rl_ft.base.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.liveness.device_claims import Claim, held_claims
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.memory import ReleaseFailed, release
from torchtitan_rl_ft.serving.engines.records import MemoryState
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.supervisor.launchers.colocated import ColocatedEngines

POLL_S = 0.02


class Colocation:
    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._releasing: asyncio.Task[list[str]] | None = None

    def open(self, memory_lent: bool) -> None:
        """Call it before any engine starts. `memory_lent`: an earlier serving role had lent it."""
        if memory_lent or self._claims():
            self._shared.lend_memory(claimed=not memory_lent)

    async def release(
        self, limit_s: float, wait_s: float | None = None, claim: str = ""
    ) -> list[int] | None:
        """Have all engines release their memory, and return their slots. Returns None if that takes
        longer than `wait_s`; the work continues, and the next call waits for it.

        An engine that needs more than `limit_s` is retired, and replaced when the memory comes
        back. In that case this raises ReleaseFailed, once the engine has exited.

        A rank on another node passes the id of its `claim`, which reaches this host a little later.
        """
        if claim:
            await wait_up_to(self._until_seen(claim), wait_s)
            if not self._sees(claim):
                return None
        if not self._shared.memory_lent:
            self._shared.lend_memory(claimed=bool(self._claims()))
        if self._releasing is None or self._releasing.done():
            self._releasing = asyncio.create_task(self._release_all(limit_s))
        done, _ = await asyncio.wait({self._releasing}, timeout=wait_s)
        if not done:
            return None
        failures = done.pop().result()
        if failures:
            raise ReleaseFailed("; ".join(failures))
        return sorted(e.slot for e in self._shared.engines())

    async def run(self) -> None:
        """Return the memory to the engines whenever they want it and no rank has a claim."""
        shared = self._shared
        try:
            while True:
                await shared.changes.wait_until(lambda: shared.memory_wanted, math.inf)
                await self._wait_for_trainers()
                shared.regain_memory()
                ev.emit(shared.events, ev.Memory, phase="take")
        finally:
            if self._releasing is not None:
                self._releasing.cancel()

    def _claims(self) -> list[Claim]:
        launcher = self._shared.process_launcher
        if isinstance(launcher, ColocatedEngines):
            return launcher.claims()
        folder = self._shared.folder
        return patiently(folder.live, lambda: held_claims(folder))

    def _sees(self, claim: str) -> bool:
        return any(seen.id == claim for seen in self._claims())

    async def _until_seen(self, claim: str) -> None:
        while not self._sees(claim):
            await asyncio.sleep(POLL_S)

    async def _wait_for_trainers(self) -> None:
        """The supervisor bounds this wait: it kills a rank that makes no progress, and revokes the
        claim of one that cannot be killed."""
        shared, limit_s = self._shared, self._shared.rollout.request_timeout_s
        warning = clock.Deadline(limit_s)
        while (ranks := [claim.rank for claim in self._claims()]) or (
            self._releasing and not self._releasing.done()
        ):
            if ranks and warning.expired():
                warning = clock.Deadline(math.inf)
                cause = f"engines have waited {limit_s:g} s for the memory of {', '.join(ranks)}"
                ev.emit(shared.events, ev.Warn, cause=cause)
            await asyncio.sleep(POLL_S)

    async def _release_all(self, limit_s: float) -> list[str]:
        """Returns the failures."""
        shared, started_s = self._shared, clock.real()
        await shared.changes.wait_until(lambda: not shared.launching, math.inf)
        holding = [e for e in shared.engines() if not _has_released(e)]
        results = await asyncio.gather(*(self._release(e, limit_s) for e in holding))
        if holding:
            seconds = round(clock.real() - started_s, 3)
            ev.emit(shared.events, ev.Memory, phase="release", seconds=seconds)
        return [failure for failure in results if failure is not None]

    async def _release(self, engine: Engine, limit_s: float) -> str | None:
        """Return when the engine has released its memory or has exited."""
        shared, failure = self._shared, None
        # Each of these states has its own time limit, after which the engine is retired. Ending a
        # start early would keep an engine out for good if steps are shorter than its start.
        while not _is_leaving(engine) and (
            engine.state in (EngineState.STARTING, EngineState.SUSPECT)
            or engine.loading is not None
        ):
            await asyncio.sleep(POLL_S)
        if not _is_leaving(engine):
            try:
                # Stored before and after, so that a restarted serving role knows the state.
                await self._record(engine, MemoryState.RELEASING)
                await release(engine, limit_s)
                await self._record(engine)
            except ReleaseFailed as e:
                failure = str(e)
        if _is_leaving(engine):
            await shared.changes.wait_until(lambda: engine not in shared.engines(), math.inf)
        return failure

    async def _record(self, engine: Engine, memory: MemoryState | None = None) -> None:
        await asyncio.to_thread(self._shared.records.put, engine.record(memory))


def _is_leaving(engine: Engine) -> bool:
    return bool(engine.dead_reason) or engine.state in (EngineState.DRAINING, EngineState.RETIRED)


def _has_released(engine: Engine) -> bool:
    """An update that is under way may be about to restore the memory."""
    return engine.client.all_released and engine.loading is None and not _is_leaving(engine)
