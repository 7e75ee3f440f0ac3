"""A place on another node and its processes, as the head sees them.

The head polls the place's actor. The answers report exits and measure the offset between the two
clocks. A place whose actor dies or stays silent is *lost*: its processes count as ended and their
epochs are revoked, although they may still be running. A lost place never comes back.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from dataclasses import replace
from pathlib import Path
from signal import Signals
from typing import Any, Protocol

from torchtitan_rl_ft.base.concurrency.tasks import in_background, race, wait_up_to
from torchtitan_rl_ft.base.host import ports
from torchtitan_rl_ft.base.liveness import epochs
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.supervisor.launchers.base import Inspection, PlaceLost, ProcessSpec
from torchtitan_rl_ft.supervisor.launchers.file_sync import PlaceSync
from torchtitan_rl_ft.supervisor.launchers.node_health import NodeHealth
from torchtitan_rl_ft.supervisor.launchers.place_actor import Identity, Start, Status

logger = logging.getLogger(__name__)

SYNC_INTERVAL_S = 0.2
"""Well below the disorder that readers of the event log allow for."""

POLLS_PER_TIMEOUT = 5
PROBE_INTERVAL_S = 2.0
CLOCK_SAMPLES = 64


class Actor(Protocol):
    """The connection to a `PlaceActor`."""

    id: str

    async def call(self, method: str, *args: Any) -> Any:
        """Keeps trying while the actor is unreachable. Raises PlaceLost once it is dead."""
        ...

    def kill(self) -> None:
        """Free the actor's devices."""
        ...


class ClockOffset:
    """The node's monotonic clock minus this host's, from the fastest recent round trip."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=CLOCK_SAMPLES)

    def update(self, sent_s: float, received_s: float, status: Status) -> float:
        travel_s = received_s - sent_s - status.held_s
        self._samples.append((travel_s, status.mono_s - (received_s - travel_s / 2)))
        return min(self._samples)[1]


class RemotePlace:
    def __init__(
        self,
        actor: Actor,
        identity: Identity,
        timeout_s: float,
        health: NodeHealth,
        sync: PlaceSync | None = None,
    ) -> None:
        """With a `sync`, the place runs trainers: its processes get epochs."""
        self.id, self.identity, self.role = actor.id, identity, identity.role
        self.node, self.node_id, self.address = identity.node, identity.node_id, identity.address
        self.gpus: Sequence[str] = identity.shared + identity.gpus
        self.draining = asyncio.Event()
        self.lost: str | None = None
        self._actor, self._timeout_s, self._health, self._sync = actor, timeout_s, health, sync
        self._running: dict[ProcessId, RemoteProcess] = {}
        self._gone = asyncio.Event()
        self.heard_mono_s, self._silent_s = time.monotonic(), 0.0
        in_background(self._watch())

    def blame(self, part: str, cause: str) -> None:
        self._health.blame(self.node, part, cause)

    async def free_ports(self, count: int) -> list[int]:
        return await self.call(ports.free_ports, count, "")

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        return await self.request("call", function, *args)

    async def request(self, method: str, *args: Any) -> Any:
        """Call a method of the actor. Raises PlaceLost."""

        async def fail_when_lost() -> None:
            await self._gone.wait()
            raise PlaceLost(self.lost)

        if self.lost:
            raise PlaceLost(self.lost)
        try:
            return await race(self._actor.call(method, *args), fail_when_lost())
        except PlaceLost as e:
            self._lose(f"node {self.node} was lost: {e}")
            raise PlaceLost(self.lost) from None

    async def start(self, spec: ProcessSpec) -> RemoteProcess:
        """Raises OSError."""
        # Created here, because a node's new file may stay invisible to this host for a while.
        spec.log.parent.mkdir(parents=True, exist_ok=True)
        spec.log.touch()
        epoch, notice = "", None
        if self._sync is not None:
            epoch, notice = epochs.grant(), self._sync.notice()
            spec = replace(spec, env={**spec.env, epochs.EPOCH_ENV: epoch})
        try:
            target = await self.request("start", Start.of(secrets.token_hex(8), spec), notice)
        except BaseException:
            if epoch:
                epochs.revoke(epoch)
            raise
        return self._track(RemoteProcess(self, target, spec.log, time.monotonic(), epoch=epoch))

    async def find(self, target: ProcessId, log: Path) -> RemoteProcess:
        age_s = None
        with contextlib.suppress(PlaceLost):
            age_s = await self.request("age_s", target)
        found = RemoteProcess(self, target, log, time.monotonic() - (age_s or 0.0), adopted=True)
        if age_s is None:
            found.finish(None, self.lost)
            return found
        return self._track(found)

    async def close(self) -> None:
        """End the processes and free the devices. Returns at once if the place is lost."""
        if not self.lost:
            with contextlib.suppress(PlaceLost):
                await self.request("close")
                self._actor.kill()
                self._lose("its place was released")

    def _track(self, process: RemoteProcess) -> RemoteProcess:
        self._running[process.id] = process
        if self.lost:
            process.finish(None, self.lost)
        return process

    # Polling ------------------------------------------------------------------------------

    async def _watch(self) -> None:
        try:
            await race(self._poll(), self._until_silent())
            self._lose(f"node {self.node} was lost: no answer for {self._timeout_s:g} s")
        except PlaceLost:
            return
        except Exception as e:  # such as a full disk on the node
            self._lose(f"node {self.node} has failed: {type(e).__name__}: {e}")
        await discard(self._actor, self.node_id, self._health)

    async def _poll(self) -> None:
        sync, clock = self._sync, ClockOffset()
        wait_s = SYNC_INTERVAL_S if sync else self._timeout_s / POLLS_PER_TIMEOUT
        while True:
            sent_s, notice = time.monotonic(), sync.notice() if sync else None
            status: Status = await self.request("poll", list(self._running), wait_s, notice)
            self.heard_mono_s, self._silent_s = time.monotonic(), 0.0
            offset_s = clock.update(sent_s, self.heard_mono_s, status)
            if sync and status.report:
                with _disk_errors_logged():
                    sync.receive(status.report, offset_s)
            for target, returncode in status.exited.items():
                self._running.pop(target).finish(returncode)

    async def _until_silent(self) -> None:
        """Count ticks instead of reading the clock, so that a stall of this process is not taken
        for the loss of every node."""
        tick_s = self._timeout_s / POLLS_PER_TIMEOUT / 2
        while self._silent_s < self._timeout_s:
            await asyncio.sleep(tick_s)
            self._silent_s += tick_s

    def _lose(self, why: str) -> None:
        if self.lost:
            return
        self.lost = why
        self._gone.set()
        for process in self._running.values():
            process.finish(None, why)
        if self._sync is not None:
            with _disk_errors_logged():
                self._sync.close()


async def discard(actor: Actor, node_id: str, health: NodeHealth) -> None:
    """End a silent actor as soon as it answers again, and start nothing on its node until then.
    Ray takes a silent node for alive for about a minute."""
    try:
        with contextlib.suppress(PlaceLost), health.silent(node_id):
            await race(actor.call("close"), _probe(actor))
    finally:  # also when this process ends first
        actor.kill()


async def _probe(actor: Actor) -> None:
    """A partition can leave the connection half open. Only a new request reveals that, and Ray
    then repeats the pending ones."""
    while True:
        await asyncio.sleep(PROBE_INTERVAL_S)
        await wait_up_to(actor.call("identify"), PROBE_INTERVAL_S)


@contextlib.contextmanager
def _disk_errors_logged() -> Generator[None]:
    """A full disk on the head must not stop the polling."""
    try:
        yield
    except OSError as e:
        logger.warning("cannot write a node's report to the run folder: %s", e)


class RemoteProcess:
    def __init__(
        self,
        place: RemotePlace,
        target: ProcessId,
        log: Path,
        started_mono_s: float,
        *,
        adopted: bool = False,
        epoch: str = "",
    ) -> None:
        self.place, self.id, self.log = place, target, log
        self.started_mono_s, self.adopted = started_mono_s, adopted
        self.returncode: int | None = None
        self.lost: str | None = None
        self._epoch, self._ended = epoch, asyncio.Event()

    @property
    def ended(self) -> bool:
        return self._ended.is_set()

    def finish(self, returncode: int | None, lost: str | None = None) -> None:
        """Revoke the epoch before anybody can learn of the end and start a replacement."""
        if self._epoch:
            epochs.revoke(self._epoch)
        self.returncode, self.lost = returncode, lost
        self._ended.set()

    async def wait(self) -> int | None:
        await self._ended.wait()
        return self.returncode

    def resume(self) -> None:
        in_background(self._request(None, "resume"))

    def signal(self, signum: Signals) -> None:
        in_background(self._request(None, "signal", signum))

    async def inspect(self) -> Inspection:
        return await self._request(Inspection(frozenset(), frozenset()), "inspect")

    async def end(self, timeout_s: float) -> list[ProcessId]:
        survivors = await self._request([], "end", timeout_s)
        if not survivors:
            await self.wait()
        return survivors

    async def _request(self, if_lost: Any, method: str, *args: Any) -> Any:
        try:
            return await self.place.request(method, self.id, *args)
        except PlaceLost:
            return if_lost
