"""Connects the engines to the stall watch (supervisor/stall_watch.py).

It reads the pulses that an engine's processes write (models/platform/sglang_pulse.py), sets an
engine that stalls aside, marks one that hangs as dead, and tells the prober what the processes of a
silent engine are doing.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness.activity import activity_of
from torchtitan_rl_ft.base.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.base.liveness.stalls import Part, StallLimits
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.storage.polling import read_small
from torchtitan_rl_ft.models.platform.sglang_pulse import FILE_PREFIX, GENERATE
from torchtitan_rl_ft.serving.engines import workers
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.serving.engines.verdict import Readings, schedulers_in_batch
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost
from torchtitan_rl_ft.supervisor.stall_watch import ANSWER_S, StallWatch

SERVER = "server"

MEASURE_S = 10.0
"""How long a health check waits for the stall watch to read a scheduler twice. That takes two
beats, or longer while another engine's node is slow to answer."""

BRIEF_STOP_S = 0.3
"""A profiler may stop a healthy process for up to this long."""


class EnginePulses:
    """Runs the stall watch for the engines of one engine group, which share their
    learned limits."""

    def __init__(self, events: EventSink) -> None:
        self._watch = StallWatch(events, self._call, StallLimits())
        self._events, self._looked = events, Changes()
        self._engines: dict[str, Engine] = {}
        self._titles: dict[Engine, list[dict[ProcessId, str]]] = {}

    async def look(
        self, engines: list[Engine], version: int, allowed_s: float, passed_s: float
    ) -> None:
        """Give the watch the engines' current pulses, and mark at most one hung engine as dead.

        No engine hangs before it has stalled for `allowed_s`.
        """
        self._engines = {engine.name: engine for engine in engines}
        self._titles = {e: titles for e, titles in self._titles.items() if e in engines}
        parts: dict[tuple[str, str], list[PhaseRecord]] = defaultdict(list)
        for records in await asyncio.gather(*map(self._records, engines)):
            # The schedulers of an engine wait for each other, so they form one part. The server and
            # the detokenizer are parts of their own.
            for record in records:
                parts[record.name, record.rank.partition("_")[0]].append(record)
        suspected = [engine.name for engine in engines if _is_suspected(engine)]
        await self._watch.look(parts, version, passed_s, suspected)
        self._looked.notify()
        for part in self._watch.parts.values():
            engine = self._engines[part.records[0].name]
            late = self._watch.overdue(part, allowed_s)
            if late and not engine.dead_reason:
                engine.mark_dead(await self._watch.report(part, part.suspects(), late))
                return

    def set_aside(self, allowed_s: float) -> None:
        """Set aside each engine that the last look found late, if another one serves. Bring back
        those whose stall has ended.

        A prefill or decode engine is never set aside, because its partner waits for it.
        """
        late: dict[Engine, Part] = {}
        for part in self._watch.parts.values():
            engine = self._engines[part.records[0].name]
            # Only work brings an engine back, not a longer patience or a stall that is excused.
            if part.is_late(allowed_s) or (engine.aside and not part.is_well):
                late[engine] = part
        engines = [e for e in self._engines.values() if not (e.dead_reason or e.gone.is_set())]
        another_serves = any(e.state is EngineState.SERVING and e not in late for e in engines)
        were_read = {part.records[0].name for part in self._watch.parts.values()}
        for engine in engines:
            stands_alone = engine.group.role not in ("prefill", "decode")
            if engine.aside and engine not in late and engine.name in were_read:
                phase, cause = "back", f"{engine.name} is back at work"
            elif engine in late and not engine.aside and another_serves and stands_alone:
                record, stall_s = late[engine].suspects()[0], late[engine].stall_s
                why = f"{record.who} has done no work for {stall_s:.1f} s in phase {record.phase}"
                phase, cause = "set_aside", f"{engine.name} is set aside: {why}"
            else:
                continue
            ev.emit(self._events, ev.Note, phase=phase, cause=cause, subject=engine.name)
            engine.set_aside(engine in late)

    async def read(self, engine: Engine) -> Readings:
        """Read the pulse and the kernel's counters of the engine's processes now. Omit those that
        cannot be read in time."""
        found = {}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                for record in await self._records(engine):
                    activity = await _call(engine, record, activity_of, record.id)
                    if activity:
                        found[record.rank] = record, activity
        return found

    async def watched(self, engine: Engine, readings: Readings) -> dict[str, Part]:
        """Return what the stall watch has measured of each process of an engine under a check.

        A check can be shorter than two looks of the watch. If the `readings` show a scheduler in a
        batch, this waits for its measurement, so that a long prefill is not taken for a hang. It
        does not wait for a scheduler that stays stopped, because that computes nothing.
        """
        needed = set(schedulers_in_batch(readings))
        unmeasured = needed - self._watch.processes_of(engine.name).keys()
        needed -= await self._staying_stopped(engine, {t: readings[t] for t in unmeasured})
        await self._looked.wait_until(
            lambda: needed <= self._watch.processes_of(engine.name).keys(), MEASURE_S
        )
        return self._watch.processes_of(engine.name)

    async def _staying_stopped(self, engine: Engine, readings: Readings) -> set[str]:
        """Return the processes that `readings` show as stopped, and that do not run within
        `BRIEF_STOP_S`."""
        ran_s = {title: seen.running_s for title, (_, seen) in readings.items() if seen.stopped}
        if not ran_s:
            return set()
        await asyncio.sleep(BRIEF_STOP_S)
        return {
            title
            for title, (_, seen) in (await self.read(engine)).items()
            # Some kernels report no CPU time, so 0 proves nothing.
            if seen.stopped and 0 < seen.running_s == ran_s.get(title)
        }

    def clear_suspicion(self, engine: Engine) -> None:
        self._watch.clear_suspicion(engine.name)

    async def _records(self, engine: Engine) -> list[PhaseRecord]:
        """Return the pulse of each process of the engine, or an empty list if a node does not
        answer.

        The list of worker processes is cached once the engine is up. Until then, it can still grow.
        """
        found, servers, is_up = [], engine.process.processes, engine.up.is_set()
        with contextlib.suppress(PlaceLost, TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                titles = self._titles.get(engine)
                titles = titles or [await s.place.call(workers.titles, s.id) for s in servers]
                if is_up:
                    self._titles[engine] = titles
                for server, below in zip(servers, titles, strict=True):
                    own = {p: t for p, t in below.items() if t.startswith(workers.WORKER_PREFIX)}
                    members = own | ({server.id: SERVER} if server is servers[0] else {})
                    place = server.place
                    found += await place.call(read_pulses, engine.name, place.node, members)
            return found if is_up else [replace(r, phase="starting") for r in found]
        return []

    async def _call(self, record: PhaseRecord, *call: Any) -> Any:
        return await _call(self._engines[record.name], record, *call)


def positions(readings: Readings) -> Iterator[str]:
    """Describe the processes that are stopped or inside a batch."""
    for title, (record, activity) in readings.items():
        name = "its server" if title == SERVER else workers.WORKER_PREFIX + title
        if activity.stopped:
            yield f"stopped: {name} (pid {record.pid})"
        elif record.phase == GENERATE:
            yield f"{name} is at {record.where}"


async def _call(engine: Engine, record: PhaseRecord, *call: Any) -> Any:
    with contextlib.suppress(PlaceLost):
        return await next(p for p in engine.process.places if p.node == record.host).call(*call)


def _is_suspected(engine: Engine) -> bool:
    is_checked = engine.checking is not None and not engine.checking.done()
    return is_checked or engine.state is EngineState.SUSPECT


def read_pulses(name: str, node: str, titles: Mapping[ProcessId, str]) -> list[PhaseRecord]:
    """Runs on the engine's host. A process without a pulse counts as starting."""
    return [
        PhaseRecord(
            name=name,
            rank=title.removeprefix(workers.WORKER_PREFIX),
            pid=member.pid,
            start_time=member.start_time,
            host=node,
            settled=True,
            **_pulse_of(member.pid),
        )
        for member, title in titles.items()
    ]


def _pulse_of(pid: int) -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError), os.scandir(f"/proc/{pid}/fd") as files:
        for file in files:
            with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                if f"{FILE_PREFIX}{pid}-" in os.readlink(file):
                    return json.loads(read_small(file.path))
    return {"phase": "starting"}
