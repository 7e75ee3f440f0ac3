"""The serving role: runs the engines, numbers the policy's versions, and routes requests.

This file connects `serving/service.py` with the session that it belongs to. The process may outlive
its job. A later job then claims it, and it moves its events, heartbeats and versions to that job's
run folder.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import secrets
import signal
import socket
import sys
import time
from typing import TYPE_CHECKING

import aiohttp

from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventLog
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import hangup
from torchtitan_rl_ft.base.host.network import own_address
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.liveness.loop_beats import beating
from torchtitan_rl_ft.base.rpc import server
from torchtitan_rl_ft.base.run_folder import ProcessId, RunFolder, start_count
from torchtitan_rl_ft.base.session_folder import (
    Owner,
    ServingAt,
    SessionBusy,
    SessionFolder,
    SessionUnreadable,
)
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.base.storage.board import BOARD_ENV, Board
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.published import ITEM_BYTES, trained_dtype
from torchtitan_rl_ft.config.derived.routes import uses_engine_routes
from torchtitan_rl_ft.config.derived.session_identity import identify
from torchtitan_rl_ft.config.markers import GROWS_WITH_MODEL
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.planning.concurrency import needs_prefix_cache, peak_load
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.reproducible import is_reproducible
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.job.session import claim_of, kept_after, record_gpus
from torchtitan_rl_ft.models.size import read_dimensions
from torchtitan_rl_ft.reports.otel import export_events
from torchtitan_rl_ft.serving.engines.health_times import HealthTimes
from torchtitan_rl_ft.serving.engines.launch import (
    SGLangCommands,
    check_model_folder,
    has_accelerator,
    interpreter_problem,
)
from torchtitan_rl_ft.serving.engines.pool import PoolFailed
from torchtitan_rl_ft.serving.engines.profiles import EngineProfiles
from torchtitan_rl_ft.serving.engines.records import RecordsCorrupt
from torchtitan_rl_ft.serving.joining.gate import GateUnusable
from torchtitan_rl_ft.serving.lending_routes import LendingRoutes
from torchtitan_rl_ft.serving.policy.server_sets import WeightServersFailed
from torchtitan_rl_ft.serving.policy.versions import VersionsCorrupt
from torchtitan_rl_ft.serving.policy.weight_server import ServerSetup
from torchtitan_rl_ft.serving.profile_routes import ProfileRoutes
from torchtitan_rl_ft.serving.routes import Routes
from torchtitan_rl_ft.serving.service import ServingService
from torchtitan_rl_ft.serving.session.ownership import Claim, NotOwner, Ownership
from torchtitan_rl_ft.serving.session.reaper_process import ReaperProcess
from torchtitan_rl_ft.serving.session.routes import SessionRoutes
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.supervisor.launchers.ray_launcher import RayLauncher
from torchtitan_rl_ft.supervisor.launchers.selection import serving_launcher
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes
from torchtitan_rl_ft.supervisor.sidecar import SidecarFailed
from torchtitan_rl_ft.weights.limits import scaled_s
from torchtitan_rl_ft.weights.manifest import stored_parameters

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

NAME = "serving"

REAPER_WAIT_S = 15.0
GRACE_S = 0.2

SESSION_ERRORS = (NotOwner, SessionBusy, SessionUnreadable)
"""Errors that a restart would hit again, such as a session that another job owns."""

IDLE_CONNECTION_S = 3.0
"""SGLang closes an idle connection after 5 s by default. A request on it at that moment would fail
as if the engine had died, so the client must give the connection up first."""


def main(resolved: Resolved) -> int:
    """Serve until /v1/shutdown, SIGTERM, SIGINT or the session's expiry. Returns the exit code."""
    if not _by_hand():  # it outlives its parent, so it may have started without the mask
        hangup.block()
    sections, folder = resolved.sections, resolved.run_folder
    model_path = model_folder(resolved)
    on_gpus = sections.job.use_gpus if JobPlan.of(sections).on_cluster else has_accelerator()
    model = read_dimensions(model_path)
    commands = SGLangCommands(
        sections.rollout,
        model_path,
        folder,
        on_cpu=not on_gpus,
        forked=sections.recovery.fork_server,
        warm=sections.recovery.warm_engines,
        load=peak_load(resolved),
        needs_prefix_cache=needs_prefix_cache(resolved),
        reproducible=is_reproducible(resolved),
        routes=model is not None and uses_engine_routes(sections, model.experts),
    )
    problem = _problem(sections, commands)
    if problem is not None:
        print(f"torchtitan: error: serving: {problem}", file=sys.stderr)
        return ExitCode.CONFIG
    events = EventLog(
        folder.events, run=folder.path.name, role=NAME, name=NAME, attempt=start_count()
    )
    export_events(events, resolved.sections.otel, folder.secret())
    gc.freeze()  # the imports make up most of a full collection
    try:
        return clock.run(_serve(resolved, commands, events))
    except (
        PoolFailed,
        SidecarFailed,
        VersionsCorrupt,
        RecordsCorrupt,
        GateUnusable,
        *SESSION_ERRORS,
        OSError,
    ) as e:
        ev.emit(events, ev.Fault, cause=str(e), subject=NAME)
        print(f"torchtitan: error: serving: {e}", file=sys.stderr)
        # A new serving role would start the same engines the same way.
        permanent = isinstance(e, (*SESSION_ERRORS, GateUnusable)) or (
            isinstance(e, PoolFailed | SidecarFailed) and e.permanent
        )
        return ExitCode.CONFIG if permanent else ExitCode.FAILED
    finally:
        events.close()


def _problem(sections: Sections, commands: SGLangCommands) -> str | None:
    """Why serving cannot start with this configuration, or None. A node of a cluster checks its own
    interpreter."""
    rollout = sections.rollout
    for group in engine_groups(rollout):
        problem = check_model_folder(commands.model_path(group))
        if problem is not None:
            return f"group {group.name}: {problem}" if rollout.groups else problem
    return None if JobPlan.of(sections).on_cluster else interpreter_problem(rollout, os.environ)


async def _serve(resolved: Resolved, commands: SGLangCommands, events: EventLog) -> int:
    """Take the session, start or adopt its engines, and serve until the role must stop.

    Raises PoolFailed, SidecarFailed, VersionsCorrupt, RecordsCorrupt, GateUnusable, NotOwner,
    SessionBusy, SessionUnreadable, OSError.
    """
    sections, folder = resolved.sections, resolved.run_folder
    stop = asyncio.Event()
    for signum in _stop_signals(resolved):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    session = SessionFolder(identify(resolved).id)
    async with contextlib.AsyncExitStack() as stack:
        await _take(session, stack)
        owner = Owner.from_environment()
        if owner is not None and owner.alive() is False:
            # The next job may be starting. It has found no session, so do not create one.
            print(f"torchtitan: serving: {owner} has died: nothing is started", file=sys.stderr)
            return ExitCode.FAILED
        beats = await stack.enter_async_context(contextlib.AsyncExitStack())
        await beats.enter_async_context(beating(folder.phases, NAME))
        connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=IDLE_CONNECTION_S)
        http = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))
        scaled = with_scaled_limits(resolved)
        setup = server_setup(scaled, session)
        launcher = serving_launcher(resolved, session.places_owner, events)
        service = ServingService(
            scaled.sections.rollout,
            folder,
            events,
            commands,
            http,
            engines_file=session.engines,
            servers=setup,
            parking=ParkingTimes.of(sections.recovery),
            launcher=launcher,
            load=peak_load(resolved),
            needs_prefix_cache=needs_prefix_cache(resolved),
        )
        service.judge_by(HealthTimes.of(resolved))
        ownership = Ownership(session, events, service.admission)
        earlier = await ownership.open(claim(resolved), _this_process(folder), by_hand=_by_hand())

        @stack.push_async_callback
        async def end_session_if_stopped() -> None:
            """After a failure, the supervisor restarts this role, which finds the session again."""
            if stop.is_set() or _by_hand():
                await launcher.release(await launcher.kept())
                ownership.dispose()

        service.versions.continue_above(RunFolder(earlier))
        session.write_secret(folder.secret())
        _record_devices(resolved, session)
        hold_memory(setup, session)
        reaper = ReaperProcess(ownership, events)
        await reaper.open()
        stack.push_async_callback(service.close)
        gate = service.gate
        if gate is not None:
            await stack.enter_async_context(gate.opened(patient=ownership.record.published))
        await service.open(ownership.job_id)
        ownership.on_handover = service.lending.reclaim

        async def serve(claim: Claim) -> None:
            """Switch to a job that has taken the session over, possibly in another run folder."""
            run = RunFolder(claim.owner.run_folder)
            os.environ[BOARD_ENV] = str(Board.of(run.path).path)
            pause.follow(Board.of(run.path))
            await service.versions.move(run)
            service.judge_by(claim.health)
            if isinstance(launcher, RayLauncher):
                launcher.follow(run)
            events.move(run.events, run.path.name)
            await beats.aclose()  # the new job's supervisor watches its own folder
            await beats.enter_async_context(beating(run.phases, NAME))
            await service.begin_job(claim.owner.attempt, claim.parking)
            await service.keep_warm(claim.warm_engines)
            run.register(NAME, url)

        async def dispose() -> None:
            await service.close()
            asyncio.get_running_loop().call_soon(stop.set)

        routes = Routes(service, stop.set, ownership).table()
        routes += LendingRoutes(service, ownership).table()
        routes += ProfileRoutes(EngineProfiles(lambda: service.pool.engines, events)).table()
        routes += SessionRoutes(
            ownership,
            lambda: len(list(service.pool.engines)),
            lambda: service.version,
            serve,
            dispose,
        ).table()
        app = server.make_app(folder.secret(), routes)
        # A long poll outlives its caller, and would otherwise delay the end of every job.
        url, runner = await server.start(app, own_address(), grace_s=GRACE_S)
        stack.push_async_callback(runner.cleanup)
        await ownership.ready(url)
        folder.register(NAME, url)
        stack.callback(lambda: RunFolder(ownership.record.run_folder).unregister(NAME))
        ev.emit(events, ev.Ready, url=url)
        reason = await _until_stopped(service, ownership, reaper, stop)
        if reason:
            ev.emit(events, ev.Session, phase="expire", cause=reason, session=session.id)
            stop.set()
        if gate is not None:
            await gate.end()
    return ExitCode.DONE


def _stop_signals(resolved: Resolved) -> tuple[signal.Signals, ...]:
    """The signals that end the session. `ray job stop` sends SIGTERM to every process of a job. If
    the session is to be kept, that must end only this process; the supervisor ends the rest if it
    wants to."""
    on_ray = resolved.sections.cluster.on_ray
    if on_ray and kept_after(ExitCode.INTERRUPTED, resolved) and not _by_hand():
        return (signal.SIGINT,)
    return signal.SIGTERM, signal.SIGINT


def _record_devices(resolved: Resolved, session: SessionFolder) -> None:
    """Store where the engines run, for the next job and for whoever ends the session."""
    if resolved.sections.cluster.on_ray:
        from torchtitan_rl_ft.supervisor.launchers import ray_cluster

        session.hold_cluster(ray_cluster.address())
    else:
        record_gpus(session)


async def _take(session: SessionFolder, stack: contextlib.AsyncExitStack) -> None:
    """Lock the session while `stack` is open. Waits for a reaper that is cleaning up after an
    earlier role. Raises SessionBusy, SessionUnreadable."""
    end = time.monotonic() + REAPER_WAIT_S
    while True:
        try:
            stack.enter_context(session.serving_lock())
            return
        except SessionBusy:
            record = session.read()
            served = record is not None and record.serving.alive() is not False
            if served or time.monotonic() >= end:
                raise
        await asyncio.sleep(0.1)


def server_setup(resolved: Resolved, session: SessionFolder) -> ServerSetup | None:
    """Return what the weight servers start with, or None if versions come over the file system
    alone."""
    if resolved.sections.rollout.weight_transport != "memory":
        return None
    secret = resolved.run_folder.secret()
    return ServerSetup(
        resolved.sections.weights,
        session.id,
        secret,
        model_folder(resolved),
        lambda: _guardian(session),
        ClusterPlan.read(resolved.run_folder) if JobPlan.of(resolved.sections).on_cluster else None,
    )


def _guardian(session: SessionFolder) -> ProcessId:
    """The owner of the weights' shared memory: the reaper, because it outlives this role."""
    with contextlib.suppress(SessionUnreadable):
        record = session.read()
        if record is not None and record.warden is not None and record.warden.alive():
            return record.warden
    return ProcessId.current()


def hold_memory(setup: ServerSetup | None, session: SessionFolder) -> None:
    """Record the weight servers' shared memory in the session, so that it is removed with the
    session."""
    if setup is not None:
        session.hold_memory(setup.memory)


def _by_hand() -> bool:
    """Whether the role was started with `--role`, and so has no supervisor."""
    return Owner.from_environment() is None


def claim(resolved: Resolved) -> Claim:
    """The claim of this role's job on the session, or of the role itself if it has no job."""
    owner = Owner.from_environment() or Owner.this_process(
        secrets.token_hex(8), resolved.run_folder.path
    )
    return claim_of(resolved, owner)


def _this_process(folder: RunFolder) -> ServingAt:
    me = ProcessId.current()
    log = folder.log_file(NAME, start_count())
    return ServingAt(me.pid, me.start_time, socket.gethostname(), "", str(log))


async def _until_stopped(
    service: ServingService, ownership: Ownership, reaper: ReaperProcess, stop: asyncio.Event
) -> str | None:
    """Return why the session has expired, or None if the role was told to stop.

    Raises PoolFailed, SidecarFailed, OSError, and any internal error of the service.
    """
    try:
        result = await race(
            service.run_until_failed(), reaper.run(), ownership.watch(), stop.wait()
        )
        return result if isinstance(result, str) else None
    except (PoolFailed, WeightServersFailed) as e:
        # A restarted role would have new budgets, and the job would never end.
        never_up = isinstance(e, PoolFailed) and e.never_up
        permanent = isinstance(e, PoolFailed) and e.permanent
        owner = ownership.record.owner
        if owner is not None and not permanent:
            cause = f"{fatal.NOT_NOW if never_up else ''}serving: {e}"
            fatal.declare(RunFolder(owner.run_folder), ExitCode.FAILED, cause)
        raise


def with_scaled_limits(resolved: Resolved) -> Resolved:
    """Return the job as serving runs it, with time limits that grow with the model's size.

    Values that were set stay as they are. The result must not identify a session, which compares
    these keys between jobs.
    """
    largest = stored_parameters(model_folder(resolved)) * ITEM_BYTES[trained_dtype(resolved)]
    for key in load_schema().marked(GROWS_WITH_MODEL):
        if not resolved.is_set(key):
            limit_s = scaled_s(resolved.get(key), largest)
            resolved = resolved.with_choice(key, limit_s, "for the size of the model")
    return resolved
