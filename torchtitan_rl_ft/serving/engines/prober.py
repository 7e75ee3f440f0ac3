"""Probes the engines that have gone silent, and marks those that fail as dead.

An engine's life cycle, from probe to kill:

1. Watch. `Incarnation.run` (incarnation.py) runs `Prober.watch` for as long as the engine lives.
   `verdict.judge` says when a check is due: after `health_check_interval` without a token. A lost
   connection, and rollout before it seals a batch (pool.py), ask for a check at once.
2. Probe. `_Check` sends requests for one token (client.py). Any answer, or a token of any other
   request, ends the check. The first failed probe makes the engine SUSPECT (engine.py), so that
   it gets no new requests.
3. Decide. If all probes fail, the check asks the stall watch what the engine's processes are
   doing (pulses.py). `verdict.computes` and `verdict.conclude` spare an engine that is still
   computing, and it is checked again. An external engine shows no processes, so it is spared
   only while it reports that it prefills (`verdict.prefills`).
4. Mark. `Engine.mark_dead` stores the reason, and `Prober.watch` returns it.
5. Kill. `Incarnation._retire` takes the engine out of routing and kills its processes
   (process.py). An external engine is only taken out of routing (external.py).
6. Replace. The engine's slot (slot.py) starts another one, under the restart policy of
   supervisor/process.py.

Three kinds of failure need no probe. `Incarnation.run` sees at once when a process exits.
`verdict.judge` ends a start or an install that exceeds its time limit. And `Prober.run` drives the
stall watch, which marks a hung engine as dead at a learned limit. That usually comes long before a
probe. Earlier still, it sets the engine aside, which only takes its work away.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.base.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.liveness.pulse import BEAT_S
from torchtitan_rl_ft.serving.engines.client import EngineRefused, EngineTimeout, EngineUnreachable
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.pulses import EnginePulses, positions
from torchtitan_rl_ft.serving.engines.samples import AnswerInvalid
from torchtitan_rl_ft.serving.engines.verdict import (
    PROBED,
    Health,
    HealthLimits,
    HealthObservation,
    HealthVerdict,
    computes,
    conclude,
    judge,
    prefills,
)
from torchtitan_rl_ft.supervisor.stall_watch import keep_looking

REFUSED_DELAY_S = 5.0
"""How long a check goes on waiting after every probe so far has failed with an error. A token of
another request may still arrive in this time, and prove that the engine is alive."""

QUEUE_FULL = "queue is full"
"""The text with which SGLang refuses a request for lack of room. Only a running scheduler sends it,
so this refusal is a sign of life."""

FIRST_COUNT_S = 2.0
"""How long a check waits, at most, before it reads an external engine's count of prefilled tokens.
A healthy engine answers its probe sooner, and so gets no second request."""

LAST_COUNT_S = 5.0
"""How long the second reading of that count may take, after all probes have failed."""


class Prober:
    """Watches the health of all engines of a serving role, and marks those that fail as dead.

    It runs at most one check per engine at a time.
    """

    def __init__(self, limits: HealthLimits, events: EventSink) -> None:
        self._limits, self._events = limits, events
        self._watched: list[Engine] = []
        self._pulses: dict[str, EnginePulses] = defaultdict(lambda: EnginePulses(events))
        """One stall watch for each engine group, because only engines of one group have comparable
        stalls."""

    async def run(self) -> None:
        """Let the stall watch look at all watched engines once per beat, until cancelled."""
        await keep_looking(self._look, BEAT_S)

    async def _look(self, passed_s: float) -> None:
        """Update the stall watch of each engine group. The newest version number stands in for the
        job's step."""
        version = max((engine.version or -1 for engine in self._watched), default=-1)
        for group in {*self._pulses, *(engine.group.name for engine in self._watched)}:
            engines = [engine for engine in self._watched if engine.group.name == group]
            await self._pulses[group].look(engines, version, self._limits.allowed_stall_s, passed_s)
            if self._limits.sets_aside:
                self._pulses[group].set_aside(self._limits.allowed_stall_s)

    def judge_by(self, limits: HealthLimits) -> None:
        """Use `limits` for all later checks. Serving calls this when a job attaches with its own
        settings."""
        self._limits = limits

    async def watch(self, engine: Engine) -> str:
        """Check the engine whenever a check is due, and return the reason once it is marked as
        dead.

        It does not matter who marks it: this task, a check that someone else has requested, or the
        stall watch. The caller then retires the engine.
        """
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
        """Probe the engine now, and return the verdict.

        Concurrent callers share one check, which continues even if they are cancelled.
        """
        if engine.checking is None or engine.checking.done():
            engine.checking = asyncio.create_task(self._check(engine))
        checking = engine.checking
        await asyncio.wait({checking})
        if checking.cancelled():
            return HealthVerdict(Health.UNWATCHED, "was retired meanwhile")
        return checking.result()

    async def _check(self, engine: Engine) -> HealthVerdict:
        """Run one check under the engine's lock, and apply its verdict to the engine.

        The lock keeps weight installs out, so nothing can suspend generation during the check. The
        verdict therefore holds even if the engine has become STALE meanwhile.
        """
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
        """Return the engine's state and the ages of its last signs of life, as `judge`
        needs them."""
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
    """One health check of one engine.

    Its probes start at even intervals and share one deadline. An earlier probe stays open when the
    next one starts, so a slow answer still counts.
    """

    def __init__(self, engine: Engine, limits: HealthLimits, pulses: EnginePulses) -> None:
        self._engine, self._limits, self._pulses = engine, limits, pulses
        self._began = clock.now()
        self._probes: list[asyncio.Task[str]] = []
        self._first_count: int | None = None
        """An external engine's count of prefilled tokens early in the check, once it is known."""

    async def run(self) -> HealthVerdict:
        """Send probes until the engine shows a sign of life or all have failed, and return the
        verdict."""
        self._engine.progressed.clear()
        progress = asyncio.create_task(self._engine.progressed.wait())
        counting = asyncio.create_task(self._read_first_count())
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
            for task in (progress, counting, *self._probes):
                task.cancel()

    async def _probe(self, progress: asyncio.Task[Any], until: float) -> str | None:
        """Send one more probe, and wait for a sign of life from any probe or from `progress`.

        Returns:
            The sign of life in words. None if there is none by the time `until`, or within
            `REFUSED_DELAY_S` after all probes have failed.
        """
        left_s = self._began + self._limits.timeout_s - clock.now()
        self._probes.append(asyncio.create_task(self._ask(max(0.001, left_s))))
        refused_until = float("inf")
        while True:
            sign = self._sign_of_life(progress)
            if sign:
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
        """Send one probe. Return its error in words, or "" if the answer shows that the engine is
        alive."""
        try:
            await self._engine.client.probe(limit_s)
        except EngineTimeout:
            return self._silent()
        except EngineRefused as e:
            return "" if e.status == 429 or QUEUE_FULL in e.message else str(e)
        except Exception as e:
            # Any other error, such as a malformed answer, counts as a failed probe.
            return str(e) or type(e).__name__
        return ""

    def _failures(self) -> list[str]:
        """Return the error of each probe so far. A probe that is still open counts
        as unanswered."""
        return [p.result() if p.done() else self._silent() for p in self._probes]

    def _silent(self) -> str:
        return f"no answer in {clock.now() - self._began:.3g} s"

    def _sign_of_life(self, progress: asyncio.Task[Any]) -> str:
        """Describe the sign of life that has arrived during this check, or return "" if
        none has."""
        if any(probe.done() and not probe.result() for probe in self._probes):
            self._engine.answered_probe()
            return "probe answered"
        return "tokens came while it was probed" if progress.done() else ""

    async def _read_first_count(self) -> None:
        """Note how many tokens an external engine has prefilled, for `_prefilling` to compare."""
        if not self._engine.process.processes:
            await asyncio.sleep(min(FIRST_COUNT_S, self._limits.timeout_s / 4))
            self._first_count = await self._count(self._limits.timeout_s)

    async def _prefilling(self) -> str:
        """Describe what an external engine has prefilled during the check, or return ""."""
        if self._first_count is None:
            return ""
        last_count = await self._count(min(LAST_COUNT_S, self._limits.timeout_s))
        return prefills(self._first_count, last_count, len(self._probes))

    async def _count(self, limit_s: float) -> int | None:
        """Return the engine's count of prefilled tokens, or None if it does not report one."""
        try:
            return await self._engine.client.prefilled_tokens(limit_s)
        except (EngineUnreachable, EngineRefused, AnswerInvalid):
            return None

    async def _conclude(self, progress: asyncio.Task[Any]) -> HealthVerdict:
        """Decide whether an engine that has failed all probes is busy or dead, with the stall
        watch's help."""
        check_s = clock.now() - self._began
        readings = await self._pulses.read(self._engine)
        watched = await self._pulses.watched(self._engine, readings)
        prefilling = await self._prefilling()
        # A long prefill may have ended during those waits.
        sign = self._sign_of_life(progress)
        if sign:
            return HealthVerdict(Health.ALIVE, sign)
        silent_s = clock.now() - self._engine.history.progress_mono_s
        overdue = silent_s >= self._limits.pass_s
        computing = prefilling or computes(readings, watched, check_s, pass_overdue=overdue)
        verdict = conclude(self._failures(), silent_s, computing, self._limits)
        return replace(verdict, reason="; ".join([verdict.reason, *positions(readings)]))
