"""Builds, starts and stops the parts of the serving role: engines, versions and sampling."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Container
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.rpc import RouteRefusal
from torchtitan_rl_ft.base.rpc.serving import Usage
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.derived.debug_mode import debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.serving.engines.adoption import Inheritance, highest_held, inherit
from torchtitan_rl_ft.serving.engines.colocation import Colocation
from torchtitan_rl_ft.serving.engines.groups import slot_plans
from torchtitan_rl_ft.serving.engines.health_times import HealthTimes, limits_of
from torchtitan_rl_ft.serving.engines.launch import EngineCommands
from torchtitan_rl_ft.serving.engines.lending import Lending
from torchtitan_rl_ft.serving.engines.lent_slots import FILE_NAME as LENT_SLOTS_FILE
from torchtitan_rl_ft.serving.engines.lent_slots import LentSlots
from torchtitan_rl_ft.serving.engines.pool import EnginePool
from torchtitan_rl_ft.serving.engines.prober import Prober
from torchtitan_rl_ft.serving.engines.records import EngineRecords, end_recorded
from torchtitan_rl_ft.serving.engines.roles import EngineRole
from torchtitan_rl_ft.serving.engines.scaling import DRAIN_WAIT_S, ScaleRefused, Scaling
from torchtitan_rl_ft.serving.engines.scaling import FILE_NAME as SCALE_FILE
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.joining.gate import Gate
from torchtitan_rl_ft.serving.policy.frozen import require_checkpoint
from torchtitan_rl_ft.serving.policy.published import PublishedVersions
from torchtitan_rl_ft.serving.policy.weight_server import ServerSetup
from torchtitan_rl_ft.serving.policy.weight_servers import NodeTransport, WeightServers
from torchtitan_rl_ft.serving.sampling.sampler import Sampler
from torchtitan_rl_ft.serving.session.admission import Admission
from torchtitan_rl_ft.supervisor.launchers.base import ProcessLauncher
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes
from torchtitan_rl_ft.weights.installer import Installer
from torchtitan_rl_ft.weights.transports.disk import DiskTransport


class NoTurns(RouteRefusal):
    """The engines do not take turns with a trainer, so they have no memory to free."""


class ServingService:
    """Owns the engines and the policy versions of one run. Lives in one event loop."""

    def __init__(
        self,
        rollout: RolloutSection,
        folder: RunFolder,
        events: EventSink,
        commands: EngineCommands,
        http: aiohttp.ClientSession,
        *,
        engines_file: Path | None = None,
        servers: ServerSetup | None = None,
        randomness: random.Random | None = None,
        parking: ParkingTimes | None = None,
        launcher: ProcessLauncher | None = None,
        load: int = 0,
        needs_prefix_cache: bool = False,
    ) -> None:
        """Engines are recorded in `engines_file`, by default in the run folder. Without
        weight `servers`, versions can only be published as folders. `load` and
        `needs_prefix_cache` describe the job's requests to workers."""
        self._rollout, self._events, self._commands = rollout, events, commands
        self.admission = Admission()
        self._changes = Changes()
        self._background: list[asyncio.Task[None]] = []
        self._frozen: list[asyncio.Task[None]] = []
        self._closing: asyncio.Task[None] | None = None
        self._records = EngineRecords(engines_file or folder.path / "serving" / "engines.json")
        self._shared = Shared(
            rollout=rollout,
            plans=slot_plans(rollout),
            folder=folder,
            events=events,
            commands=commands,
            http=http,
            installer=self._installer,
            prober=Prober(limits_of(rollout, on_cpu=commands.on_cpu), events),
            records=self._records,
            changes=self._changes,
            parking=parking or ParkingTimes.of(),
            process_launcher=launcher or LocalLauncher(),
        )
        self.pool = EnginePool(self._shared)
        self._colocation = Colocation(self._shared) if rollout.takes_turns else None
        self._scaling = Scaling(self.pool, self._shared, self._records.path.with_name(SCALE_FILE))
        self._lent_slots = LentSlots(self._records.path.with_name(LENT_SLOTS_FILE))
        self.lending = Lending(self.pool.slots, self._shared, self._lent_slots)
        self.weight_servers = WeightServers(servers, self._shared) if servers else None
        self.versions = PublishedVersions(self._shared, self.pool, self.weight_servers)
        self.sampler = Sampler(self.pool, self._shared, randomness)
        self._reported = self.sampler.status()
        self.gate = None
        if rollout.join_address and self.weight_servers is not None:
            self.gate = Gate(self.pool, self.weight_servers, self._shared, load, needs_prefix_cache)

    def _installer(self, slot: int) -> Installer:
        servers, rollout = self.weight_servers, self._rollout
        transport = NodeTransport(servers, slot) if servers else DiskTransport()
        return Installer(transport, rollout.pause_mode, rollout.install_timeout_s)

    # Start and stop ---------------------------------------------------------------------------

    async def open(self, job_id: str = "") -> None:
        """Adopt what an earlier serving role left, and start what is missing. `job_id` is the job
        that owns the session; devices that were lent to another job are taken back. Raises
        RecordsCorrupt, LentSlotsCorrupt."""
        self._scaling.restore(job_id)
        await self.versions.open()
        self._frozen = [
            asyncio.create_task(require_checkpoint(g, self.pool, self._shared))
            for g in engine_groups(self._rollout)
            if not takes_versions(g)
        ]
        lent_slots = self._lent_slots.read()
        found = await self._inherit(lent_slots)
        for part in (self.weight_servers, self._shared.prober):
            if part is not None:
                self._background.append(asyncio.create_task(part.run()))
        self._scaling.finish_removals(record.slot for record, _ in found.rejected)
        held = await highest_held(self._shared.http, found.adopted.values())
        await self.versions.number_above(held)
        if self._colocation is not None:
            self._colocation.open(found.memory_lent)
            self._background.append(asyncio.create_task(self._colocation.run()))
        self.pool.open(found.adopted, lent_slots=lent_slots)
        self._background.append(asyncio.create_task(self.versions.restore()))
        await self.lending.reclaim(job_id)

    async def _inherit(self, lent: Container[int]) -> Inheritance:
        """Adopt the living engines that match the configuration, and stop the others. Places that
        nobody claims are released, which ends their processes."""
        launcher = self._shared.process_launcher
        kept = await launcher.kept()
        if self.weight_servers is not None:
            kept = self.weight_servers.adopt(kept)
        slots = [s.index for s in self.pool.slots if s.role is not EngineRole.EXTERNAL]
        fingerprints = {i: self._shared.commands.fingerprint(i) for i in slots}
        found = inherit(self._records.read(), fingerprints, lent, kept)
        for slot in self.pool.slots:
            slot.places = found.places.get(slot.index, [])
        claimed = [place for slot in self.pool.slots for place in slot.places]
        await launcher.release(place for place in kept if place not in claimed)
        deadline = clock.real() + self._rollout.cleanup_timeout
        ends = (end_recorded(record, deadline) for record, _ in found.rejected)
        for (record, reason), pids in zip(found.rejected, await asyncio.gather(*ends), strict=True):
            cause = f"engine {record.slot} of an earlier serving role cannot be adopted: {reason}"
            ev.emit(self._events, ev.Warn, cause=cause, ended=pids)
        await asyncio.to_thread(self._records.keep, found.adopted.values())
        return found

    async def release(
        self, timeout_s: float, wait_s: float | None = None, claim: str = ""
    ) -> list[int] | None:
        """See `Colocation.release`. Raises NoTurns, ReleaseFailed."""
        if self._colocation is None:
            raise NoTurns(
                'engines free their memory only with rollout.placement = "colocated" and '
                "rollout.offload"
            )
        return await self._colocation.release(timeout_s, wait_s, claim)

    async def scale(self, engines: int | None, gpus: list[int] | None = None) -> dict[str, int]:
        """Set the number of policy engines (None keeps it) and retry everything that is parked.
        Raises ScaleRefused, OSError."""
        if engines is not None:
            await self._scaling.drained(DRAIN_WAIT_S)
        if self._closing is not None:
            raise ScaleRefused("serving is shutting down")
        previous = self._scaling.count
        self._scaling.scale(previous if engines is None else engines, gpus)
        self._retry_parked()
        return {"engines": self._scaling.count, "previous": previous}

    async def begin_job(self, job_id: str, parking: ParkingTimes | None) -> None:
        """A job has attached: it gets its configured number of engines. Raises OSError."""
        self._shared.parking = parking or self._shared.parking
        self._shared.highest_step, self._shared.progress = 0, self._shared.progress + 1
        await self._scaling.drained()
        self._scaling.reset(job_id)
        self._reported = self.sampler.status()
        self._retry_parked()

    def judge_by(self, health: HealthTimes) -> None:
        """Use the health-check settings of a job that has attached."""
        changed = health.applied_to(self._rollout)
        self._rollout = self._shared.rollout = changed
        limits = limits_of(
            changed, on_cpu=self._commands.on_cpu, allowed_stall_s=health.allowed_stall_s
        )
        self._shared.prober.judge_by(limits)

    async def keep_warm(self, warm: bool) -> None:
        """Use `recovery.warm_engines` of a job that has attached, whose plan has counted on it."""
        self._commands.warm = warm
        await asyncio.gather(*(slot.keep_warm() for slot in self.pool.members))

    def _retry_parked(self) -> None:
        self.pool.retry_parked()
        if self.weight_servers is not None:
            self.weight_servers.retry_parked()

    def devices(self, slot: int) -> list[int]:
        """The indices of a slot's accelerators on this node. Empty on a CPU."""
        return self._commands.devices(slot)

    async def close(self) -> None:
        """Stop everything. Concurrent callers all wait for the same shutdown."""
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        for task in self._frozen:
            task.cancel()
        await self.pool.close()
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
        if self.weight_servers is not None:
            await asyncio.to_thread(self.weight_servers.remove_memory)

    async def run_until_failed(self) -> None:
        """Raises PoolFailed, SidecarFailed."""
        failing = asyncio.create_task(self.pool.run_until_failed())
        running = {failing, *self._frozen, *self._background}
        try:
            while True:
                done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    if not task.cancelled():  # `close` cancels them
                        task.result()
        finally:
            failing.cancel()

    # Versions and status --------------------------------------------------------------------

    @property
    def version(self) -> int:
        """The version that engines must serve, or 0 before the first publish."""
        current = self.versions.current
        return current.number if current is not None else 0

    async def wait_version(self, after: int, timeout_s: float) -> dict[str, Any]:
        """The current version, once it is above `after` and served, or at the timeout."""

        def served() -> bool:
            number = self._shared.version
            return number > max(after, 0) and self.pool.answering(number) > 0

        if self._shared.version > max(after, 0) and not served():
            self.pool.take_memory_back()  # the caller sends no request until an engine is back
        await self._changes.wait_until(served, timeout_s)
        current = self.versions.current
        if current is None:
            return {"version": 0, "step": None, "token": None, "serving": 0}
        serving = self.pool.answering(current.number)
        return {"version": current.number, **current.version.to_json(), "serving": serving}

    async def check(self, timeout_s: float, recent_s: float = 0.0) -> dict[str, Any]:
        """Probe all serving engines now. This is the answer of `/v1/check`."""
        if not debug_mode(self._rollout).trains:  # it publishes nothing, but checks for each batch
            self._shared.progress += 1
        checked, retired = await self.pool.check(timeout_s, recent_s)
        return {"checked": checked, "retired": retired}

    def take_usage(self) -> Usage:
        """See `TakeUsage`."""
        before, self._reported = self._reported, self.sampler.status()
        growth = {name: count - before[name] for name, count in self._reported.items()}
        added = sum(slot.plan.ranks for slot in self.pool.members)
        added += sum(engine.plan.ranks for engine in self.pool.joined)
        added -= sum(plan.ranks for plan in slot_plans(self._rollout))
        return msgspec.convert({"added_ranks": added, **growth}, Usage)

    def status(self) -> dict[str, Any]:
        target, current, servers = self.pool.target, self.versions.current, self.weight_servers
        joined = self.gate.status if self.gate is not None else []
        return {
            "version": self.version,
            "step": current.version.step if current is not None else None,
            "proof": target.proof.kind if target is not None else None,
            "dtype": self.versions.dtype,
            "groups": self.pool.groups(),
            "transport": "disk" if servers is None else "memory",
            "relays": [] if servers is None else [server.to_json() for server in servers.all],
            "engines": [slot.to_json() for slot in self.pool.slots] + joined,
            "in_flight": sum(e.in_flight for e in self.pool.engines),
            **self.sampler.status(),
        }
