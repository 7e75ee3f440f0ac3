"""The job's side of its serving session: find it, take it over, detach from it or end it.

A session is the serving role with its engines. Engines take minutes to start, so the session can
outlive a job that fails or is preempted, and the next job takes it over. Its record lies outside
the run folder (base/session_folder.py). `serving/session/` is the other side.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import signal
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

from torchtitan_rl_ft.base.exit_codes import ExitCode, Transient, transient_if
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.base.host.storage import mount_of
from torchtitan_rl_ft.base.rpc.client import RoleClient, RoleRefused, RoleUnreachable, call
from torchtitan_rl_ft.base.rpc.serving import STATUS_ROUTE, Detach
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.session_folder import (
    Owner,
    ServingAt,
    SessionBusy,
    SessionFolder,
    SessionRecord,
    SessionUnreadable,
)
from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode, journaling
from torchtitan_rl_ft.config.derived.session_identity import frozen, identify
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.upgrade.events import todays_transport
from torchtitan_rl_ft.serving.engines.health_times import HealthTimes
from torchtitan_rl_ft.serving.engines.records import EngineRecords, RecordsCorrupt
from torchtitan_rl_ft.serving.session.ending import end_engines, is_listening, remove
from torchtitan_rl_ft.serving.session.ownership import Claim, why_not_attached
from torchtitan_rl_ft.supervisor.launchers.remote import Actor
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes
from torchtitan_rl_ft.supervisor.role_spec import RoleSpec

SERVING = "serving"
GPUS_FILE = "gpus.json"

ATTACH_TIMEOUT_S = 10.0
"""A serving role that does not answer within this time is killed and restarted. Its engines keep
running."""

KILL_TIMEOUT_S = 5.0

STOP_SHARE = 0.5
"""The share of the time limit that serving gets to stop its engines by itself."""

_NEVER_KEPT = (ExitCode.DONE, ExitCode.CONFIG, ExitCode.NUMERIC)


def retain_ttl_s(resolved: Resolved) -> float:
    """How long a session without an owner is kept. In a debug mode it ends with its job."""
    rollout = resolved.sections.rollout
    return rollout.retain_ttl if debug_mode(rollout) is DebugMode.NONE else 0.0


def claim_of(resolved: Resolved, owner: Owner) -> Claim:
    """Build a job's request to own its session. Serving compares the keys that it cannot change,
    and applies the others."""
    identity = identify(resolved)
    return Claim(
        owner,
        identity.id,
        identity.rule,
        frozen(resolved),
        retain_ttl_s(resolved),
        HealthTimes.of(resolved),
        ParkingTimes.of(resolved.sections.recovery),
        resolved.sections.recovery.warm_engines,
    )


def kept_after(exit_code: int, resolved: Resolved) -> bool:
    """Whether serving and its engines stay for another job after this exit code."""
    if retain_ttl_s(resolved) <= 0:
        return False
    if exit_code == ExitCode.INTERRUPTED:
        return resolved.sections.rollout.keep_serving
    return exit_code not in _NEVER_KEPT


class SessionCluster(Protocol):
    """What a session needs from `ray_cluster`."""

    def address(self) -> str: ...

    def actors(self, prefix: str) -> list[Actor]: ...


class Session:
    """The serving session of one job, whether it exists yet or not.

    Attributes:
        folder: Where the session's record and locks are.
        owner: This job, as the session knows it.
        serving: The serving role of an earlier job, if this one has taken it over.
    """

    def __init__(self, resolved: Resolved) -> None:
        self._resolved = resolved
        self.folder = SessionFolder(identify(resolved).id)
        self.owner = Owner.this_process(secrets.token_hex(8), resolved.run_folder.path)
        self.serving: ServingAt | None = None

    @property
    def outlives_job(self) -> bool:
        return retain_ttl_s(self._resolved) > 0

    def forget_if_lost(self, cluster: SessionCluster) -> None:
        """Forget an earlier job's session if it was lost with its head or its cluster. Raises
        ConfigError if it runs on another cluster than this job's."""
        record, limit_s = self._record(), self._resolved.sections.rollout.cleanup_timeout
        if record is not None and record.serving.alive() is None:
            asyncio.run(end_if_abandoned(self.folder, limit_s))
        elif self.is_lost(cluster):
            self.discard()

    def _record(self) -> SessionRecord | None:
        """Read the session's record, if it has one. Raises ConfigError if that is unreadable."""
        try:
            return self.folder.read()
        except SessionUnreadable as e:
            raise ConfigError(str(e)) from None

    def is_lost(self, cluster: SessionCluster) -> bool:
        """Whether the session has ended with its head or its cluster. Changes nothing. Raises
        ConfigError if it runs on another cluster than this job's."""
        folder = self.folder
        try:
            record, address = folder.read(), folder.cluster()
        except SessionUnreadable as e:
            raise ConfigError(str(e)) from None
        if record is None or address is None:
            return False
        if record.serving.alive() is None:
            return not asyncio.run(is_listening(urlsplit(record.serving.url).netloc))
        if record.owner is not None and record.owner.alive():
            return False  # `take_over` refuses it
        moved = address != cluster.address()
        if moved and asyncio.run(is_listening(address)):
            raise ConfigError(
                f"session {folder.id} runs on the Ray cluster at {address}, but this job on the "
                f"one at {cluster.address()}: change cluster.address, or end the session with "
                f"`torchtitan stop {folder.id}`"
            )
        return moved or not (record.serving.alive() or self.kept_places(cluster))

    def kept_places(self, cluster: SessionCluster) -> list[Actor]:
        """Return the Ray actors that hold the devices of the session's engines."""
        return cluster.actors(f"{self.folder.places_owner}/")

    def take_over(self) -> None:
        """Attach to an earlier job's session. If its serving role is dead or silent, a new role
        adopts the engines later.

        Raises ConfigError, and changes nothing, if the session has another owner or does not fit.
        """
        record = self._record()
        if record is not None and self._ended_with_its_job(record):
            self.folder.remove()
        record = self.available()
        if record is None:
            return
        claim = claim_of(self._resolved, self.owner)
        if record.serving.alive() and self._attach(record.serving, claim):
            self.serving = record.serving

    def available(self) -> SessionRecord | None:
        """The session that this job would take over, if any. Changes nothing. Raises ConfigError
        if it has another owner or does not fit."""
        record = self._record()
        if record is None or self._ended_with_its_job(record):
            return None
        # Serving makes the binding decision. This check also covers a dead serving role.
        reason = why_not_attached(record, claim_of(self._resolved, self.owner))
        if reason:
            raise ConfigError(transient_if(self._is_left_elsewhere(record), reason))
        require_same_gpus(self.folder)
        return record

    def idle(self) -> SessionRecord | None:
        """The session, if it runs on this host alone and waits for a job."""
        with contextlib.suppress(SessionUnreadable):  # `available` reports it
            record = _of_this_host(self.folder)
            if record and not (record.by_hand or self.folder.cluster()) and self.folder.living():
                return record if record.owner is None or record.owner.alive() is False else None
        return None

    def has_same_gpus(self) -> bool:
        """False if the session was started with other visible GPUs than this job's."""
        return _recorded_gpus(self.folder) in (None, _identities())

    def _is_left_elsewhere(self, record: SessionRecord) -> bool:
        """Whether an earlier job of this run has left the session on another host, where it will
        expire. That job is dead, because this one holds the lock of its run folder."""
        elsewhere = record.serving.alive() is None and not record.by_hand
        return elsewhere and record.run_folder == str(self._resolved.run_folder.path)

    def _ended_with_its_job(self, record: SessionRecord) -> bool:
        """Whether the session was left on another host and has ended: it was not to be kept, or
        its locks are free."""
        if not self._is_left_elsewhere(record):
            return False
        if record.retain_ttl_s <= 0:
            return True
        if self.folder.cluster():  # its engines can outlive their head: see `forget_if_lost`
            return False
        return mount_of(self.folder.path).shows_all_locks and not self.folder.may_be_locked()

    def transport_in_use(self) -> str | None:
        """The weight transport of the session's serving role, or None if none answers."""
        try:
            record = self.folder.read()
        except SessionUnreadable:
            return None
        if record is None or not record.serving.alive():
            return None
        client = client_of(self.folder, record.serving)
        try:
            status = client.get(STATUS_ROUTE, deadline_s=ATTACH_TIMEOUT_S)
            return todays_transport(status.get("transport"))
        except (RoleRefused, RoleUnreachable):
            return None
        finally:
            client.close()

    def discard(self) -> None:
        """End the session, and remove the places, shared memory and files that it has left."""
        with contextlib.suppress(SessionUnreadable):
            asyncio.run(end_session(self.folder, self._resolved.sections.rollout.cleanup_timeout))

    def secret(self) -> str | None:
        """The secret of the serving role that was taken over."""
        return self.folder.secret() if self.serving is not None else None

    def role(self, spec: RoleSpec) -> RoleSpec:
        """Adapt the serving role's `spec` to this session, so that the supervisor adopts a running
        role instead of starting one. Other roles stay as they are."""
        if spec.name != SERVING:
            return spec
        adopt = None
        if self.serving is not None:
            adopt = (self.serving.id, Path(self.serving.log))
        return replace(
            spec, outlives_parent=self.outlives_job, hands_over_children=True, adopt=adopt
        )

    def _attach(self, serving: ServingAt, claim: Claim) -> bool:
        """Ask a living serving role to accept this job as its owner.

        Kills the role and returns False if it does not answer. Raises ConfigError if it refuses.
        """
        client = client_of(self.folder, serving)
        try:
            call(client, claim, ATTACH_TIMEOUT_S)
            return True
        except RoleRefused as e:
            raise ConfigError(str(e)) from None
        except RoleUnreachable:
            asyncio.run(process.stop_alone(serving.id, KILL_TIMEOUT_S))
            return False
        finally:
            client.close()

    def processes(self) -> set[ProcessId]:
        """Serving, the engines, the reaper and their descendants, while this job owns them."""
        try:
            record = self.folder.read()
            if record is None or record.last_attempt != self.owner.attempt:
                return set()
            return living_processes(self.folder)
        except SessionUnreadable:
            return set()

    def may_be_kept(self, exit_code: int) -> bool:
        """Whether the session stays after this exit code. That takes a living serving role, or
        engines on a cluster."""
        if not kept_after(exit_code, self._resolved):
            return False
        with contextlib.suppress(SessionUnreadable):
            record = self.folder.read()
            if record is not None and record.owner == self.owner:
                records = EngineRecords(self.folder.engines)
                return bool(record.serving.alive()) or any(r.node for r in records.read())
        return False

    async def detach(self, limit_s: float) -> None:
        """Leave the session for the next job. Kills a serving role that does not answer.

        Raises RoleRefused, RoleUnreachable.
        """
        record = self.folder.read()
        if record is None or not record.serving.alive():
            return

        def url() -> str | None:
            """It may still be starting, or be exiting because the signal has reached it too."""
            now = self.folder.read()
            if now is None or not now.serving.alive():
                raise RoleUnreachable("serving has exited")
            return now.serving.url or None

        client = RoleClient("serving", url, self.folder.secret() or "")
        try:
            await asyncio.to_thread(
                call, client, Detach(self.owner.attempt, "retain"), 0.9 * limit_s
            )
        except RoleUnreachable:
            # A new role will adopt the engines. Until then the reaper watches them.
            await process.stop_alone(record.serving.id, KILL_TIMEOUT_S)
            raise
        finally:
            client.close()

    async def dispose(self, limit_s: float) -> None:
        """End the session, unless another job has taken it. Raises ConnectionError,
        SessionUnreadable."""
        record = self.folder.read()
        if record is not None and record.last_attempt != self.owner.attempt:
            return
        problem = (await end_session(self.folder, 0.9 * limit_s)).problem
        if problem:
            raise ConnectionError(problem)

    def exit_messages(self) -> list[str]:
        """Messages that tell the user about a kept session."""
        record = self.folder.read()
        if record is None:
            return []
        engines = len(EngineRecords(self.folder.engines).read())
        resumes = self._resolved.sections.recovery.auto_continue_train
        flag = "" if resumes else " with --recovery.auto_continue_train"
        unreplayed = (
            "rollout.journal = false: the batches and prompts of this run cannot be restored, so "
            "the next job resumes from the newest checkpoint alone"
        )
        return [
            f"serving session {self.folder.id} is kept for {record.retain_ttl_s:g} s "
            f"({engines} engines): run the same command{flag} to "
            f"reuse it, or `torchtitan stop {self.folder.id}` to end it",
            *([] if journaling(self._resolved.sections.rollout) else [unreplayed]),
        ]


async def end_if_abandoned(folder: SessionFolder, limit_s: float) -> bool:
    """End the session of another head if that head is dead: neither serving nor the reaper holds
    its lock, and serving's port is closed. Locks alone would not do, because some network file
    systems keep them per host. Raises SessionUnreadable."""
    record = folder.read()
    if record is None or record.serving.alive() is not None or folder.cluster() is None:
        return False
    with contextlib.suppress(SessionBusy), folder.serving_lock(), folder.reaper_lock():
        if not await is_listening(urlsplit(record.serving.url).netloc):
            await end_engines(folder, time.monotonic() + limit_s)
            folder.remove()
            return True
    return False


def living_processes(folder: SessionFolder) -> set[ProcessId]:
    """Return the session's processes on this host, with their descendants. Raises
    SessionUnreadable."""
    record = _of_this_host(folder)
    roots = folder.engine_processes()
    if record is not None:
        roots |= _own_roots(record)
    roots = {p for p in roots if p.alive()}
    return roots.union(process.descendants_of(roots))


def _of_this_host(folder: SessionFolder) -> SessionRecord | None:
    """Read a session's record. Raises SessionUnreadable for a session on another host, whose pids
    mean nothing here."""
    record = folder.read()
    if record is not None and record.serving.alive() is None:
        raise SessionUnreadable(
            f"session {folder.id} runs on host {record.serving.host}; run this command there"
        )
    return record


def _own_roots(record: SessionRecord) -> set[ProcessId]:
    """Return the session's processes that are no engines: serving and the reaper."""
    roots = {record.serving.id} if record.serving.alive() else set()
    return roots | ({record.warden} if record.warden is not None else set())


@dataclass(frozen=True)
class Ended:
    """What `end_session` found alive, and the processes that it could not kill."""

    serving: bool
    engines: int
    left: tuple[ProcessId, ...]
    problem: str | None = None
    """Why places on the cluster may be left."""


async def end_session(folder: SessionFolder, limit_s: float) -> Ended:
    """Stop serving, the engines and the reaper, and remove their files and the session.

    Idempotent. Signals only processes whose pid *and* start time match the records. Raises
    SessionUnreadable, also for a session on another host.
    """
    end = time.monotonic() + limit_s
    record, on_cluster = _of_this_host(folder), folder.cluster() is not None
    serving = record is not None and bool(record.serving.alive())
    engines = 0
    try:
        engines = sum(on_cluster or r.alive for r in EngineRecords(folder.engines).read())
    except RecordsCorrupt:
        # A living role stops its engines and removes the file itself, and Ray lists the places.
        if not (serving or on_cluster):
            raise
    if serving:
        assert record is not None
        await process.stop_alone(record.serving.id, STOP_SHARE * limit_s, signal.SIGTERM)
    roots = _own_roots(record) if record is not None else set()
    left = await process.kill_until_gone(roots, end)
    ended = await end_engines(folder, end)
    left = [*left, *ended.left]
    if not left:
        remove(folder)
    return Ended(serving, 0 if ended.problem else engines, tuple(left), ended.problem)


def client_of(folder: SessionFolder, serving: ServingAt) -> RoleClient:
    """Return a client for a session's serving role, with the session's own secret."""
    secret = folder.secret() or ""
    return RoleClient("serving", lambda: serving.url or None, secret)


def record_gpus(session: SessionFolder) -> None:
    """Store the GPUs among which the session's engines are placed."""
    write_atomic(session.path / GPUS_FILE, json.dumps(_identities()).encode())


def require_same_gpus(session: SessionFolder) -> None:
    """Engines are placed by position, so a job that takes over a session must number the GPUs as
    the session does. It may see more or fewer of them. Raises ConfigError."""
    theirs = _recorded_gpus(session)
    if theirs is None:
        return
    ours = _identities()
    if bool(theirs) != bool(ours) or theirs[: len(ours)] != ours[: len(theirs)]:
        problem = (
            f"serving session {session.id} runs on {', '.join(theirs) or 'the CPU'}, but this job "
            f"sees {', '.join(ours) or 'no GPU'}: list the same GPUs first in "
            f"CUDA_VISIBLE_DEVICES, or end the session with `torchtitan stop {session.id}`"
        )
        # A GPU has a number in place of its UUID if `nvidia-smi` has failed.
        if theirs and ours and theirs[0].isdecimal() != ours[0].isdecimal():
            problem = Transient(f"{problem}. `nvidia-smi` has failed for one of the two jobs")
        raise ConfigError(problem)


def _recorded_gpus(session: SessionFolder) -> list[str] | None:
    """Return what `record_gpus` has stored, or None if that is missing or damaged."""
    try:
        return json.loads((session.path / GPUS_FILE).read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return None


def _identities() -> list[str]:
    """Name the visible GPUs, by UUID where that is known, because a scheduler numbers each
    allocation from 0."""
    return [gpu.uuid or gpu.id for gpu in visible_gpus()]
