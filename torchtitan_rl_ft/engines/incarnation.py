"""Runs one incarnation of an engine: wait until it is up, install versions, watch it, retire it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.concurrency.repeats import Once
from torchtitan_rl_ft.engines.client import EngineRefused, EngineUnreachable
from torchtitan_rl_ft.engines.drain import preempt
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.out_of_memory import shortage_in
from torchtitan_rl_ft.engines.roles import STANDS_BY, EngineRole, RefillGate
from torchtitan_rl_ft.engines.samples import AnswerInvalid
from torchtitan_rl_ft.engines.shared import Shared, Target
from torchtitan_rl_ft.engines.states import EngineState
from torchtitan_rl_ft.engines.updates import Retire, update
from torchtitan_rl_ft.engines.workers import WorkerGone
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.host.stop_signal import wait_if_terminated
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.supervisor.launchers.base import Place, PlaceLost
from torchtitan_rl_ft.supervisor.process import KERNEL_KILL, SupervisedProcess

READY_POLL_S = 0.1
OBSERVE_S = 1.0
EVICTION_LIMIT_S = 5.0
"""How long an engine on a draining node gets to abort its requests."""


class Incarnation:
    """`run` lasts until the engine is retired, whatever the reason."""

    def __init__(self, engine: Engine, shared: Shared, slot: SupervisedProcess) -> None:
        self.engine, self._shared, self._slot = engine, shared, slot
        self.ending = False
        """The retirement was requested, so it is not a fault."""
        self._remedied = False  # it lacked memory, and the next engine gets another setting
        self._on_trial = slot.policy.parked
        self.lost: RefillGate | None = None
        """Set at retirement: what the replacement must wait for."""
        self._preempted: asyncio.Future[tuple[str, float]] = (
            asyncio.get_running_loop().create_future()
        )
        self._worker: WorkerGone | None = None
        self._observed_s = -math.inf
        self._address_warning = Once()
        self._unit = shared.unit(engine.plan)

    async def run(self) -> str:
        """Return why the engine was retired. A process exit is noticed at once."""
        engine = self.engine
        tasks: list[asyncio.Future[str]] = [
            asyncio.create_task(engine.process.wait()),
            asyncio.create_task(_reason(self._keep_current())),
            asyncio.create_task(_reason(self._watch_workers())),
            asyncio.create_task(_reason(self._shared.prober.watch(engine))),
            asyncio.create_task(self._leave()),
            *(asyncio.create_task(self._evict(place)) for place in engine.process.places),
        ]
        if self._on_trial:
            tasks.append(asyncio.create_task(self._join_when_up()))
        else:
            tasks.append(self._unit.join(engine))
        reason = "serving ends"
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            reason = next(t for t in tasks if t.done()).result()
            if (ended := engine.process.ended) is not None:  # its workers end with it
                reason = f"{ended} while {engine.state}"
            if engine.incident.fatal is None and not (self.ending or engine.evicted):
                reason = await self._adapt_to_memory() or reason
        finally:
            for task in tasks:
                task.cancel()
            if engine.incident.fatal is None:  # or its unit has decided
                planned = self.ending or engine.evicted
                engine.incident.fatal = not (planned or self._node_is_lost or self._remedied)
            await _uninterrupted(self._retire(reason))
            await asyncio.gather(*tasks, return_exceptions=True)
        return reason

    async def _adapt_to_memory(self) -> str:
        """Return the reason for the engine's end if that was a lack of memory. If no other setting
        is left, the end counts like a crash, so that serving finds a prompt that causes it."""
        engine, standstill = self.engine, self._slot.policy.standstill
        if self._node_is_lost:
            return ""
        if await self._slot.killed_by_kernel(self._returncode):
            return KERNEL_KILL
        shortage = shortage_in(p.log for p in engine.process.processes)
        if shortage is None:
            return ""
        shortage = replace(shortage, at_work=engine.has_served)
        changed, how = self._shared.commands.adapt(engine.slot, shortage, standstill.changes)
        self._remedied = changed
        if changed:
            standstill.changes += 1
            engine.incident.excused = True
        reason = f"ran out of GPU memory ({shortage.error})"
        cause = f"{reason}: {how}"
        ev.emit(self._shared.events, ev.Warn, cause=cause, subject=engine.name)
        return reason if changed else cause

    @property
    def _node_is_lost(self) -> bool:
        return any(place.lost for place in self.engine.process.places)

    @property
    def _returncode(self) -> int | None:
        return self._worker.returncode if self._worker else self.engine.process.returncode

    async def _join_when_up(self) -> str:
        """A retry that fails to start must not end the other engines of its unit."""
        await self.engine.up.wait()
        return await self._unit.join(self.engine)

    def preempt(self, reason: str, limit_s: float) -> None:
        """Drain the engine within `limit_s` and retire it, because its slot is lent or removed."""
        if not self._preempted.done():
            self.ending = True
            self._preempted.set_result((reason, limit_s))

    async def _leave(self) -> str:
        reason, limit_s = await self._preempted
        await preempt(self.engine, limit_s, reason)
        return reason

    async def _evict(self, place: Place) -> str:
        await place.draining.wait()
        self.engine.evicted = True
        reason = f"node {place.node} is being drained"
        await preempt(self.engine, EVICTION_LIMIT_S, reason)
        return reason

    async def _watch_workers(self) -> str:
        """Return a reason when a worker process exits while the server process is up."""
        await self.engine.up.wait()
        gone = self._worker = await self.engine.process.worker_gone()
        await wait_if_terminated(gone.returncode)
        ev.emit(self._shared.events, ev.Fault, cause=str(gone), subject=self.engine.name)
        return str(gone)

    # Up and current -------------------------------------------------------------------------

    async def _keep_current(self) -> str:
        """Bring the engine up and give it every version that becomes the target.

        Raises Retire.
        """
        engine, changes = self.engine, self.engine.changes
        await self._wait_until_up()
        if engine.role in STANDS_BY:
            engine.move(EngineState.STANDBY, "up, kept for the next fault")
            await changes.wait_until(lambda: self._promoted, math.inf)
        engine.move(EngineState.STALE, "up, holds no published version")
        while True:
            await changes.wait_until(self._behind, math.inf)
            target = self._target
            if target is not None and self._behind():
                engine.loading = target.numbered.number
                try:
                    await update(engine, target, self._shared)
                finally:
                    engine.loading = None

    @property
    def _promoted(self) -> bool:
        """A suspect engine must be cleared first."""
        return self.engine.role is EngineRole.ACTIVE and self.engine.state is EngineState.STANDBY

    @property
    def _target(self) -> Target | None:
        return self._shared.target_for(self.engine.plan)

    def _behind(self) -> bool:
        """Whether the engine needs the target version, and may take it. A suspect is cleared
        first."""
        engine, target = self.engine, self._target
        return (
            target is not None
            and engine.version != target.numbered.number
            and engine.state in (EngineState.STALE, EngineState.SERVING, EngineState.PAUSED)
            and self._shared.may_join(engine)
        )

    async def _wait_until_up(self) -> None:
        """The prober enforces the start timeout, and `run` notices an exit."""
        engine = self.engine
        await self._record()
        engine.process.resume()
        adopted = engine.process.adopted
        began = clock.real() if adopted else engine.process.main.started_mono_s
        await self._poll(self._owns_address)
        await self._poll(self._has_started)
        await engine.process.observe()
        engine.up.set()
        self._shared.commands.started(engine.slot)
        await self._record()
        start_s = round(clock.real() - began, 3)
        self._slot.ready(engine.client.url, adopted=adopted, start_s=start_s)

    async def _poll(self, condition: Callable[[], Awaitable[bool]]) -> None:
        while True:
            if clock.now() - self._observed_s >= OBSERVE_S:
                self._observed_s = clock.now()
                await self.engine.process.observe()
            if await condition():
                return
            await asyncio.sleep(READY_POLL_S)

    async def _owns_address(self) -> bool:
        engine = self.engine
        if not await engine.client.answers(timeout_s=2.0):
            return False
        if await engine.process.listens():
            return True
        if self._address_warning.first():
            cause = f"another process listens at its address, {engine.client.url}"
            ev.emit(self._shared.events, ev.Warn, cause=cause, subject=engine.name)
        await asyncio.sleep(OBSERVE_S)
        return False

    async def _has_started(self) -> bool:
        """SGLang answers before its warm-up request has ended. That request may compile kernels
        for longer than an install may take, and freeing memory under it ends the engine."""
        engine = self.engine
        try:
            await engine.client.model_info(timeout_s=2.0)
            return engine.was_up or not await engine.client.warming_up(timeout_s=2.0)
        except (EngineUnreachable, EngineRefused, AnswerInvalid):
            return False

    async def _record(self) -> None:
        await asyncio.to_thread(self._shared.records.put, self.engine.record())

    # End ------------------------------------------------------------------------------------

    async def _retire(self, reason: str) -> None:
        """Remove the engine from routing and fence it before killing it."""
        engine, shared = self.engine, self._shared
        self.lost = shared.refill_gate(engine.plan)
        engine.move(EngineState.RETIRED, reason)
        self._unit.leave(engine, reason)
        engine.client.fence()
        await shared.deregistration.forget(engine)
        # Read the return code before the kill below changes it.
        code = self._returncode
        left = await engine.process.end(shared.rollout.cleanup_timeout)
        await asyncio.to_thread(shared.records.remove, engine.slot)
        self._slot.exited(
            "stop" if self.ending or engine.evicted else "fault",
            reason,
            code,
            process=self._worker.title if self._worker else "server",
            survivors=[p.pid for p in left],
        )


async def _reason(work: Coroutine[Any, Any, str]) -> str:
    try:
        return await work
    except (Retire, PlaceLost) as e:
        return str(e)


async def _uninterrupted(work: Coroutine[Any, Any, None]) -> None:
    """Finish `work`, which must have its own time limit, before passing on a cancellation."""
    task = asyncio.create_task(work)
    cancelled = False
    while not task.done():
        try:
            await asyncio.wait({task})
        except asyncio.CancelledError:
            cancelled = True
    task.result()
    if cancelled:
        raise asyncio.CancelledError
