"""Runs one engine from its launch to its end: waits until it is up, installs versions, and retires
it.

A slot (slot.py) runs one *incarnation* after another. prober.py describes how an engine is found
dead.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from typing import Any, override

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.host.stop_signal import wait_if_terminated
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.serving.engines import workers
from torchtitan_rl_ft.serving.engines.client import EngineRefused, EngineUnreachable
from torchtitan_rl_ft.serving.engines.context_length import small_cache
from torchtitan_rl_ft.serving.engines.drain import preempt
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.out_of_memory import shortage_in
from torchtitan_rl_ft.serving.engines.roles import STANDS_BY, EngineRole, RefillGate
from torchtitan_rl_ft.serving.engines.samples import AnswerInvalid
from torchtitan_rl_ft.serving.engines.shared import Shared, Target
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.serving.engines.updates import Retire, update
from torchtitan_rl_ft.serving.engines.workers import WorkerGone
from torchtitan_rl_ft.supervisor.launchers.base import Place, PlaceLost
from torchtitan_rl_ft.supervisor.process import KERNEL_KILL, SupervisedProcess

READY_POLL_S = 0.1
OBSERVE_S = 1.0
"""How often a starting engine's processes and shared memory are recorded, so that they can be
cleaned up if it dies."""

EVICTION_LIMIT_S = 5.0
"""How long an engine gets to abort its requests when the cluster drains its node."""


class EngineLife:
    """Keeps an engine at its target version."""

    def __init__(self, engine: Engine, shared: Shared) -> None:
        self.engine, self._shared = engine, shared

    async def _keep_current(self) -> str:
        """Install each version that becomes the engine's target. This never returns: it raises
        `Retire` if an install shows that the engine must be replaced."""
        self.engine.move(EngineState.STALE, "up, holds no published version")
        while True:
            await self.engine.changes.wait_until(self._behind, math.inf)
            target = self._target
            if target is not None and self._behind():
                await self._update(target)

    async def _update(self, target: Target) -> None:
        engine, shared = self.engine, self._shared
        engine.loading = target.numbered.number
        try:
            await update(engine, target, shared, shared.installer(engine.slot))
        finally:
            engine.loading = None

    @property
    def _target(self) -> Target | None:
        return self._shared.target_for(self.engine.plan)

    def _behind(self) -> bool:
        """Return whether the engine lacks its target version, and may install it now.

        An engine that is suspected of a fault may not install, until it has passed its health
        check. Nor may one that is set aside: the install's time limit could end it before its
        stall counts as a hang.
        """
        engine, target = self.engine, self._target
        return (
            target is not None
            and not engine.aside
            and engine.version != target.numbered.number
            and engine.state in (EngineState.STALE, EngineState.SERVING, EngineState.PAUSED)
            and self._shared.may_join(engine)
        )


class Incarnation(EngineLife):
    """The life of one engine in a slot. `run` lasts until the engine is retired, whatever the
    reason."""

    def __init__(self, engine: Engine, shared: Shared, slot: SupervisedProcess) -> None:
        super().__init__(engine, shared)
        self._slot = slot
        self.ending = False
        """Whether the engine's retirement was requested, and so is not a fault."""
        self._remedied = False
        """Whether the engine ran out of GPU memory, and its replacement starts with different
        settings."""
        self._on_trial = slot.policy.parked
        """Whether this engine is the retry of a slot that is parked after repeated failures."""
        self.lost: RefillGate | None = None
        """The condition (`rollout.refill_start`) that this engine's replacement must wait for
        before it starts or installs weights. It is set at retirement."""
        self._preempted: asyncio.Future[tuple[str, float]] = (
            asyncio.get_running_loop().create_future()
        )
        self._worker: WorkerGone | None = None
        self._observed_s = -math.inf
        self._compiled: set[str] = set()
        self._address_warning = Once()
        self._unit = shared.unit(engine.plan)

    async def run(self) -> str:
        """Keep the engine up to date until something ends it. Then retire it, and return the
        reason.

        One task waits for each possible end: an exit of the server or of a worker, a failed
        install, the prober's verdict, a requested stop, a drained node, and the end of another
        engine of its prefill/decode unit. The first task to finish gives the reason. The engine is
        retired even if this call is cancelled.
        """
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
            # If the server has exited, report that. The exits of its workers are only a
            # consequence.
            ended = engine.process.ended
            if ended is not None:
                reason = f"{ended} while {engine.state}"
            if engine.incident.fatal is None and not (self.ending or engine.evicted):
                reason = await self._adapt_to_memory() or reason
        finally:
            for task in tasks:
                task.cancel()
            # Decide whether a request may have crashed the engine, unless another engine of its
            # prefill/decode unit has ended first and decided that.
            if engine.incident.fatal is None:
                planned = self.ending or engine.evicted
                engine.incident.fatal = not (planned or self._node_is_lost or self._remedied)
            await _uninterrupted(self._retire(reason))
            await asyncio.gather(*tasks, return_exceptions=True)
        return reason

    async def _adapt_to_memory(self) -> str:
        """Find out whether the engine ended for lack of memory, and if so, adjust its replacement's
        settings.

        If no other setting is left to try, the end counts like a crash, so that serving can find a
        prompt that causes the lack of memory.

        Returns:
            The lack of memory in words, or "" if the engine ended for another reason.
        """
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
        """The return code of the worker whose exit ended the engine, or else that of the server."""
        return self._worker.returncode if self._worker else self.engine.process.returncode

    async def _join_when_up(self) -> str:
        """Join the prefill/decode unit, whose engines end together, only once this engine is up.
        Then wait for another of them to end.

        An engine that retries a slot after repeated failures joins this late, so that a failed
        start does not end the unit's other engines.
        """
        await self.engine.up.wait()
        return await self._unit.join(self.engine)

    def preempt(self, reason: str, limit_s: float) -> None:
        """Ask `run` to drain the engine within `limit_s` and retire it, because its slot is lent or
        removed."""
        if not self._preempted.done():
            self.ending = True
            self._preempted.set_result((reason, limit_s))

    async def _leave(self) -> str:
        """Wait for a call of `preempt`, then drain the engine and return the reason."""
        reason, limit_s = await self._preempted
        await preempt(self.engine, limit_s, reason)
        return reason

    async def _evict(self, place: Place) -> str:
        """Wait until the cluster drains the node of `place`, then drain the engine and return the
        reason."""
        await place.draining.wait()
        self.engine.evicted = True
        reason = f"node {place.node} is being drained"
        await preempt(self.engine, EVICTION_LIMIT_S, reason)
        return reason

    async def _watch_workers(self) -> str:
        """Wait until a worker process exits while the server process lives on. Report that, and
        return the reason."""
        await self.engine.up.wait()
        gone = self._worker = await self.engine.process.worker_gone()
        await wait_if_terminated(gone.returncode)
        ev.emit(self._shared.events, ev.Fault, cause=str(gone), subject=self.engine.name)
        return str(gone)

    # Up and current -------------------------------------------------------------------------

    @override
    async def _keep_current(self) -> str:
        """First wait until the engine is up, and if it is a standby, until it is made active."""
        engine, changes = self.engine, self.engine.changes
        await self._wait_until_up()
        if engine.role in STANDS_BY:
            engine.move(EngineState.STANDBY, "up, kept for the next fault")
            await changes.wait_until(lambda: self._promoted, math.inf)
        return await super()._keep_current()

    @property
    def _promoted(self) -> bool:
        """Whether a standby engine has been made active and may start serving. An engine that is
        suspected of a fault must first pass its health check."""
        return self.engine.role is EngineRole.ACTIVE and self.engine.state is EngineState.STANDBY

    async def _wait_until_up(self) -> None:
        """Record the engine, let its processes run, and wait until it is ready for requests.

        This wait has no time limit of its own: the prober enforces the start timeout, and `run`
        notices an exit.
        """
        engine = self.engine
        await self._record()
        engine.process.resume()
        adopted = engine.process.adopted
        began = clock.real() if adopted else engine.process.main.started_mono_s
        await self._poll(self._owns_address)
        await self._poll(self._has_started)
        await engine.process.observe()
        if engine.plan.takes_versions and not engine.was_up:
            await self._poll(self._has_room)
        engine.up.set()
        self._shared.commands.started(engine.slot)
        await self._record()
        start_s = round(clock.real() - began, 3)
        self._slot.ready(engine.client.url, adopted=adopted, start_s=start_s)

    async def _poll(self, condition: Callable[[], Awaitable[bool]]) -> None:
        """Wait until `condition` holds, and keep recording the engine's processes and shared memory
        meanwhile."""
        while True:
            if clock.now() - self._observed_s >= OBSERVE_S:
                self._observed_s = clock.now()
                await self.engine.process.observe()
                await self._report_compiling()
            if await condition():
                return
            await asyncio.sleep(READY_POLL_S)

    async def _report_compiling(self) -> None:
        """Say once of each library of kernels that the engine compiles it."""
        engine, main = self.engine, self.engine.process.main
        if self._shared.commands.on_cpu:
            return
        for name in sorted(await main.place.call(workers.builds, main.id) - self._compiled):
            self._compiled.add(name)
            cause = f"{engine.name} compiles {name}, which later starts find in the cache"
            events = self._shared.events
            ev.emit(events, ev.Note, phase="compiling", cause=cause, subject=engine.name)

    async def _owns_address(self) -> bool:
        """Return whether this engine answers at its address. Warn once if another process answers
        there instead."""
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
        """Return whether the engine answers and has finished SGLang's warm-up request.

        SGLang answers before that request has ended. But the request may compile kernels for longer
        than an install may take, and freeing the engine's memory while it runs would crash the
        engine.
        """
        engine = self.engine
        try:
            await engine.client.model_info(timeout_s=2.0)
            return engine.was_up or not await engine.client.warming_up(timeout_s=2.0)
        except (EngineUnreachable, EngineRefused, AnswerInvalid):
            return False

    async def _has_room(self) -> bool:
        """Return False until the engine has answered. Raise Retire if its KV cache is too small."""
        try:
            info = await self.engine.client.server_info(timeout_s=10.0)
        except (EngineUnreachable, EngineRefused, AnswerInvalid):
            return False
        problem = small_cache(info, self._shared.rollout)
        if problem:
            raise Retire(f"it {problem}")
        return True

    async def _record(self) -> None:
        """Store the engine's record in the serving session, so that a later serving process can
        adopt or kill the engine."""
        await asyncio.to_thread(self._shared.records.put, self.engine.record())

    # End ------------------------------------------------------------------------------------

    async def _retire(self, reason: str) -> None:
        """Take the engine out of routing, kill its processes, and report its exit.

        The engine's client stops sending (`fence`) before the kill, so that no request can reach
        another process that takes over the address.
        """
        engine, shared = self.engine, self._shared
        self.lost = shared.refill_gate(engine.plan)
        engine.move(EngineState.RETIRED, reason)
        self._unit.leave(engine, reason)
        engine.client.fence()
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
    """Await a task of `Incarnation.run`. If it raises to have the engine retired, return the
    message as the reason."""
    try:
        return await work
    except (Retire, PlaceLost) as e:
        return str(e)


async def _uninterrupted(work: Coroutine[Any, Any, None]) -> None:
    """Run `work` to its end even if the caller is cancelled, and only then pass the cancellation
    on.

    `work` must have a time limit of its own.
    """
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
