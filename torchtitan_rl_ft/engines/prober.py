"""Checks the health of engines, by token progress first and by probes second (see verdict.py)."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.engines.client import EngineRefused, EngineTimeout
from torchtitan_rl_ft.engines.engine import Engine
from torchtitan_rl_ft.engines.pulses import EnginePulses, positions
from torchtitan_rl_ft.engines.verdict import (
    PROBED,
    Health,
    HealthLimits,
    HealthObservation,
    HealthVerdict,
    computes,
    conclude,
    judge,
)
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.liveness import clock
from torchtitan_rl_ft.liveness.pulse import BEAT_S
from torchtitan_rl_ft.supervisor.stall_watch import keep_looking

REFUSED_DELAY_S = 5.0
"""The longest wait after a refused probe. Tokens may still arrive in this time."""

QUEUE_FULL = "queue is full"
"""In the refusal of a request for which SGLang has no room. Only a running scheduler sends it."""


class Prober:
    """Runs at most one check per engine at a time, and marks failed engines as dead."""

    def __init__(self, limits: HealthLimits, events: EventSink) -> None:
        self._limits, self._events = limits, events
        self._watched: list[Engine] = []
        self._pulses: dict[str, EnginePulses] = defaultdict(lambda: EnginePulses(events))

    async def run(self) -> None:
        """Follow the pulses of the watched engines, until cancelled."""
        await keep_looking(self._look, BEAT_S)

    async def _look(self, passed_s: float) -> None:
        version = max((engine.version or -1 for engine in self._watched), default=-1)
        for group in {*self._pulses, *(engine.group.name for engine in self._watched)}:
            engines = [engine for engine in self._watched if engine.group.name == group]
            await self._pulses[group].look(engines, version, self._limits.set_keys, passed_s)

    def judge_by(self, limits: HealthLimits) -> None:
        """Use `limits` for all later checks."""
        self._limits = limits

    async def watch(self, engine: Engine) -> str:
        """Return the reason once the engine is found dead, by this task or by another check."""
        self._watched.append(engine)
        try:
            while not engine.dead_reason:
                engine.attention.clear()
                verdict = judge(self._observe(engine), self._limits)
                if verdict.health is Health.DEAD:
                    self._mark_dead(engine, verdict.reason)
                elif verdict.health is Health.CHECK:
                    await self.check(engine)
                else:
                    await wait_up_to(engine.attention.wait(), verdict.again_s)
            return engine.dead_reason
        finally:
            self._watched.remove(engine)
            if engine.checking is not None:
                engine.checking.cancel()

    async def check(self, engine: Engine) -> HealthVerdict:
        """Check the engine now. Concurrent callers share one check."""
        if engine.checking is None or engine.checking.done():
            engine.checking = asyncio.create_task(self._check(engine))
        checking = engine.checking
        await asyncio.wait({checking})
        if checking.cancelled():
            return HealthVerdict(Health.UNWATCHED, "was retired meanwhile")
        return checking.result()

    async def _check(self, engine: Engine) -> HealthVerdict:
        """The lock keeps installs and checks apart. Nothing can pause the engine during the check,
        so the verdict holds even if the engine became STALE meanwhile."""
        async with engine.lock:
            if engine.state not in PROBED or engine.dead_reason:
                return HealthVerdict(Health.UNWATCHED, f"{engine.state} engines are not probed")
            pulses = self._pulses[engine.group.name]
            verdict = await _Check(engine, self._limits, pulses).run()
            engine.history.checked_mono_s = clock.now()
            if verdict.health is Health.ALIVE:
                engine.clear_suspicion(verdict.reason)
                pulses.clear_suspicion(engine)
            elif verdict.health is Health.DEAD:
                self._mark_dead(engine, verdict.reason)
            return verdict

    def _mark_dead(self, engine: Engine, reason: str) -> None:
        if engine.mark_dead(reason):
            ev.emit(self._events, ev.Fault, cause=reason, subject=engine.name)

    def _observe(self, engine: Engine) -> HealthObservation:
        now, history = clock.now(), engine.history
        return HealthObservation(
            state=engine.state,
            in_state_s=now - history.moved_mono_s,
            watched_s=now - history.watched_mono_s,
            progress_s=now - history.progress_mono_s,
            checked_s=now - history.checked_mono_s,
            was_up=engine.was_up,
        )


class _Check:
    """Probes that start one after the other and share one deadline."""

    def __init__(self, engine: Engine, limits: HealthLimits, pulses: EnginePulses) -> None:
        self._engine, self._limits, self._pulses = engine, limits, pulses
        self._began = clock.now()
        self._probes: list[asyncio.Task[str]] = []

    async def run(self) -> HealthVerdict:
        self._engine.progressed.clear()
        progress = asyncio.create_task(self._engine.progressed.wait())
        try:
            for number in range(1, self._limits.failures + 1):
                if number == self._limits.failures:
                    until = self._began + self._limits.timeout_s
                else:
                    until = self._began + number * self._limits.share_s
                sign = await self._probe(progress, until)
                if sign is not None:
                    return HealthVerdict(Health.ALIVE, sign)
                self._engine.suspect(self._failures()[-1])
            return await self._conclude(progress)
        finally:
            for task in (progress, *self._probes):
                task.cancel()

    async def _probe(self, progress: asyncio.Task[Any], until: float) -> str | None:
        """Send another probe, and return the first sign of life. Returns None at `until`, or sooner
        if all probes were refused."""
        left_s = self._began + self._limits.timeout_s - clock.now()
        self._probes.append(asyncio.create_task(self._ask(max(0.001, left_s))))
        refused_until = float("inf")
        while True:
            if sign := self._sign_of_life(progress):
                return sign
            waiting = {p for p in self._probes if not p.done()}
            now = clock.now()
            if not waiting and refused_until == float("inf"):
                refused_until = now + REFUSED_DELAY_S
            left_s = min(until, refused_until) - now
            if left_s <= 0:
                return None
            await asyncio.wait(
                {*waiting, progress}, timeout=left_s, return_when=asyncio.FIRST_COMPLETED
            )

    async def _ask(self, limit_s: float) -> str:
        """Send a probe and return its error, or "" for a sign of life."""
        try:
            await self._engine.client.probe(limit_s)
        except EngineTimeout:
            return self._silent()
        except EngineRefused as e:
            return "" if e.status == 429 or QUEUE_FULL in e.message else str(e)
        except Exception as e:  # no malformed answer counts as a sign of life
            return str(e) or type(e).__name__
        return ""

    def _failures(self) -> list[str]:
        return [p.result() if p.done() else self._silent() for p in self._probes]

    def _silent(self) -> str:
        return f"no answer in {clock.now() - self._began:.3g} s"

    def _sign_of_life(self, progress: asyncio.Task[Any]) -> str:
        if any(probe.done() and not probe.result() for probe in self._probes):
            self._engine.answered_probe()
            return "probe answered"
        return "tokens came while it was probed" if progress.done() else ""

    async def _conclude(self, progress: asyncio.Task[Any]) -> HealthVerdict:
        check_s = clock.now() - self._began
        readings = await self._pulses.read(self._engine)
        watched = await self._pulses.watched(self._engine, readings)
        if sign := self._sign_of_life(progress):
            return HealthVerdict(Health.ALIVE, sign)
        silent_s = clock.now() - self._engine.history.progress_mono_s
        overdue = silent_s >= self._limits.pass_s
        computing = computes(readings, watched, check_s, pass_overdue=overdue)
        verdict = conclude(self._failures(), silent_s, computing, self._limits)
        return replace(verdict, reason="; ".join([verdict.reason, *positions(readings)]))
