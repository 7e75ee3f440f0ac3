"""Follows the events of a run and injects the faults that are due.

    events.jsonl -> Schedule: what is due -> Targets: which process -> InjectionLog -> the fault

A kill is over at once. A lasting fault, such as a stopped process, is held by a thread (holds.py).
A fault inside a computation becomes an order that the victim carries out itself (orders.py).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import EventSink, Kind, read_event
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.job.chaos import failing_reduce, faults
from torchtitan_rl_ft.job.chaos.holds import Holds, NotPossible, Poll
from torchtitan_rl_ft.job.chaos.injection_log import InjectionLog
from torchtitan_rl_ft.job.chaos.orders import Orders
from torchtitan_rl_ft.job.chaos.plan import BATCH, Fault, FaultKind, Span, When
from torchtitan_rl_ft.job.chaos.schedule import Due, Schedule
from torchtitan_rl_ft.job.chaos.targets import Targets, Victim
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost

POLL_S = 0.02
"""The interval between reads of events.jsonl, which bounds how late a fault is injected."""

TARGET_WAIT_S = 60.0
"""How long a fault waits for its target to exist."""

TARGET_POLL_S = 0.5

HOLD_POLL_S = 0.05
"""The interval between polls of a lasting fault."""


@dataclass
class _Strike:
    part: str
    step: int
    wall_s: float
    committed: int = 0  # the last commit since
    replaced: bool = False


class _Strikes:
    """Follows each order that has struck, to tell when its span has passed."""

    def __init__(self) -> None:
        self._by_order: dict[str, _Strike] = {}

    def __contains__(self, order: str) -> bool:
        return order in self._by_order

    def see(self, line: Mapping[str, Any]) -> None:
        """Take the next line of events.jsonl."""
        kind, data = line.get("kind"), line.get("data", {})
        part = str(data.get("subject", line.get("name"))).partition(".")[0]
        if kind == Kind.CHAOS and data.get("order"):
            self._by_order[data["order"]] = _Strike(part, line["step"], line["wall_s"])
        elif kind == Kind.COMMIT:
            for strike in self._by_order.values():
                strike.committed = int(line.get("step") or 0)
        elif kind in (Kind.EXIT, Kind.SPAWN):
            for strike in self._by_order.values():
                strike.replaced |= strike.part == part

    def over(self, order: str, fault: Fault, wall_s: float) -> bool:
        """Whether the fault has struck, and its span has passed."""
        strike = self._by_order.get(order)
        if strike is None:
            return False
        if fault.span is Span.PROCESS:
            return strike.replaced
        if fault.span is Span.ONCE or fault.steps:
            return strike.committed >= strike.step + max(fault.steps, 1) - 1
        return fault.duration_s is not None and wall_s >= strike.wall_s + fault.duration_s


class Injector:
    """Injects each fault of a plan once, and lifts the lasting ones when it ends."""

    def __init__(
        self,
        folder: RunFolder,
        schedule: Schedule,
        targets: Targets,
        log: InjectionLog,
        events: EventSink,
        holds: Holds | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._folder, self._schedule, self._targets = folder, schedule, targets
        self._log, self._events, self._clock = log, events, clock
        self._holds = holds or Holds(folder, nodes=targets.nodes)
        self._tail = JsonlTail(folder.events, parse=read_event)
        self._ended = threading.Event()
        self._holding: list[threading.Thread] = []
        self._writing = threading.Lock()
        self._searched_mono_s: dict[str, float] = {}  # the last failed search for a target
        self._orders, self._strikes = Orders(folder), _Strikes()
        self._ordered: dict[str, tuple[str, Fault]] = {}  # open orders and their names, by key
        self._struck: set[str] = set()  # the keys of closed orders that have struck
        self.on_strike: Callable[[Mapping[str, Any]], None] = lambda line: None
        """Gets the event that a victim writes when an order of this injector strikes it."""

    def run(self, stop: threading.Event, over: Callable[[], bool] | None = None) -> None:
        """Run until `stop` is set or `over` returns True. Raises OSError."""
        self.lift_abandoned(self._log)
        try:
            while not stop.wait(POLL_S) and not (over is not None and over()):
                self.tick()
        finally:
            self._ended.set()
            for thread in self._holding:
                thread.join()
            if self._ordered:
                self._read_events()
                self._close_orders(unfinished=True)

    def catch_up(self) -> None:
        """Read the existing events to learn about processes, without making any fault due."""
        for line in self._tail:
            self._schedule.passed(line)
            self._targets.see(line)

    def done(self) -> bool:
        """Whether every fault was injected or skipped, and none still lasts."""
        injected = all(key in self._log or key in self._struck for key in self._schedule.known())
        return injected and not any(thread.is_alive() for thread in self._holding)

    def tick(self) -> None:
        """Read new events and inject what is due."""
        self._read_events()
        for due in self._schedule.due(self._clock()):
            if not self._holds.writable.is_set():
                return  # a fault must be logged before it is injected
            if due.key not in self._log and due.key not in self._ordered:
                self._inject(due)
        if self._holds.writable.is_set():
            self._close_orders()

    def _read_events(self) -> None:
        """Pass the new lines of the event log to everything that follows it."""
        started_s = None
        for line in self._tail:
            if line.get("kind") == Kind.RUN and line.get("phase") == "start":
                started_s = line["wall_s"]
            self._schedule.see(line)
            self._targets.see(line)
            self._strikes.see(line)
            if any(line.get("data", {}).get("order") == name for name, _ in self._ordered.values()):
                self.on_strike(line)
        if started_s is not None:
            with self._writing:
                self._log.run_started(started_s)

    # One fault --------------------------------------------------------------------------

    def _inject(self, due: Due) -> None:
        """Inject one fault if its target exists. Otherwise wait for the target, or give the fault
        up."""
        now = self._clock()
        if now - self._searched_mono_s.get(due.key, -math.inf) < TARGET_POLL_S:
            return
        target = "any trainer" if due.fault.target == BATCH else due.fault.target
        victim = self._targets.resolve(target, due.key)
        if victim is None:
            self._searched_mono_s[due.key] = now
            if due.fault.moment.when is When.IN_STEP:
                if self._schedule.step >= due.fault.moment.number:
                    self._skip(due, f"no live {due.fault.target} in that step")
            elif now - due.planned_mono_s > TARGET_WAIT_S:
                self._skip(due, f"no live {due.fault.target} within {TARGET_WAIT_S:g} s")
            return
        if due.fault.site is not None:
            self._order(due, victim)
            return
        try:
            inject = self._prepare(due.key, due.fault, victim)
        except NotPossible as e:
            self._skip(due, str(e))
            return
        with self._writing:
            self._log.add(due.key, target=victim.name, pid=victim.id.pid)
        where: dict[str, Any] = {"nodes": [victim.node]} if victim.node else {}
        # Emit first: the fault may kill this process, and its effects must follow it in the log.
        ev.emit(
            self._events,
            ev.Chaos,
            phase="inject",
            cause=due.fault.line,
            fault=str(due.fault.kind),
            subject=victim.name,
            pid=victim.id.pid,
            start_time=victim.id.start_time,
            listed=victim.listed,
            planned_mono_s=due.planned_mono_s,
            late_s=round(self._clock() - due.planned_mono_s, 3),
            **where,
        )
        try:
            inject()
        except PlaceLost as e:
            ev.emit(self._events, ev.Warn, cause=f"not injected: {due.fault.line}: {e}")

    def _skip(self, due: Due, why: str) -> None:
        """Give a fault up for good, with a warning."""
        with self._writing:
            self._log.add(due.key, missed=why)
        ev.emit(self._events, ev.Warn, cause=f"not injected: {due.fault.line}: {why}")

    def _prepare(self, key: str, fault: Fault, victim: Victim) -> Callable[[], object]:
        """A function that injects the fault. Raises NotPossible."""
        if fault.kind is FaultKind.KILL:
            kill = partial(faults.kill, victim.id, whole_tree=victim.whole_tree)
            return lambda: self._targets.nodes.call(victim.node, kill)
        held = self._holds.make(fault, victim, partial(self._note_held, key, victim.name))
        return lambda: self._hold(key, victim, fault, held)

    # Faults of a computation ------------------------------------------------------------

    def _order(self, due: Due, victim: Victim) -> None:
        """Leave an order for a fault that the victim applies to its own computation."""
        ask = partial(self._targets.nodes.call, victim.node)
        try:
            wrapped = ask(failing_reduce.is_wrapped, victim.id.pid)
            if not wrapped and not ask(ProcessId.alive, victim.id):
                return  # wait for its replacement
        except PlaceLost:
            return
        if not wrapped:
            why = f"{victim.name} was started without {failing_reduce.SITE} in its PYTHONPATH"
            remedy = "with chaos.enable, and either no planned fault or one of this kind"
            remedy = f"start the job and its engines {remedy}"
            if victim.node:
                remedy = f"add that folder to the PYTHONPATH of `ray start` on {victim.node}"
            self._skip(due, f"{why}: {remedy}")
            return
        fault = due.fault if due.fault.target == BATCH else replace(due.fault, target=victim.name)
        name = self._log.order_name(due.key)
        self._note_held(due.key, fault.target, order=name)
        self._ordered[due.key] = self._orders.place(fault, name), fault

    def _close_orders(self, *, unfinished: bool = False) -> None:
        """Withdraw the orders that are over, and optionally the others. Those are not logged as
        injected, so a resumed job continues them."""
        for key, (name, fault) in list(self._ordered.items()):
            over = self._strikes.over(name, fault, time.time())
            if not (over or unfinished):
                continue
            self._orders.withdraw(name)
            del self._ordered[key]
            with self._writing:
                if over:
                    self._log.add(key, target=fault.target)
                self._log.lifted(key)
            if name in self._strikes:
                self._struck.add(key)
                self._lifted(self._log, key, fault.target, fault.line)
            else:
                why = f"{fault.target} did not get to that computation"
                ev.emit(self._events, ev.Warn, cause=f"not injected: {fault.line}: {why}")

    # Faults that last -------------------------------------------------------------------

    def _hold(
        self, key: str, victim: Victim, fault: Fault, held: AbstractContextManager[Poll]
    ) -> None:
        """Enter `held` now. A thread leaves it after the fault's duration, or when `run` ends."""
        poll = held.__enter__()
        end = time.monotonic() + (math.inf if fault.duration_s is None else fault.duration_s)

        def lift_later() -> None:
            try:
                while not poll():
                    left_s = end - time.monotonic()
                    if left_s <= 0 or self._ended.wait(min(HOLD_POLL_S, left_s)):
                        break
            finally:
                held.__exit__(None, None, None)
            self._lifted(self._log, key, victim.name, fault.line)

        thread = threading.Thread(target=lift_later, daemon=True)
        self._holding.append(thread)
        thread.start()

    def lift_abandoned(self, log: InjectionLog) -> None:
        """Lift the faults that the killed writer of `log` left in place."""
        for held in log.held.values():  # all before any write, since one may fill the disk
            self._holds.undo(held)
        for key, held in log.held.items():
            self._lifted(log, key, held["name"], key)

    def _lifted(self, log: InjectionLog, key: str, name: str, line: str) -> None:
        """Record the end of a lasting fault, once the disk can be written again."""
        self._holds.writable.wait()
        with self._writing:
            log.lifted(key)
        ev.emit(self._events, ev.Chaos, phase="lift", cause=line, subject=name)

    def _note_held(self, key: str, name: str, **what: Any) -> None:
        with self._writing:
            self._log.hold(key, name=name, **what)
