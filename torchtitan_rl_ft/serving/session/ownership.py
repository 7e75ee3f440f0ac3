"""Session ownership: attach, detach, admission, orphaned trainers and expiry.

One job owns a session at a time. The serving process makes these decisions one after another, and
stores them in session.json.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from torchtitan_rl_ft import __version__
from torchtitan_rl_ft.base.concurrency.changes import Changes
from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.rpc import RouteRefusal
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.session_folder import (
    HostProcess,
    Owner,
    ServingAt,
    SessionFolder,
    SessionRecord,
    Trainer,
    boot_s,
)
from torchtitan_rl_ft.config.derived.session_identity import differences
from torchtitan_rl_ft.serving.engines.health_times import HealthTimes
from torchtitan_rl_ft.serving.session.admission import Admission
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes

FIRST_PUBLISH = "the trainer of the job has not published its policy yet"
NO_OWNER = "the session belongs to no job"
ORPHANS_END_S = 5.0

Liveness = Callable[[HostProcess], bool | None]


class NotOwner(RouteRefusal):
    """The caller does not own the session, or may not take it over."""


@dataclass(frozen=True)
class Claim:
    """A job's request for a session."""

    route = "/v1/attach"
    answer = object

    owner: Owner
    session: str
    rule: str
    frozen: Mapping[str, Any]
    """The settings that must match the session's (see config/derived/session_identity.py)."""

    retain_ttl_s: float
    health: HealthTimes
    parking: ParkingTimes | None = None
    warm_engines: bool = False


def is_alive(of: HostProcess) -> bool | None:
    return of.alive()


def why_not_attached(
    record: SessionRecord | None, claim: Claim, alive: Liveness = is_alive
) -> str | None:
    """Why `claim` may not have the session, or None if it is free and fits.

    An owner keeps the session unless it is known to be dead. A session on another host is never
    taken over, because its engines cannot be adopted or stopped from here.
    """
    if record is None:
        return None
    if record.id != claim.session:
        return f"this is session {record.id}, not {claim.session}"
    end = f"`torchtitan stop {record.id}`"
    if record.by_hand and alive(record.serving) is not False:
        return (
            f"session {record.id} is served by a role that was started by hand (process "
            f"{record.serving.pid} on {record.serving.host}): end it first with {end}"
        )
    owner = record.owner
    if owner is not None and owner.attempt != claim.owner.attempt:
        living = alive(owner)
        if living is None:
            return (
                f"session {record.id} belongs to {owner}, which cannot be checked from this "
                f"host: run {end} there, or set rollout.session_id to another name"
            )
        if living:
            return (
                f"session {record.id} belongs to {owner}, which is alive: wait for its end, end "
                f"it with {end}, or set rollout.session_id to another name"
            )
    if alive(record.serving) is None:
        return (
            f"session {record.id} was served on {record.serving.host}, so its engines cannot be "
            f"checked from this host: run {end} there, or set rollout.session_id to another name"
        )
    if record.release != __version__:
        return (
            f"session {record.id} was started by another release of torchtitan_rl_ft than "
            f"{__version__}, so its engines cannot be reused: end them with {end}. The run is kept"
        )
    changed = differences(record.frozen, claim.frozen)
    if changed:
        return (
            f"session {record.id} was started with another configuration: {'; '.join(changed)}. "
            f"Change it back to reuse the running engines, or end them with {end}"
        )
    return None


class Ownership:
    """The session's state. Use it from one event loop."""

    def __init__(
        self,
        folder: SessionFolder,
        events: EventSink,
        admission: Admission,
        *,
        alive: Liveness = is_alive,
        clock_boot_s: Callable[[], float] = boot_s,
    ) -> None:
        self.folder, self._events, self._admission = folder, events, admission
        self._alive, self._clock_boot_s = alive, clock_boot_s
        self._lock = asyncio.Lock()
        self._changes = Changes()
        self._record: SessionRecord | None = None
        self.on_handover: Callable[[str], Awaitable[None]] | None = None
        """Called with each new owner's job id ("" for none), after the previous owner's trainers
        have exited."""

    @property
    def record(self) -> SessionRecord:
        assert self._record is not None, "not opened"
        return self._record

    # Start ------------------------------------------------------------------------------

    async def open(self, claim: Claim, serving: ServingAt, *, by_hand: bool) -> str:
        """Create the session, or continue it after its serving process died. The caller holds the
        session's lock.

        Returns the session's previous run folder. Raises NotOwner, SessionUnreadable.
        """
        async with self._lock:
            before = self.folder.read()
            asked = claim
            if by_hand and before is not None:  # allowed by hand; engines that differ are ended
                asked = replace(claim, frozen=before.frozen)
            reason = why_not_attached(before, asked, self._alive)
            if reason:
                raise NotOwner(reason)
            record = before or SessionRecord(claim.session, claim.rule, serving)
            record = replace(record, serving=serving, by_hand=by_hand)
            await self._hand_over(record, None if by_hand else claim.owner, claim)
            return before.run_folder if before is not None else claim.owner.run_folder

    async def ready(self, url: str) -> None:
        async with self._lock:
            await self._put(replace(self.record, serving=replace(self.record.serving, url=url)))

    async def set_reaper(self, reaper: ProcessId) -> None:
        async with self._lock:
            await self._put(replace(self.record, warden=reaper))

    # Jobs -------------------------------------------------------------------------------

    async def attach(self, claim: Claim) -> None:
        """Give the session to the job of `claim`. Idempotent. Raises NotOwner."""
        async with self._lock:
            reason = why_not_attached(self.record, claim, self._alive)
            if reason:
                raise NotOwner(reason)
            if self.record.owner == claim.owner:
                return
            await self._hand_over(self.record, claim.owner, claim)

    async def _hand_over(self, record: SessionRecord, owner: Owner | None, claim: Claim) -> None:
        again = record.owner is not None and owner is not None and record.owner == owner
        orphans = [t for t in record.trainers if owner is None or t.attempt != owner.attempt]
        await self._put(
            replace(
                record,
                owner=owner,
                last_attempt=claim.owner.attempt,
                run_folder=claim.owner.run_folder,
                published=again and record.published,
                frozen=dict(claim.frozen),
                retain_ttl_s=claim.retain_ttl_s,
                unowned_since_boot_s=None,
                trainers=tuple(t for t in record.trainers if t not in orphans),
            )
        )
        await self._end(orphans)
        if not again:
            await self._notify_handover()
            ev.emit(
                self._events,
                ev.Session,
                phase="attach",
                cause=f"owned by {claim.owner}",
                session=record.id,
            )

    async def detach(self, job_id: str) -> None:
        """Keep the session without an owner. Idempotent. Raises NotOwner."""
        async with self._lock:
            self.check_own(job_id)
            if self.record.owner is not None:
                await self._disown("its job has detached")

    def check_own(self, job_id: str) -> None:
        """Raises NotOwner unless `job_id` is the owner, or was the last one."""
        if job_id != self.record.last_attempt:
            owner = self.record.owner
            raise NotOwner(f"session {self.record.id} belongs to {owner or 'another, later job'}")

    async def _disown(self, cause: str) -> None:
        trainers = self.record.trainers
        now = self._clock_boot_s()
        await self._put(
            replace(self.record, owner=None, published=False, unowned_since_boot_s=now, trainers=())
        )
        await self._end(trainers)
        await self._notify_handover()
        ev.emit(
            self._events,
            ev.Session,
            phase="detach",
            cause=cause,
            session=self.record.id,
            retain_ttl_s=self.record.retain_ttl_s,
        )

    async def _notify_handover(self) -> None:
        if self.on_handover is not None:
            await self.on_handover(self.job_id)

    @property
    def job_id(self) -> str:
        """The owner's job id, or "" if there is no owner."""
        owner = self.record.owner
        return owner.attempt if owner is not None else ""

    def borrower(self, job_id: str | None) -> str:
        """The job id under which a slot is lent to the caller, whose `job_id` may be None. Raises
        NotOwner if the caller is not the owner, or there is no owner."""
        self.check_publisher(job_id)
        if self.record.owner is None and not self.record.by_hand:
            raise NotOwner(f"session {self.record.id} belongs to no job")
        return self.job_id

    # Trainers ---------------------------------------------------------------------------

    async def register(self, trainer: Trainer) -> None:
        """Raises NotOwner when its job does not own the session."""
        async with self._lock:
            self.check_publisher(trainer.attempt)
            living = [t for t in self.record.trainers if self._alive(t) is not False]
            if trainer not in living:
                await self._put(replace(self.record, trainers=(*living, trainer)))

    async def _end(self, orphans: Iterable[Trainer]) -> None:
        """End trainers that their job has left behind on this host."""
        found = [t for t in orphans if self._alive(t)]
        await process.kill_until_gone([t.id for t in found], clock.real() + ORPHANS_END_S)
        for trainer in found:
            cause = f"ended {trainer.name} (process {trainer.pid}): its job is gone"
            ev.emit(self._events, ev.Warn, cause=cause)

    # Publishing -------------------------------------------------------------------------

    def check_publisher(self, job_id: str | None) -> None:
        """Raise NotOwner if `job_id` is given and is not the owner's job id."""
        owner = self.record.owner
        if job_id is not None and (owner is None or job_id != owner.attempt):
            raise NotOwner(
                f"session {self.record.id} belongs to {owner or 'no job'}, not to the sender's job"
            )

    async def published(self, job_id: str | None) -> None:
        """Open admission after a publish, if its job still owns the session. The job may have lost
        it while the engines were loading."""
        async with self._lock:
            owner = self.record.owner
            if owner is None or job_id not in (None, owner.attempt) or self.record.published:
                return
            await self._put(replace(self.record, published=True))

    @property
    def awaits_publish(self) -> str | None:
        """The id of the job whose first publish admission is waiting for."""
        owner = self.record.owner
        return owner.attempt if owner is not None and not self.record.published else None

    # Expiry -----------------------------------------------------------------------------

    async def watch(self) -> str:
        """Detach an owner that dies. Returns the reason once the session has expired."""
        while True:
            record = self.record
            if record.by_hand:
                await self._changes.wait_until(lambda r=record: self.record is not r, 3600.0)
            elif record.owner is not None:
                await self._watch_owner(record, record.owner)
            else:
                assert record.unowned_since_boot_s is not None
                over_s = record.unowned_since_boot_s + record.retain_ttl_s - self._clock_boot_s()
                if over_s <= 0:
                    return f"no job came back within {record.retain_ttl_s:g} s (retain_ttl)"
                await self._changes.wait_until(lambda r=record: self.record is not r, over_s)

    async def _watch_owner(self, record: SessionRecord, owner: Owner) -> None:
        if self._alive(owner) is None:  # on another host, so it must detach by itself
            await self._changes.wait_until(lambda: self.record is not record, 3600.0)
            return
        await race(
            process.wait_exit(owner.id),
            self._changes.wait_until(lambda: self.record.owner != owner, 3600.0),
        )
        async with self._lock:
            if self.record.owner == owner and not self._alive(owner):
                await self._disown(f"{owner} has died")

    def dispose(self) -> None:
        """Remove the session if all its engines have exited. Otherwise leave that to the reaper."""
        if not self.folder.engine_processes():
            if self.record.warden is not None:
                process.kill(self.record.warden)
            self.folder.remove()

    # Storage ----------------------------------------------------------------------------

    async def _put(self, record: SessionRecord) -> None:
        """Store the record before it takes effect."""
        await asyncio.to_thread(self.folder.write, record)
        self._record = record
        if record.by_hand or record.published:
            self._admission.open()
        else:
            self._admission.close(FIRST_PUBLISH if record.owner is not None else NO_OWNER)
        self._changes.notify()

    def status(self) -> dict[str, Any]:
        record = self.record
        left_s = None
        if record.unowned_since_boot_s is not None:
            gone_s = self._clock_boot_s() - record.unowned_since_boot_s
            left_s = round(max(0.0, record.retain_ttl_s - gone_s), 1)
        return {
            "session": record.id,
            "rule": record.rule,
            "owner": None
            if record.owner is None
            else {
                "attempt": record.owner.attempt,
                "pid": record.owner.pid,
                "host": record.owner.host,
                "run_folder": record.owner.run_folder,
                "alive": self._alive(record.owner),
            },
            "by_hand": record.by_hand,
            "admission": self._admission.closed or "open",
            "retain_ttl_s": record.retain_ttl_s,
            "ttl_left_s": left_s,
            "trainers": [{"name": t.name, "pid": t.pid} for t in record.trainers],
        }
