"""A place for an engine: what runs there next, and how often it may be tried."""

from __future__ import annotations

import asyncio
import contextlib
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.engines.client import MEMORY, EngineClient
from torchtitan_rl_ft.engines.duties import Boundary, Duty, Place
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.groups import SlotPlan
from torchtitan_rl_ft.engines.incarnation import Life
from torchtitan_rl_ft.engines.launch import Launch
from torchtitan_rl_ft.engines.loans import Loan
from torchtitan_rl_ft.engines.parking import ChildPolicy
from torchtitan_rl_ft.engines.process import EngineProcess
from torchtitan_rl_ft.engines.records import EngineRecord, Memory
from torchtitan_rl_ft.engines.shared import Shared
from torchtitan_rl_ft.engines.states import EngineState
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.host.log_tail import last_lines
from torchtitan_rl_ft.supervisor.restarts import Retry

GIVEN_UP_LOG_LINES = 4
"""Fewer than are shown of the log of serving itself, which tells this too."""

ADDRESS_TRIES = 16

REFUSED_EXIT_CODE = 2
"""Of a program that refuses its command line: the next start would meet the same error."""


class Slot:
    """Runs one engine after another until `close` or `leave`; the first may be an adopted one.
    A slot that exceeds its start budget is parked and retried with growing pauses."""

    def __init__(self, plan: SlotPlan, shared: Shared) -> None:
        self.plan, self.index, self._duty = plan, plan.slot, plan.duty
        self._shared = shared
        self.name = f"{'engine' if plan.external_url is None else 'external'}-{self.index}"
        self.lives = 0
        self.given_up: str | None = None
        """Why the slot is parked. It stays parked until an engine serves or stands by here."""
        self.given_up_mono_s = 0.0
        self.leaving = False
        self._came_up = False
        self._life: Life | None = None
        self._last_log: Path | None = None
        self._last_reason = ""
        self._lost: Boundary | None = None
        """The loss of the last engine; None before the first one's."""
        self._task: asyncio.Task[None] | None = None
        self.loan: Loan | None = None
        """Who has the place: no engine is started meanwhile."""
        self.policy = self._new_policy()

    def open(
        self,
        record: EngineRecord | None = None,
        *,
        lost: bool = False,
        loan: Loan | None = None,
    ) -> None:
        """Start an engine, or adopt the one of `record`. `lost`: there was one that an earlier
        serving role has lost. `loan`: the place was lent by it."""
        self.loan = loan
        if lost and loan is None:
            self._lost = Boundary("at_once", 0)
        self._task = asyncio.create_task(self._run(record), name=self.name)
        self._task.add_done_callback(lambda _: self._shared.changes.notify())

    async def close(self) -> None:
        """End the engine, whatever it is doing."""
        if self._life is not None:
            self._life.ending = True
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task

    async def leave(self, limit_s: float) -> None:
        """Drain the engine within `limit_s`, end it and start no other."""
        self.policy.unpark("removed")
        self.vacate("the pool was scaled down", limit_s)
        await self._shared.changes.wait_until(lambda: self._life is None, math.inf)
        await self.close()

    def _new_policy(self) -> ChildPolicy:
        shared = self._shared
        starts, window_s = (
            shared.rollout.engine_max_restarts,
            shared.rollout.engine_restart_window_s,
        )
        return ChildPolicy(self.name, starts, window_s, lambda: shared.parking, shared.events)

    # Lending --------------------------------------------------------------------------------

    def lend(self, loan: Loan) -> None:
        """Start no engine here until `take_back`."""
        self.loan = loan

    def vacate(self, reason: str, limit_s: float) -> None:
        """Have the engine let go of its work, within `limit_s`, and end."""
        if self._life is not None:
            self._life.vacate(reason, limit_s)

    def take_back(self) -> None:
        """As a new slot: the end of its engine was no failure."""
        self.loan, self._lost, self._last_reason = None, None, ""
        self.policy = self._new_policy()
        self._shared.changes.notify()

    @property
    def engine(self) -> Engine | None:
        """The present one."""
        return self._life.engine if self._life is not None else None

    @property
    def up(self) -> bool:
        return self.engine is not None and self.engine.live

    @property
    def came_up(self) -> bool:
        """An engine has come up here at least once."""
        return self._came_up or (self.engine is not None and self.engine.up.is_set())

    @property
    def duty(self) -> Duty:
        return self._duty

    def assign(self, duty: Duty) -> None:
        """A promoted engine takes the required version at once, whatever `refill_start`."""
        self._duty = duty
        if self.engine is not None:
            self.engine.duty = duty
            self.engine.joins = None if duty is Duty.ACTIVE else self.engine.joins

    @property
    def place(self) -> Place:
        engine = self.engine
        lost = self._lost if self._life is None else self._life.lost or self._lost
        return Place(
            self.index,
            self._duty,
            lost=lost is not None and (engine is None or not engine.live),
            ready=engine is not None and engine.state is EngineState.STANDBY,
            usable=self.given_up is None or self.up,
            group=self.plan.group.name,
        )

    @property
    def failure(self) -> BaseException | None:
        """An error in the slot's own code: it has stopped working."""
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
                "state": str(EngineState.RETIRED),
                "version": None,
                "digest": None,
                "pid": None,
                "start_time": None,
                "url": None,
                "reason": self.given_up or self._last_reason or self._why_not_started,
                "in_flight": 0,
                "log": None,
                "bootstrap_port": None,
                "released": False,
            }
        return {
            **shown,
            "duty": str(self._duty),
            "restarts": max(0, self.lives - 1),
            "given_up": self.given_up is not None,
            "lent": None if self.loan is None else str(self.loan),
        }

    @property
    def _why_not_started(self) -> str:
        return "not started yet" if self.loan is None else f"its place is lent to {self.loan}"

    # Lives ----------------------------------------------------------------------------------

    async def _run(self, record: EngineRecord | None) -> None:
        if record is not None:
            await self._live(self._adopt(record))
        refused = False
        while await self._wait_for_start(refused):
            try:
                engine = self._start()
            except OSError as e:
                self._last_reason = f"cannot be started: {e}"
                continue
            await self._live(engine)
            refused = engine.process.returncode == REFUSED_EXIT_CODE and not self.came_up

    async def _wait_for_start(self, refused: bool) -> bool:
        """Wait until the next engine may start. False if the slot leaves the pool instead."""
        shared = self._shared
        await shared.changes.wait_until(lambda: self.loan is None, math.inf)
        if (lost := self._lost) is not None and not (refused or self.policy.parked):
            await shared.changes.wait_until(lambda: shared.may_start(lost), math.inf)
        if self.leaving:
            return False
        if self.loan is None:
            await self._pause(self._next_start(refused))
        await shared.changes.wait_until(lambda: not shared.memory_lent, math.inf)
        return not self.leaving and (self.loan is None or await self._wait_for_start(False))

    def _next_start(self, refused: bool) -> Retry:
        if refused:
            return self.policy.give_up("refused its command line (rollout.engine_args)")
        why = f"{self.policy.spent} (rollout.engine_max_restarts); last: {self._last_reason}"
        return replace(self.policy.next_start(self._shared.clock()), reason=why)

    async def _pause(self, retry: Retry) -> None:
        if retry.parked:
            self._park(retry.reason, retry.delay_s)
        elif self._last_reason:
            self._shared.events.emit(
                Kind.RESTART,
                cause=self._last_reason,
                subject=self.name,
                attempt=self.lives + 1,
                delay_s=retry.delay_s,
            )
        await self.policy.pause(retry)

    def _park(self, why: str, delay_s: float | None) -> None:
        first = self.given_up is None
        lines = [why]
        if (log := self._last_log) is not None:
            lines = [f"{why}; log: {log}", *last_lines(log, GIVEN_UP_LOG_LINES)]
        self.given_up = f"{self.name} " + "\n    ".join(lines)
        self.given_up_mono_s = self._shared.clock()
        if first:
            self._shared.events.emit(Kind.FAULT, cause=self.given_up, subject=self.name)
        self.policy.park(lines[0], delay_s)
        self._shared.changes.notify()

    async def _unpark_when_working(self, engine: Engine) -> None:
        await self._shared.changes.wait_until(
            lambda: engine.version is not None or engine.state is EngineState.STANDBY, math.inf
        )
        self.given_up = None
        self.policy.unpark()
        if self._duty is Duty.QUARANTINED:
            self.assign(Duty.STANDBY)
        self._shared.changes.notify()

    def _adopt(self, record: EngineRecord) -> Engine:
        process = EngineProcess.adopt(record)
        self._last_log = process.main.log
        engine = self._engine(process)
        engine.was_up = record.up
        if record.memory is Memory.RELEASED:
            engine.client.released = set(MEMORY)
            engine.unproved = False  # it holds nothing that could be shown
        return engine

    def _start(self) -> Engine:
        """Raises OSError."""
        shared = self._shared
        attempt = shared.folder.next_attempt(self.name)
        log = self._last_log = shared.folder.log_file(self.name, attempt)
        launch = self._launch()
        process = EngineProcess.start(
            launch,
            shared.launcher.fingerprint(self.index),
            log,
        )
        shared.events.emit(
            Kind.SPAWN,
            subject=self.name,
            attempt=attempt,
            pid=process.id.pid,
            start_time=process.id.start_time,
            log=str(log),
        )
        return self._engine(process)

    def _launch(self) -> Launch:
        """At an address that nobody takes for a retired engine's. Raises OSError."""
        for _ in range(ADDRESS_TRIES):
            launch = self._shared.launcher.prepare(self.index)
            if launch.url not in self._shared.deregistration.pending_urls:
                return launch
        raise OSError("all free ports are still registered for retired engines")

    def _engine(self, process: EngineProcess) -> Engine:
        half = self.plan.group.role in ("prefill", "decode")
        client = EngineClient(
            self._shared.http, process.url, self.name, half=half, admin_key=process.admin_key
        )
        engine = Engine(self.plan, process, client, self._shared.events, self._shared.changes)
        engine.duty, engine.joins = self._duty, self._lost
        return engine

    def _make_life(self, engine: Engine) -> Life:
        return Life(engine, self._shared)

    async def _live(self, engine: Engine) -> None:
        """Until the engine is retired."""
        self.lives += 1
        life = self._life = self._make_life(engine)
        life.on_trial = self.policy.parked
        unparking = asyncio.create_task(self._unpark_when_working(engine))
        self._shared.changes.notify()
        try:
            self._last_reason = await life.run()
        finally:
            unparking.cancel()
            self._came_up = self.came_up
            self._life, self._lost = None, life.lost
            self._shared.changes.notify()
