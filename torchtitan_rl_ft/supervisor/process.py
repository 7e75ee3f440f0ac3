"""The restart loop that keeps roles, standbys, engines, sidecars and the session's reaper running.

    wait_for_start -> reserve -> launch -> SPAWN -> watch -> (READY) -> EXIT
          ^                                                              |
          +--- back_off: RESTART, or PARK if the restart <---------------+
               budget is used up

Each start creates a new *incarnation* of the process. A subclass of `SupervisedProcess` says how to
launch an incarnation and how to watch it. The base class emits the events, shown in capitals above,
from which the job's effective training time (ETTR) is computed. If an incarnation cannot be killed,
the subclass calls `fence`, and the next incarnation starts elsewhere or waits.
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

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink, Kind
from torchtitan_rl_ft.base.host import oom_kills
from torchtitan_rl_ft.base.host.log_tail import last_lines
from torchtitan_rl_ft.base.host.process import until_gone
from torchtitan_rl_ft.base.liveness.error_record import Entry, ErrorRecord
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder
from torchtitan_rl_ft.base.storage import pause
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
"""How often a process for which no node has free devices asks for them again."""

ROOM_GRACE_S = 5.0
"""A process is reported as parked (left out of the job) after it has found no free devices for this
long. The delay allows for devices that were just released, which take a moment to become free."""

KERNEL_KILL = "killed by the kernel: out of host memory"
_KILL_DELAYS_S = {-9: 5.0, 137: 15.0}
"""For each return code that means SIGKILL, how long after the kill the exit may be noticed. Code
137 comes from a launcher whose rank was killed, and which first stops its other ranks."""


class SupervisedProcess(ABC):
    """A named process that is restarted when it fails, and parked when it keeps failing.

    A *parked* process is left out of the job until a later retry. Subclasses implement `launch` and
    `watch`, and the owner runs `run` as a task.

    Args:
        name: The name in events and log files, such as "trainer-1" or "engine-0".
        launcher: Reserves places and starts processes, on this host or on a cluster.
        folder: Returns the run folder. Like `limits`, it is a function because its value changes
            when another job takes over a serving session.
        events: Receives the events of the process's starts and exits.
        limits: Returns the restart budget.
        needs: The devices that the process needs. By default, it needs a node but no devices.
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
        """The places (devices on a node) that are reserved for the process. They are kept across
        restarts."""
        self.process: Process | None = None
        """The current incarnation, if there is one."""
        self.log: Path | None = None
        """The log of the current or last incarnation."""
        self.start_number = 0
        """The number of the current or last incarnation, among all starts of this name in the run
        folder."""
        self.starts = 0
        """The number of incarnations (started or adopted processes) that this object has
        supervised."""
        self.was_ready = False
        self.waits_for_node = False
        self.last_failure = ""
        self._records: dict[Path, ErrorRecord] = {}
        """For each run folder that this process has worked for, the stored record in which
        `count_conviction` counts wrong results."""
        self._blocked = False
        """Whether the process is parked until an unkillable process on this host, which holds its
        GPUs, locks or ports, is gone."""
        self._held_places: dict[asyncio.Task[None], Stuck] = {}
        """The tasks that keep devices on another node reserved while an unkillable process occupies
        them (see `_hold`)."""

    @abstractmethod
    async def launch(self, log: Path) -> Process:
        """Start a new incarnation in `self.places`, with its output in `log`. Raise OSError if that
        fails."""

    @abstractmethod
    async def watch(self, process: Process) -> str:
        """Watch an incarnation until it has ended, call `exited`, and return the reason."""

    async def wait_for_start(self) -> bool:
        """Wait until the next start is due and return True, or return False to end the supervision.

        An override may `attach` an existing process, which is then supervised in place of a new
        one.
        """
        await self.back_off(self.next_retry())
        return True

    @property
    def wanted(self) -> bool:
        """Whether the process should still be started. An override returns False to abandon a start
        that is waiting for devices or for storage."""
        return True

    @property
    def gpus(self) -> Sequence[str]:
        """The GPUs that the process uses on this host. On a cluster, each of `places` lists its own
        GPUs instead."""
        return ()

    def launch_failed(self, error: OSError) -> None:
        """Record that `launch` has raised `error`, and count that against the process's nodes."""
        self.last_failure = f"cannot be started: {error}"
        self._blame_nodes(self.last_failure)

    def _blame_nodes(self, cause: str) -> None:
        """Count a failure against the nodes that were lost, or against all of the process's nodes
        if none was."""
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
            # Let the tasks that `_hold` has just created start. A task that is cancelled before it
            # has started never runs its `finally`, and would not release its devices.
            if self._held_places:
                await asyncio.sleep(0)
            held = list(self._held_places)
            for holding in held:
                holding.cancel()
            await self.release_places()
            await asyncio.gather(*held, return_exceptions=True)

    async def release_places(self) -> None:
        """Give the process's places (its devices on each node) back to the launcher. The next start
        reserves new ones."""
        places, self.places = self.places, []
        await self.launcher.release(places)

    # Incarnations -----------------------------------------------------------------------

    async def start(self) -> Process | None:
        """Reserve devices and start an incarnation, after any storage pause has ended.

        Returns None if the launch fails, or if the process is no longer `wanted`.
        """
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
        """Make sure that the process has places (devices on nodes) to run in. Return False if it is
        no longer `wanted`.

        The previous places are kept if they are still good. Otherwise this asks for new ones until
        it gets them. After a grace period the process is reported as parked, but it keeps asking,
        so that a node which joins is used at once.
        """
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
        """Sleep until it is time to look again for free devices."""
        await self.policy.pause(Retry(ROOM_RETRY_S))

    def no_room(self, cause: str) -> None:
        """Park the process because the devices, locks or ports that it needs are not free."""
        self.park(cause, ROOM_RETRY_S)

    def attach(self, process: Process) -> None:
        """Make `process` the current incarnation."""
        self.process, self.log = process, process.log
        self.starts += 1
        self.policy.at_work = self.policy.blameless = False
        self.launcher.assign(self.places, self.needs)

    def spawned(self, phase: str | None = None) -> None:
        """Emit the `Spawn` event of the current incarnation."""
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
        """Return whether the kernel's out-of-memory killer has just ended this incarnation or one
        of its workers.

        That is assumed if `returncode` means SIGKILL, and one of its hosts has seen such a kill
        just now.
        """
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
        """Emit the `Exit` event of the current incarnation, and count a fault against its nodes.

        A fault that failing storage may explain does not count against a node, unless that node was
        lost.

        Args:
            phase: "fault", unless the exit was expected.
            cause: Why the incarnation ended, in words.
            returncode: As `subprocess` reports it, or None if it is unknown.
            fields: Further fields of the event.
        """
        assert self.process is not None
        if phase == "fault":
            if any(place.lost for place in self.places) or not pause.excuses_failure():
                self._blame_nodes(cause)
            lost = [place for place in self.places if place.lost]
            if lost:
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
        """Warn of processes that have survived `Process.end`, and keep later starts off the GPUs
        and other resources that they hold.

        On this host, they are recorded in the run folder. On a cluster, their devices stay reserved
        until the processes are gone, and the next incarnation gets other devices.
        """
        if not any(place.node for place in self.places):
            stuck = self.left_here(survivors)
            record(self._folder(), stuck)
            ev.emit(self, ev.Warn, cause=str(stuck))
            return
        for place in self.places:
            with contextlib.suppress(PlaceLost):
                here = await place.call(until_gone, survivors, 0.0)
                if here:
                    self._hold(place, Stuck(here, place.gpus, place.node))
        await self.release_places()

    def left_here(self, survivors: Sequence[ProcessId]) -> Stuck:
        """Describe what the `survivors` hold on this host. By default, that is all GPUs of the
        process."""
        return Stuck(survivors, self.gpus)

    def stuck_on(self, gpus: Sequence[str]) -> Stuck | None:
        """Return the stuck processes that keep this process from starting on `gpus` of this host,
        or None."""
        return in_the_way(self._folder(), self.name, gpus)

    async def _until_unblocked(self) -> bool:
        """Stay parked while an unkillable process holds something that this process needs on this
        host.

        Returns True once nothing is in the way, or False if the process is no longer `wanted`.
        """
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
        """Keep `place` reserved until its stuck processes are gone, so that the cluster does not
        give their GPUs to another role."""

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
        """Record that an incarnation was ended for computing wrong results, and tell the restart
        policy how often that has happened.

        The count is kept in the run folder, so it outlasts a restart of this role and a resume.
        """
        folder = self._folder().path
        entry = Entry("", "replaced", time.time(), self.name, cause)
        errors = self._records.setdefault(folder, ErrorRecord(folder))
        errors.add(entry)
        # If the record cannot be written, the entry still counts in memory.
        with contextlib.suppress(OSError):
            await pause.patiently_async(folder, lambda: asyncio.to_thread(errors.sync))
        self.policy.convictions = errors.count(entry)

    def next_retry(self) -> Retry:
        """Charge one start to the restart budget, and return when that start is due or that the
        process is parked."""
        self.policy.limits = self._limits()
        if not self.last_failure:
            self.policy.blameless = True
        retry = self.policy.failed(time.monotonic())
        return replace(retry, reason=f"{retry.reason}; last: {self.last_failure}")

    async def back_off(self, retry: Retry, **fields: Any) -> None:
        """Emit the `Restart` or `Park` event for `retry`, and sleep until the next start is due."""
        if retry.parked:
            self.park(retry.reason + self.on_gpus(), retry.delay_s)
        elif self.last_failure:
            fields.setdefault("attempt", self.starts + 1)
            ev.emit(self, ev.Restart, cause=self.last_failure, delay_s=retry.delay_s, **fields)
        if retry.parked or retry.delay_s:
            await self.policy.pause(retry)

    def park(self, cause: str, delay_s: float | None) -> None:
        """Mark the process as parked and report that. `delay_s` is the time until its retry, or
        None if it is retried only on request."""
        self.policy.parked = True
        reasons = {"waits_for_node": self.waits_for_node, "blocked": self._blocked}
        waits: dict[str, Any] = {name: True for name, holds in reasons.items() if holds}
        ev.emit(self, ev.Park, phase="parked", cause=cause, delay_s=delay_s, **waits)

    def unpark(self, phase: str = "recovered") -> None:
        """Tell the restart policy that the process works again, and report that if it
        was parked."""
        if self.policy.recovered():
            ev.emit(self, ev.Park, phase=phase)

    def on_gpus(self) -> str:
        """Return a suffix that names the process's GPUs, for a message about repeated failures.

        A faulty GPU may be their cause. The suffix is empty if the process uses no GPU.
        """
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
        """Emit an event with this process as its subject, and with its nodes on a cluster."""
        nodes = [place.node for place in self.places if place.node]
        if nodes:
            fields["nodes"] = nodes
        self._events.emit(kind, subject=self.name, **fields)
