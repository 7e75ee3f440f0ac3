"""The restart loop of roles, standbys, engines, sidecars and the session's reaper.

    wait_for_start -> reserve -> launch -> SPAWN -> watch -> (READY) -> EXIT
          ^                                                              |
          +--- back_off: RESTART, or PARK if the restart <---------------+
               budget is used up

Each start creates a new incarnation of the process. A subclass says how to launch an incarnation
and how to watch it. This class emits the events, from which ETTR is computed. If an incarnation
cannot be killed, the subclass calls `fence`, and the next one starts elsewhere or waits.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.host import oom_kills
from torchtitan_rl_ft.host.log_tail import last_lines
from torchtitan_rl_ft.host.process import until_gone
from torchtitan_rl_ft.liveness.error_record import Entry, ErrorRecord
from torchtitan_rl_ft.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.storage import pause
from torchtitan_rl_ft.supervisor.launchers.base import (
    Needs,
    NoRoom,
    Place,
    PlaceLost,
    Process,
    ProcessLauncher,
)
from torchtitan_rl_ft.supervisor.restarts import RestartLimits, RestartPolicy, Retry
from torchtitan_rl_ft.supervisor.stuck import Stuck, in_the_way, named, record

ROOM_RETRY_S = 1.0
ROOM_GRACE_S = 5.0
"""A process is parked after this long without room. Released devices take a moment to be free."""

KERNEL_KILL = "killed by the kernel: out of host memory"
_KILL_DELAYS_S = {-9: 5.0, 137: 15.0}
"""How late the news of a SIGKILL may be, by return code. A launcher first stops its other ranks."""


class SupervisedProcess(ABC):
    """A named process that is restarted when it fails, and parked when it keeps failing.

    `folder` and `limits` are functions because they change when another job takes over a serving
    session. `needs` defaults to one place without devices.
    """

    def __init__(
        self,
        name: str,
        launcher: ProcessLauncher,
        folder: Callable[[], RunFolder],
        events: EventSink,
        limits: Callable[[], RestartLimits],
        needs: Needs | None = None,
    ) -> None:
        self.name, self.launcher = name, launcher
        self._folder, self._events, self._limits = folder, events, limits
        self.needs = needs or Needs(name)
        self.policy = RestartPolicy(limits())
        self.places: list[Place] = []
        self.process: Process | None = None
        """The current incarnation, if there is one."""
        self.log: Path | None = None
        """The log of the current or last incarnation."""
        self.start_number = 0
        """The number of that incarnation among all starts in the run folder."""
        self.starts = 0
        """The number of incarnations that this object has supervised."""
        self.was_ready = False
        self.waits_for_node = False
        self.last_failure = ""
        self._records: dict[Path, ErrorRecord] = {}  # by run folder
        self._blocked = False  # it is parked until a stuck process of this host is gone
        self._held_places: dict[asyncio.Task[None], Stuck] = {}  # on other nodes

    @abstractmethod
    async def launch(self, log: Path) -> Process:
        """Start an incarnation in `self.places`. Raises OSError."""

    @abstractmethod
    async def watch(self, process: Process) -> str:
        """Watch an incarnation until it has ended, call `exited`, and return the reason."""

    async def wait_for_start(self) -> bool:
        """Wait until the next start is due. Return False to end supervision instead.

        An override may `attach` an existing process, which then replaces the start.
        """
        await self.back_off(self.next_retry())
        return True

    @property
    def wanted(self) -> bool:
        """False ends the wait for a place."""
        return True

    @property
    def gpus(self) -> Sequence[str]:
        """Its GPUs on this host. On a cluster, each place has its own."""
        return ()

    def launch_failed(self, error: OSError) -> None:
        self.last_failure = f"cannot be started: {error}"
        self._blame_nodes(self.last_failure)

    def _blame_nodes(self, cause: str) -> None:
        lost = [place for place in self.places if place.lost]
        for place in lost or self.places:
            place.blame(self.name, cause)

    async def run(self) -> None:
        """Keep the process running until `wait_for_start` declines or the task is cancelled."""
        try:
            while self.process is not None or await self.wait_for_start():
                process = self.process or await self.start()
                if process is not None:
                    self.last_failure = await self.watch(process)
                    self.process = None
        finally:
            self.process = None
            if self._held_places:  # a task that is cancelled before it starts releases nothing
                await asyncio.sleep(0)
            held = list(self._held_places)
            for holding in held:
                holding.cancel()
            await self.release_places()
            await asyncio.gather(*held, return_exceptions=True)

    async def release_places(self) -> None:
        """The next start reserves new ones."""
        places, self.places = self.places, []
        await self.launcher.release(places)

    # Incarnations -----------------------------------------------------------------------

    async def start(self) -> Process | None:
        """Start an incarnation now. Returns None if the launch fails."""
        if not await self._reserve():
            return None
        if pause.cause():
            await pause.wait_async()
            if not self.wanted:
                return None
        try:
            process = await pause.patiently_async(self._folder().path / "logs", self._launch_next)
        except OSError as e:
            self.launch_failed(e)
            return None
        self.attach(process)
        self.spawned()
        return process

    async def _launch_next(self) -> Process:
        self.start_number = self._folder().next_start_number(self.name)
        self.log = self._folder().log_file(self.name, self.start_number)
        return await self.launch(self.log)

    async def _reserve(self) -> bool:
        """Keep the last places if they are still good. Otherwise wait for new ones, parked, so that
        a node that joins is used at once. Returns False if the process is no longer wanted."""
        was_parked = self.policy.parked
        if not await self._until_unblocked():
            return False
        if self.places and not await self.launcher.may_reuse(self.places, self.needs):
            await self.release_places()
        began_s = time.monotonic()
        while not self.places:
            try:
                self.places = await self.launcher.reserve(self.needs)
            except NoRoom as e:
                grace_s = max(ROOM_GRACE_S, e.expected_s)
                if not self.waits_for_node and time.monotonic() - began_s >= grace_s:
                    self.waits_for_node = True
                    self.no_room("; ".join([f"waits for a node: {e}", *self._holders()]))
                await self.wait_for_room()
                if not self.wanted:
                    return False
        self.waits_for_node = False
        if self.policy.parked and not was_parked:
            self.unpark()
        return True

    async def wait_for_room(self) -> None:
        """Wait until the next reservation is due."""
        await self.policy.pause(Retry(ROOM_RETRY_S))

    def no_room(self, cause: str) -> None:
        self.park(cause, ROOM_RETRY_S)

    def attach(self, process: Process) -> None:
        """Make `process` the current incarnation."""
        self.process, self.log = process, process.log
        self.starts += 1
        self.policy.at_work = self.policy.blameless = False
        self.launcher.assign(self.places, self.needs)

    def spawned(self, phase: str | None = None) -> None:
        assert self.process is not None
        ev.emit(
            self,
            ev.Spawn,
            phase=phase,
            attempt=self.start_number,
            pid=self.process.id.pid,
            start_time=self.process.id.start_time,
            log=str(self.log),
        )

    def ready(self, url: str, **fields: Any) -> None:
        """Report that the current incarnation answers at `url`."""
        self.was_ready = self.policy.at_work = True
        ev.emit(self, ev.Ready, url=url, **fields)

    async def killed_by_kernel(self, returncode: int | None) -> bool:
        """Whether that has just happened to the current incarnation, or to one of its workers."""
        delay_s = _KILL_DELAYS_S.get(returncode or 0)
        if self.process is None or delay_s is None:
            return False
        remote = [place for place in self.places if place.node]
        ages_s = [] if remote else [oom_kills.seconds_since_last()]
        with contextlib.suppress(PlaceLost, TimeoutError):
            async with asyncio.timeout(1.0):
                ages_s += [await p.call(oom_kills.seconds_since_last) for p in remote]
        uptime_s = time.monotonic() - self.process.started_mono_s
        return any(age_s < min(delay_s, uptime_s) for age_s in ages_s)

    def exited(self, phase: str, cause: str, returncode: int | None, **fields: Any) -> None:
        """Report the end of the current incarnation. `phase` is "fault" unless it was expected."""
        assert self.process is not None
        if phase == "fault":
            if any(place.lost for place in self.places) or not pause.excuses_failure():
                self._blame_nodes(cause)
            if lost := [place for place in self.places if place.lost]:
                self.policy.blameless = True
                silent_s = round(time.monotonic() - lost[0].heard_mono_s, 3)
                fields |= {
                    "lost_node": lost[0].node,
                    "lost_why": lost[0].lost,
                    "silent_s": silent_s,
                }
        elif draining := [place.node for place in self.places if place.draining.is_set()]:
            fields["drained_node"] = draining[0]
        ev.emit(
            self,
            ev.Exit,
            phase=phase,
            cause=cause,
            pid=self.process.id.pid,
            returncode=returncode,
            signal=-returncode if returncode is not None and returncode < 0 else None,
            uptime_s=round(time.monotonic() - self.process.started_mono_s, 3),
            log=str(self.process.log),
            last_lines=last_lines(self.process.log) if phase == "fault" else [],
            **fields,
        )

    # Processes that cannot be killed ----------------------------------------------------

    async def fence(self, survivors: Sequence[ProcessId]) -> None:
        """Report the `survivors` of `Process.end`, and keep the next start off what they hold."""
        if not any(place.node for place in self.places):
            stuck = self.left_here(survivors)
            record(self._folder(), stuck)
            ev.emit(self, ev.Warn, cause=str(stuck))
            return
        for place in self.places:
            with contextlib.suppress(PlaceLost):
                if here := await place.call(until_gone, survivors, 0.0):
                    self._hold(place, Stuck(here, place.gpus, place.node))
        await self.release_places()

    def left_here(self, survivors: Sequence[ProcessId]) -> Stuck:
        """What the survivors hold on this host."""
        return Stuck(survivors, self.gpus)

    def stuck_on(self, gpus: Sequence[str]) -> Stuck | None:
        return in_the_way(self._folder(), self.name, gpus)

    async def _until_unblocked(self) -> bool:
        """Wait, parked, while a stuck process is in the way. Returns False if no longer wanted."""
        try:
            while (stuck := self.stuck_on(self.gpus)) is not None:
                if not self._blocked:
                    self._blocked = True
                    self.no_room(f"cannot start again: {stuck}")
                await self.wait_for_room()
                if not self.wanted:
                    return False
            return True
        finally:
            self._blocked = False

    def _hold(self, place: Place, stuck: Stuck) -> None:
        """Keep `place` reserved while `stuck` lasts, or the cluster would hand out its GPUs."""

        async def hold() -> None:
            try:
                with contextlib.suppress(PlaceLost):
                    await place.call(until_gone, stuck.processes)
            finally:
                await self.launcher.release([place])

        ev.emit(self, ev.Warn, cause=str(stuck))
        self.places = [other for other in self.places if other is not place]
        holding = asyncio.create_task(hold())
        self._held_places[holding] = stuck
        holding.add_done_callback(self._held_places.pop)

    def _holders(self) -> list[str]:
        return [str(stuck) for stuck in self._held_places.values()]

    # Restarts ---------------------------------------------------------------------------

    async def count_conviction(self, cause: str) -> None:
        """Enter in the run's record that an incarnation has ended for wrong results."""
        folder = self._folder().path
        entry = Entry("", "replaced", time.time(), self.name, cause)
        errors = self._records.setdefault(folder, ErrorRecord(folder))
        errors.add(entry)
        with contextlib.suppress(OSError):  # it counts all the same
            await pause.patiently_async(folder, lambda: asyncio.to_thread(errors.sync))
        self.policy.convictions = errors.count(entry)

    def next_retry(self) -> Retry:
        """Charge one start to the restart budget, and decide when it is due."""
        self.policy.limits = self._limits()
        if not self.last_failure:
            self.policy.blameless = True
        retry = self.policy.failed(time.monotonic())
        return replace(retry, reason=f"{retry.reason}; last: {self.last_failure}")

    async def back_off(self, retry: Retry, **fields: Any) -> None:
        """Report the restart or the parking, then sleep until the start is due."""
        if retry.parked:
            self.park(retry.reason + self.on_gpus(), retry.delay_s)
        elif self.last_failure:
            fields.setdefault("attempt", self.starts + 1)
            ev.emit(self, ev.Restart, cause=self.last_failure, delay_s=retry.delay_s, **fields)
        if retry.parked or retry.delay_s:
            await self.policy.pause(retry)

    def park(self, cause: str, delay_s: float | None) -> None:
        self.policy.parked = True
        reasons = {"waits_for_node": self.waits_for_node, "blocked": self._blocked}
        waits: dict[str, Any] = {name: True for name, holds in reasons.items() if holds}
        ev.emit(self, ev.Park, phase="parked", cause=cause, delay_s=delay_s, **waits)

    def unpark(self, phase: str = "recovered") -> None:
        if self.policy.recovered():
            ev.emit(self, ev.Park, phase=phase)

    def on_gpus(self) -> str:
        """The end of a message about repeated failures, which may be a GPU's. Empty on a CPU."""
        where = [f"{named(p.gpus)} of node {p.node}" for p in self.places if p.gpus]
        if self.gpus:
            where.append(named(self.gpus))
        return f"; it ran on {' and '.join(where)}" if where else ""

    def with_log(self, problem: str, n_lines: int = 8) -> str:
        """Append the path and the last lines of the latest log to an error message."""
        if self.log is None:
            return problem
        return "\n    ".join([f"{problem}; log: {self.log}", *last_lines(self.log, n_lines)])

    def emit(self, kind: Kind, **fields: Any) -> None:
        if nodes := [place.node for place in self.places if place.node]:
            fields["nodes"] = nodes
        self._events.emit(kind, subject=self.name, **fields)
