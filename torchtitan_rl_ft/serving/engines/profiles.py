"""Starts and stops the profilers of all engines.

    FOLDER/engine-<slot>-<pid>/<engine>-TP-<rank>.trace.json.gz     (Chrome trace)

An engine's folder also records that its profiler was started, even across a restart of serving.
This matters because SGLang refuses to start a profile twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path

from torchtitan_rl_ft.base.concurrency.repeats import Once
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.serving.engines.client import EngineRefused, EngineUnreachable
from torchtitan_rl_ft.serving.engines.engine import Engine

TRACES = "*.trace.json.gz"
STOP_TIMEOUT_S = 120.0
"""The engine generates nothing while it writes its trace."""

START_TIMEOUT_S = 30.0


class EngineProfiles:
    """Skips external engines, which would write to their own disks."""

    def __init__(self, engines: Callable[[], Iterable[Engine]], events: EventSink) -> None:
        self._engines, self._events = engines, events
        self._asking = asyncio.Lock()
        self._once = Once()

    async def start(self, folder: Path) -> list[int]:
        """Start profiling the engines that are up and not profiled yet, and return their slots.
        Call it again to include engines that came up later."""
        async with self._asking:
            return await self._all(folder, self._start, began=False)

    async def stop(self, folder: Path) -> list[int]:
        """Write the traces, and return the slots that did."""
        async with self._asking:
            return await self._all(folder, self._stop, began=True)

    async def _all(
        self, folder: Path, act: Callable[[Engine, Path], Awaitable[None]], *, began: bool
    ) -> list[int]:
        chosen = [(e, path) for e, path in self._trace_folders(folder) if path.exists() == began]
        done = await asyncio.gather(*(self._call(act, e, path) for e, path in chosen))
        return sorted(e.slot for (e, _), fine in zip(chosen, done, strict=True) if fine)

    def _trace_folders(self, folder: Path) -> Iterator[tuple[Engine, Path]]:
        for engine in self._engines():
            if engine.live and engine.process.processes:
                trace_folder = folder / f"{engine.name}-{engine.process.id.pid}"
                if not any(trace_folder.glob(TRACES)):
                    yield engine, trace_folder

    async def _call(
        self, act: Callable[[Engine, Path], Awaitable[None]], engine: Engine, trace_folder: Path
    ) -> bool:
        """The lock keeps probes away, because an engine does not answer while it writes a trace."""
        try:
            async with engine.lock:
                await act(engine, trace_folder)
        except (EngineUnreachable, EngineRefused, OSError) as e:
            if self._once.first(trace_folder):  # asked again at each step
                cause = f"{engine.name} is not profiled, but keeps serving: {e}"
                ev.emit(self._events, ev.Warn, cause=cause, subject=engine.name)
            return False
        return True

    async def _start(self, engine: Engine, trace_folder: Path) -> None:
        trace_folder.mkdir(parents=True)
        await engine.client.start_profile(str(trace_folder), engine.name, START_TIMEOUT_S)

    async def _stop(self, engine: Engine, trace_folder: Path) -> None:
        await engine.client.stop_profile(STOP_TIMEOUT_S)
