"""An engine slot: the supervised process that runs one engine after another."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.concurrency.tasks import cancel_and_wait
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.serving.engines.client import MEMORY, EngineClient
from torchtitan_rl_ft.serving.engines.engine import Engine, Incident
from torchtitan_rl_ft.serving.engines.groups import SlotPlan
from torchtitan_rl_ft.serving.engines.incarnation import Incarnation
from torchtitan_rl_ft.serving.engines.lent_slots import LentSlot
from torchtitan_rl_ft.serving.engines.next_engine import NextEngine
from torchtitan_rl_ft.serving.engines.process import EngineProcess
from torchtitan_rl_ft.serving.engines.records import EngineRecord, MemoryState, remove_files
from torchtitan_rl_ft.serving.engines.roles import EngineRole, RefillGate, SlotView
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.engines.start_failures import may_pass_by
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.supervisor.launchers.base import Needs, NoRoom, PlaceLost, Process
from torchtitan_rl_ft.supervisor.launchers.colocated import ColocatedEngines
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
from torchtitan_rl_ft.supervisor.process import ROOM_RETRY_S, SupervisedProcess
from torchtitan_rl_ft.supervisor.restarts import RestartPolicy, Retry

PARKED_LOG_LINES = 4
"""Fewer than the supervisor shows of serving's log, which must also fit this message."""


class Slot(SupervisedProcess):
    """Runs one engine after another until `close` or `leave`. The first may be an adopted one."""

    def __init__(self, plan: SlotPlan, shared: Shared) -> None:
        name = f"{'engine' if plan.external_url is None else 'external'}-{plan.slot}"
        nodes = plan.group.nodes_per_engine
        super().__init__(
            name,
            shared.process_launcher,
            lambda: shared.folder,
            shared.events,
            lambda: shared.parking.engine_limits(),
            Needs(name, nodes, plan.ranks // nodes),
        )
        self.plan, self.index, self.role = plan, plan.slot, plan.role
        self._shared = shared
        if plan.external_url is None:
            self.policy.progress = lambda: shared.progress
        self.parked_reason: str | None = None
        """Why the slot is parked. It stays parked until an engine serves or stands by in it."""
        self.parked_mono_s = 0.0
        self.leaving = self.adopting = False
        self.host_failed = False
        """An engine here could not be killed, or has logged an error of its GPU or host."""
        self.lent: LentSlot | None = None
        """Set while a trainer has the slot's devices. No engine starts meanwhile."""
        self._incarnation: Incarnation | None = None
        self._forking = False  # the start waits for a fork server, or for an engine's imports
        self._next = NextEngine(plan.slot, self.needs, shared)
        self._refused = False  # the last engine rejected its command line
        self._excused = False  # the last engine has left a draining node, or its death is excused
        self._served = False  # an engine that has ended did, or one was adopted
        self._futile_starts = 0  # engines in a row that did not start, or could not take weights
        self._charged: list[tuple[float, Incident]] = []  # deaths that counted as restarts
        self._always_wrong = False
        self._lost: RefillGate | None = None  # None until an engine has been lost
        self._task: asyncio.Task[None] | None = None

    def open(
        self,
        record: EngineRecord | None = None,
        *,
        lost: bool = False,
        lent: LentSlot | None = None,
    ) -> None:
        """Start an engine, or adopt the one in `record`, which runs in `self.places`. `lost` means
        that an earlier serving role lost this slot's engine, and `lent` that it lent the slot."""
        self.lent = lent
        if lost and lent is None:
            self._lost = RefillGate("at_once", 0)
        if record is not None:
            self._shared.launching.add(self.index)
            self.adopting = True
        self._task = asyncio.create_task(self._run(record), name=self.name)
        self._task.add_done_callback(lambda _: self._shared.changes.notify())

    async def close(self) -> None:
        """End the engine, whatever it is doing."""
        if self._incarnation is not None:
            self._incarnation.ending = True
        await cancel_and_wait(self._task)

    async def leave(self, limit_s: float) -> None:
        """Drain the engine within `limit_s`, end it and start no other."""
        self.unpark("removed")
        self.preempt("the pool was scaled down", limit_s)
        await self._shared.changes.wait_until(lambda: self._incarnation is None, math.inf)
        await self.close()

    async def keep_warm(self) -> None:
        """Start or end the replacement of an engine that is up, as `recovery.warm_engines` says."""
        if not (self._is_local and self.engine is not None and self.engine.up.is_set()):
            return
        if self._shared.commands.warm:
            self._next.start(announce=True)
        else:
            await self._next.discard()

    # Lending --------------------------------------------------------------------------------

    def preempt(self, reason: str, limit_s: float) -> None:
        """Drain the engine within `limit_s`, and retire it."""
        if self._incarnation is not None:
            self._incarnation.preempt(reason, limit_s)

    def take_back(self) -> None:
        """Return a lent slot to service, with a full restart budget."""
        self.lent, self._lost, self.last_failure = None, None, ""
        self.policy = RestartPolicy(self.policy.limits, self.policy.progress)
        self._futile_starts = 0
        self._shared.changes.notify()

    @property
    def engine(self) -> Engine | None:
        """The current engine."""
        return self._incarnation.engine if self._incarnation is not None else None

    @property
    def up(self) -> bool:
        return self.engine is not None and self.engine.live

    @property
    def can_serve(self) -> bool:
        """Whether an engine has served here, or has started and not failed to take weights."""
        if self._served or (self.engine is not None and self.engine.has_served):
            return True
        return self.was_ready and not (self._futile_starts and self.policy.parked)

    def assign(self, role: EngineRole) -> None:
        """A promoted engine takes the required version at once, whatever `refill_start`."""
        self.role = role
        if self.engine is not None:
            self.engine.role = role
            self.engine.joins = None if role is EngineRole.ACTIVE else self.engine.joins

    @property
    def view(self) -> SlotView:
        engine = self.engine
        lost = self._lost if self._incarnation is None else self._incarnation.lost or self._lost
        return SlotView(
            self.index,
            self.role,
            lost=lost is not None and (engine is None or not engine.live),
            ready=engine is not None and engine.state is EngineState.STANDBY,
            usable=self.parked_reason is None or self.up,
            group=self.plan.group.name,
        )

    @property
    def failure(self) -> BaseException | None:
        """The unexpected exception that ended the slot's task, if any."""
        if self._task is None or not self._task.done() or self._task.cancelled():
            return None
        return self._task.exception()

    def to_json(self) -> dict[str, Any]:
        if self.engine is not None:
            shown = self.engine.to_json()
        else:
            shown = {
                "slot": self.index,
                "group": self.plan.group.name,
                "state": str(EngineState.STARTING if self._forking else EngineState.RETIRED),
                "version": None,
                "digest": None,
                "pid": None,
                "start_time": None,
                "url": None,
                "reason": self.parked_reason or self.last_failure or self._why_not_started,
                "in_flight": 0,
                "log": None,
                "node": None,
                "nodes": [],
                "bootstrap_port": None,
                "released": False,
            }
        return {
            **shown,
            "duty": str(self.role),
            "restarts": max(0, self.starts - 1),
            "given_up": self.parked_reason is not None,
            "lent": None if self.lent is None else str(self.lent),
        }

    @property
    def _why_not_started(self) -> str:
        return "not started yet" if self.lent is None else f"the slot is lent to {self.lent}"

    # Supervision ----------------------------------------------------------------------------

    async def _run(self, record: EngineRecord | None) -> None:
        if record is not None:
            engine = self._begin(await EngineProcess.adopt(self.launcher, record, self.places))
            engine.was_up = self._served = record.up
            if record.memory is MemoryState.RELEASED:
                engine.client.released = set(MEMORY)
                engine.unproved = False  # it holds no weights to verify
            self.attach(engine.process.main)
            self._shared.launching.discard(self.index)
            self.adopting = False
        try:
            await self.run()
        finally:
            await self._next.discard()

    @property
    def _is_local(self) -> bool:
        return isinstance(self.launcher, LocalLauncher) and self.plan.external_url is None

    @property
    def _imports_ahead(self) -> bool:
        """Whether an engine does its imports before its turn, while a trainer builds or trains. A
        fork of a CPU's fork server has them already."""
        if not (self._is_local and self._shared.rollout.takes_turns):
            return False
        return self._shared.commands.warm or not self._shared.commands.on_cpu

    async def wait_for_start(self) -> bool:
        if self._imports_ahead and self.wanted and not self.stuck_on(self.gpus):
            self._next.start(announce=False)
        return await self._holding_devices(self._until_due)

    async def _holding_devices(self, wait: Callable[[], Coroutine[Any, Any, bool]]) -> bool:
        """Replace lost places during `wait`. Colocated trainers need this slot's devices, and the
        wait may last until they have trained."""
        if not isinstance(self.launcher, ColocatedEngines):
            return await wait()
        waiting = asyncio.create_task(wait())
        try:
            while not (await asyncio.wait([waiting], timeout=ROOM_RETRY_S))[0]:
                if any(place.lost or place.draining.is_set() for place in self.places):
                    await self.release_places()
                with contextlib.suppress(NoRoom):
                    self.places = self.places or await self.launcher.reserve(self.needs)
            return waiting.result()
        finally:
            waiting.cancel()

    async def _until_memory_is_back(self) -> bool:
        return await self._shared.changes.wait_until(lambda: not self._shared.memory_lent, math.inf)

    async def _until_due(self) -> bool:
        """Besides the restart policy, a start waits for lent devices or memory to be returned, and
        for `rollout.refill_start`."""
        shared = self._shared
        refused, self._refused = self._refused, False
        excused, self._excused = self._excused, False
        if self.lent is not None:
            await self._next.discard()
        await shared.changes.wait_until(lambda: self.lent is None, math.inf)
        lost = self._lost
        if lost is not None and not (refused or self.policy.parked):
            await shared.changes.wait_until(lambda: shared.may_start(lost), math.inf)
        if self.leaving:
            return False
        if excused:
            await self.back_off(Retry(0.0))
        elif self.lent is None:
            why = "refused its command line (rollout.engine_args)"
            retry = self.policy.give_up(why) if refused else self.next_retry()
            if retry.parked:  # a failed GPU can be reset only without any context
                await self._next.discard()
            await self.back_off(retry)
        await self._until_memory_is_back()
        return not self.leaving and (self.lent is None or await self._until_due())

    @property
    def wanted(self) -> bool:
        return not self.leaving and self.lent is None

    @property
    def gpus(self) -> Sequence[str]:
        if not self._is_local:
            return ()
        positions = self._shared.commands.devices(self.index)
        ids = dict(enumerate(gpu.id for gpu in visible_gpus())) if positions else {}
        return [ids.get(position, str(position)) for position in positions]

    def no_room(self, cause: str) -> None:
        """Waiting is no fault, but the slot does not count for `rollout.min_engines` meanwhile."""
        self._park(f"{self.name} {cause}", cause, ROOM_RETRY_S)

    async def launch(self, log: Path) -> Process:
        self._forking = True
        try:
            await self._next.wait_until_warm()
        finally:
            self._forking = False
        while self._shared.memory_lent:
            await self._holding_devices(self._until_memory_is_back)
        if not self.places:
            raise PlaceLost("its node was lost before the start")
        async with self._shared.launch(self.index):
            return await self._launch(log)

    async def _launch(self, log: Path) -> Process:
        shared = self._shared
        if self.wanted and (warm := await self._next.take(self.start_number)):
            return self._begin(warm).process.main
        command = await shared.commands.prepare(self.index, self.places)
        if command.warning:
            ev.emit(self, ev.Warn, cause=command.warning)
        if not self.wanted:
            for place in self.places:
                await place.call(remove_files, command.scratch[place.node], ())
            raise OSError("the slot was lent or removed meanwhile")
        fingerprint = shared.commands.fingerprint(self.index)
        self._forking = command.preload is not None
        try:
            process = await EngineProcess.start(
                self.launcher, self.places, command, fingerprint, log, shared.records.api_key
            )
        finally:
            self._forking = False
        if not self.wanted:  # the start may have waited for a fork server
            await process.end(shared.rollout.cleanup_timeout)
            raise OSError("the slot was lent or removed meanwhile")
        return self._begin(process).process.main

    async def watch(self, process: Process) -> str:
        assert self._incarnation is not None
        incarnation, engine = self._incarnation, self._incarnation.engine
        try:
            reason = await self._run_incarnation(incarnation)
        finally:  # also when serving ends, so that the next job keeps off these GPUs
            survivors = engine.process.survivors
            if survivors:
                self.host_failed = True
                await self._next.discard()
                await self.fence(survivors)
        self._refused = engine.process.returncode == ExitCode.CONFIG and not self.was_ready
        self._excused = (engine.evicted or engine.incident.excused) and not engine.convicted
        self._served |= engine.has_served
        logs = [server.log for server in engine.process.processes]
        self.host_failed |= not self._served and may_pass_by(logs)
        if pause.excuses_failure():
            self._refused, self._excused = False, not self._always_wrong
            return reason
        if engine.has_served or (engine.up.is_set() and not engine.install_failures):
            self._futile_starts = 0
        elif engine.incident.fatal:
            self._futile_starts += 1
        if not self._excused:
            self._charged.append((clock.real(), engine.incident))
        return reason

    def next_retry(self) -> Retry:
        """The first death that a prompt causes is excused only later, once the prompt is found."""
        retry = self._give_up_if_wrong()
        if retry is not None:
            return retry
        since_s = clock.real() - self.policy.limits.window_s
        for died_s, incident in self._charged:
            if incident.excused:
                self.policy.refund(died_s)
        self._charged = [(at, i) for at, i in self._charged if at > since_s and not i.excused]
        retry, starts = super().next_retry(), self._futile_starts
        if retry.parked or starts < self.policy.limits.max_restarts:
            return retry
        # Slow starts never fill the budget of a window.
        why = f"was started {starts} times without serving (recovery.role_max_restarts)"
        return self.policy.park(f"{why}; last: {self.last_failure}")

    def _give_up_if_wrong(self) -> Retry | None:
        """Such a slot is not retried by itself, because each retry would spoil a batch."""
        always_wrong, self._always_wrong = self._always_wrong, False
        why = (
            f"computed wrong log-probs {self.policy.convictions} time(s) "
            "(recovery.role_max_restarts); "
            "check its device, and retry it with `torchtitan scale`"
        )
        return self.policy.give_up(why) if always_wrong else None

    def _blame_nodes(self, cause: str) -> None:
        incident = self.engine.incident if self.engine is not None else Incident()
        if not incident.excused or any(place.lost for place in self.places):
            super()._blame_nodes(cause)

    def park(self, cause: str, delay_s: float | None) -> None:
        reason = self.with_log(f"{self.name} {cause}", PARKED_LOG_LINES)
        if self.parked_reason is None:
            ev.emit(self, ev.Fault, cause=reason)
        self._park(reason, f"{cause}; log: {self.log}" if self.log else cause, delay_s)

    def _park(self, reason: str, cause: str, delay_s: float | None) -> None:
        self.parked_reason, self.parked_mono_s = reason, clock.real()
        super().park(cause, delay_s)
        self._shared.changes.notify()

    def unpark(self, phase: str = "recovered") -> None:
        was_parked, self.parked_reason = self.parked_reason is not None, None
        super().unpark(phase)
        if was_parked:
            self._shared.changes.notify()

    async def _unpark_when_working(self, engine: Engine) -> None:
        await engine.changes.wait_until(
            lambda: engine.version is not None or engine.state is EngineState.STANDBY, math.inf
        )
        self.unpark()
        if self.role is EngineRole.QUARANTINED:
            self.assign(EngineRole.STANDBY)
        self._shared.changes.notify()
        await self.keep_warm()

    def _begin(self, process: EngineProcess) -> Engine:
        shared, half = self._shared, self.plan.group.role in ("prefill", "decode")
        client = EngineClient(
            shared.http,
            process.url,
            self.name,
            half=half,
            admin_key=process.admin_key,
            api_key=process.api_key,
        )
        engine = Engine(self.plan, process, client, shared.events, shared.changes)
        engine.role, engine.joins = self.role, self._lost
        self._incarnation = Incarnation(engine, shared, self)
        return engine

    async def _run_incarnation(self, incarnation: Incarnation) -> str:
        """Return why the engine was retired."""
        unparking = asyncio.create_task(self._unpark_when_working(incarnation.engine))
        self._shared.changes.notify()
        try:
            reason = await incarnation.run()
            if incarnation.engine.convicted:
                await self.count_conviction(reason)
                self._always_wrong = self.policy.convictions >= self.policy.limits.max_restarts
            return reason
        finally:
            unparking.cancel()
            self._incarnation, self._lost = None, incarnation.lost
            self._shared.changes.notify()
