"""Kills processes that exceed the time limit of their phase (see liveness/phase_limits.py).

It runs in the supervisor, or in the launcher of a group that was started by hand. It cannot run
inside a rank, where no Python code runs while the GIL is held. torchft's native heartbeat thread
would keep such a rank in the quorum, and block all other groups.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import signal
import socket
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

from torchtitan_rl_ft.config.loading.limit_order import SHARE
from torchtitan_rl_ft.config.markers import SETS_PACE
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.files import write_atomic
from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.liveness.phase_file import PhaseRecord, mirrored_records, records
from torchtitan_rl_ft.liveness.phase_limits import (
    Observed,
    Overdue,
    PhaseLimits,
    calculate,
    judge,
    limits_of,
)
from torchtitan_rl_ft.liveness.rank_stacks import STACKS_SIGNAL
from torchtitan_rl_ft.liveness.stragglers import Stragglers
from torchtitan_rl_ft.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.storage import pause
from torchtitan_rl_ft.supervisor.launchers.base import Place, PlaceLost

logger = logging.getLogger(__name__)

INTERVAL_S = 0.5

DUMP_S = 1.0
"""The time that a rank gets to dump its stacks before it is killed."""

SAVE_INTERVAL_S = 10.0
"""The shortest time between two writes of the learned limits."""

MIN_SILENCE_S = 30.0
"""A derived limit on silence is at least this long."""


def job_limits(resolved: Resolved) -> PhaseLimits:
    """The job's limits, without the learned ones."""
    recovery = resolved.sections.recovery
    limits = limits_of(recovery, resolved.sections.fault_tolerance)
    if not resolved.is_set("recovery.rank_silence_timeout_s"):  # before others stop waiting
        waits_s = recovery.batch_wait_timeout_s, resolved.sections.fault_tolerance.quorum_timeout_s
        silence_s = min(limits.silence_s, max(MIN_SILENCE_S, SHARE * min(waits_s)))
        limits = dataclasses.replace(limits, silence_s=silence_s)
    return limits


class _Stored(msgspec.Struct):
    layout: dict[str, Any]
    longest_s: dict[str, float]
    counts: dict[str, int]
    stretch: dict[str, float]
    limits_s: dict[str, float] = {}  # derived; written for people to read


class LearnedLimits:
    """Limits learned from the phase durations of all ranks and starts (phases/limits.json)."""

    def __init__(self, path: Path, layout: dict[str, Any], waiting_s: dict[str, float]) -> None:
        """`layout` holds the settings that affect durations. Durations that were stored under other
        settings are ignored."""
        self._path, self._layout, self._waiting_s = path, layout, waiting_s
        self._longest_s: dict[str, float] = {}
        self._counts: dict[str, int] = {}
        self._stretch: dict[str, float] = {}
        self._saved_s = float("-inf")
        self._read()

    @classmethod
    def of(cls, resolved: Resolved) -> LearnedLimits:
        layout = {key: resolved.get(key) for key in load_schema().marked(SETS_PACE)}
        waiting_s = dict(job_limits(resolved).waiting_s)
        return cls(resolved.run_folder.phases / "limits.json", layout, waiting_s)

    def limits_s(self) -> dict[str, float]:
        return calculate(
            self._longest_s, self._counts, waiting=self._waiting_s, stretch=self._stretch
        )

    def observe(self, record: PhaseRecord) -> None:
        for key, seconds in record.longest_s.items():
            self._longest_s[key] = max(seconds, self._longest_s.get(key, 0.0))
            self._counts[key] = max(record.counts.get(key, 0), self._counts.get(key, 0))

    def was_too_short(self, key: str) -> None:
        """Double a learned limit that has killed a rank, so that a phase that has really become
        slower does not kill one rank after another."""
        self._stretch[key] = 2.0 * self._stretch.get(key, 1.0)
        self._saved_s = float("-inf")

    def save(self, now_s: float) -> None:
        """At most every `SAVE_INTERVAL_S`. Raises OSError."""
        if now_s - self._saved_s < SAVE_INTERVAL_S:
            return
        self._saved_s = now_s
        found = _Stored(self._layout, self._longest_s, self._counts, self._stretch, self.limits_s())
        write_atomic(self._path, msgspec.json.format(msgspec.json.encode(found), indent=1))

    def _read(self) -> None:
        try:
            found = msgspec.json.decode(self._path.read_bytes(), type=_Stored)
        except FileNotFoundError:
            return
        except (OSError, msgspec.DecodeError) as e:
            logger.warning("cannot read %s, so phase limits are learned again: %s", self._path, e)
            return
        if found.layout == self._layout:
            self._longest_s, self._counts = found.longest_s, found.counts
            self._stretch = found.stretch


class HangDetector:
    """Polls the phase files of a run's processes on this host, and their copies from other
    nodes."""

    def __init__(
        self,
        folder: RunFolder,
        events: EventSink,
        limits: PhaseLimits,
        *,
        learned: LearnedLimits | None = None,
        only: str | None = None,
        interval_s: float = INTERVAL_S,
        places: Callable[[], Iterable[Place]] = tuple,
    ) -> None:
        """`only` restricts the detector to one group. `places` are the job's places."""
        self._places = places
        self._folder, self._events, self._limits = folder, events, limits
        self._learned, self._only, self._interval_s = learned, only, interval_s
        self._seen: dict[tuple[str, ProcessId], Observed] = {}
        self._stragglers = Stragglers()

    async def run(self) -> None:
        """Poll until cancelled."""
        last_s = time.monotonic()
        while True:
            await asyncio.sleep(self._interval_s)
            now_s = time.monotonic()
            # If this process was stalled itself, do not count that time against the others.
            passed_s, last_s = min(now_s - last_s, 2 * self._interval_s), now_s
            if pause.cause():
                continue
            try:
                await self.look(passed_s)
            except OSError as e:  # a full disk; keep polling
                logger.warning("cannot check the ranks for hangs: %s", e)

    async def look(self, passed_s: float) -> None:
        """Poll once, `passed_s` after the last poll."""
        if self._seen and not self._folder.phases.is_dir():
            cause = f"{self._folder.phases} was removed: hangs go undetected until a role restarts"
            ev.emit(self._events, ev.Warn, cause=cause)
        seen: dict[tuple[str, ProcessId], Observed] = {}
        for record in (*records(self._folder.phases), *mirrored_records(self._folder.phases)):
            if self._only not in (None, record.name):
                continue
            before = self._seen.get(key := (record.host, record.id))
            seen[key] = (before or Observed(record)).seen(record, passed_s if before else 0.0)
        self._seen = seen
        self._learn([o.record for o in seen.values()])
        limits = self.limits()
        overdue = [(o, late) for o in seen.values() if (late := judge(o, limits)) is not None]
        overdue = overdue or list(self._stragglers.overdue(seen.values(), limits, passed_s))
        # Concurrently: the ranks of a group wait for each other, so all of them are late.
        await asyncio.gather(*(self._end(o.record, late) for o, late in overdue))

    def limits(self) -> PhaseLimits:
        if self._learned is None:
            return self._limits
        return dataclasses.replace(self._limits, learned_s=self._learned.limits_s())

    def _learn(self, found: list[PhaseRecord]) -> None:
        if self._learned is not None:
            for record in found:
                if record.rank.isdigit():
                    self._learned.observe(record)
            self._learned.save(time.monotonic())

    async def _end(self, record: PhaseRecord, late: Overdue) -> None:
        ev.emit(
            self._events,
            ev.Fault,
            phase="wedged",
            cause=f"{record.who}: {late.reason}",
            step=record.step,
            subject=record.name,
            rank=record.rank,
            pid=record.pid,
            in_phase=record.phase,
            limit_s=late.limit_s,
            limit_of=late.origin,
        )
        logger.warning("killing %s (process %d): %s", record.who, record.pid, late.reason)
        if late.origin == "learned" and self._learned is not None:
            self._learned.was_too_short(late.key)
        if record.rank.isdigit():  # only ranks handle this signal
            await self._signal(record, STACKS_SIGNAL)
            await asyncio.sleep(DUMP_S)
        await self._signal(record, signal.SIGKILL)

    async def _signal(self, record: PhaseRecord, signum: signal.Signals) -> None:
        there = (p for p in self._places() if p.node == record.host and not p.lost)
        if (place := next(there, None)) is not None:
            with contextlib.suppress(PlaceLost):
                await place.call(process.kill, record.id, signum)
        elif record.host == socket.gethostname():
            process.kill(record.id, signum)
