"""The supervisor role, `torchtitan run`: runs a job's roles, and prints progress and a summary.

    checks that need no lock      cli/dispatch.py, before this module is imported
    download from the mirror      only if that is further on than the folder
    lock the run folder
    the other checks              preflight/startup.py
    upgrade and prepare it        setup.py
    run the roles                 supervisor/job_supervisor.py, beside the hang detector
    last upload, and summary

The supervisor keeps no state of its own that the run folder lacks. So if it is killed, the same
command resumes the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from torchtitan_rl_ft.base.concurrency.tasks import cancel_and_wait
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventLog
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import caller, process
from torchtitan_rl_ft.base.host.forking.client import ForkServer
from torchtitan_rl_ft.base.host.forking.early import EarlyStart
from torchtitan_rl_ft.base.host.forking.server import runs_module
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.base.host.memory import HeldMemory
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe, outlast_readers
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.rpc.client import RoleClient
from torchtitan_rl_ft.base.run_folder import SECRET_ENV, RunFolder
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.base.storage.errors import unless_storage_fails
from torchtitan_rl_ft.config.derived import start_state
from torchtitan_rl_ft.config.derived.evaluation import batches_of
from torchtitan_rl_ft.config.derived.mirror import mirror_of
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.role_types import RoleKind
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import run_lock, user_code
from torchtitan_rl_ft.job import setup as job
from torchtitan_rl_ft.job.mirror.background import BackgroundMirror
from torchtitan_rl_ft.job.mirror.restore import restore
from torchtitan_rl_ft.job.preflight.folder_errors import describe_error
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.job.preflight.startup import admit
from torchtitan_rl_ft.job.preflight.table import Command
from torchtitan_rl_ft.job.resuming import trains_nothing
from torchtitan_rl_ft.job.roles import fork_server
from torchtitan_rl_ft.job.scaling import Scaler
from torchtitan_rl_ft.job.session import SERVING, Session
from torchtitan_rl_ft.job.start_warnings import StartWarnings
from torchtitan_rl_ft.job.upgrade.folder import is_due, upgrade
from torchtitan_rl_ft.reports.alerts.notifier import Notifier
from torchtitan_rl_ft.reports.liveness import SUPERVISOR as NAME
from torchtitan_rl_ft.reports.otel import export_events
from torchtitan_rl_ft.reports.report import summary_of
from torchtitan_rl_ft.reports.reward_curve import save_png
from torchtitan_rl_ft.reports.showing import show
from torchtitan_rl_ft.reports.summary import Summary, render_brief
from torchtitan_rl_ft.supervisor import exits, ray_job
from torchtitan_rl_ft.supervisor.borrowing import BorrowedSlots
from torchtitan_rl_ft.supervisor.devices import TrainerDevices
from torchtitan_rl_ft.supervisor.hang_detector import HangDetector
from torchtitan_rl_ft.supervisor.job_supervisor import JobSupervisor
from torchtitan_rl_ft.supervisor.launchers import selection as launchers
from torchtitan_rl_ft.supervisor.launchers.local import FORK_SERVER_LOGS, LocalLauncher
from torchtitan_rl_ft.supervisor.minimums import Minimums
from torchtitan_rl_ft.supervisor.outcome import JobOutcome
from torchtitan_rl_ft.supervisor.restarts import RestartLimits
from torchtitan_rl_ft.supervisor.role import Job
from torchtitan_rl_ft.supervisor.role_spec import RoleSpec
from torchtitan_rl_ft.supervisor.standby import Standbys
from torchtitan_rl_ft.supervisor.storage_watch import StorageWatch

logger = logging.getLogger(__name__)


def main(
    resolved: Resolved,
    checked: Start | None = None,
    check: Callable[[], Start] | None = None,
    early: EarlyStart | None = None,
) -> int:
    """Run the job to its end, and return the exit code.

    Args:
        checked: The result of the checks that need no lock. None if the storage was failing.
        check: Repeats those checks after the storage has failed, or after a download.
        early: The process that becomes the serving role, if it has been started ahead.

    Raises ConfigError, before anything starts, if the run folder does not allow a start.
    """
    outlast_readers()
    storage = StorageWatch(resolved.run_folder, resolved.sections.recovery.storage_timeout_s)

    def check_again() -> Start:
        return check() if check else Start(resolved, Command.RUN)

    def attempt() -> int:
        """Try one start. `StorageWatch` calls this again if the storage fails meanwhile."""
        nonlocal checked
        start, checked = checked or check_again(), None
        if start.downloads or is_due(resolved.run_folder):
            wait = start.downloads or resolved.sections.recovery.auto_continue_train
            with run_lock.exclusive(resolved.run_folder, wait=wait):
                if start.downloads:
                    restore(start.job)
            # Some values follow from the run, whose last job may have kept its journal locked.
            start = replace(check_again(), downloads=False, code=start.code)
        return _prepare_and_run(start, notifier, storage, early)

    try:
        with Notifier(resolved) as notifier:
            return storage.start_job(attempt, notifier)
    except OSError as e:
        say(f"error: {describe_error(resolved, e)}")
        return ExitCode.FAILED


def _prepare_and_run(
    checked: Start, notifier: Notifier, storage: StorageWatch, early: EarlyStart | None
) -> int:
    """Lock the run folder, make the remaining checks, prepare the folder and run the roles. Raises
    ConfigError, OSError."""
    resolved, warnings = checked.job, checked.warnings
    folder, wait = resolved.run_folder, resolved.sections.recovery.auto_continue_train
    with run_lock.exclusive(folder, wait=wait), contextlib.ExitStack() as stack:
        checked.job = ray_job.settle(resolved)
        code = checked.code if checked.job is resolved else None  # else the files have moved
        admitted = admit(checked, stack)
        if admitted is None:
            return _report_complete(checked.job, notifier)
        resolved = admitted
        upgrade(folder)  # only now, because a job that is refused leaves the run as it was
        session = Session(resolved)
        start = job.prepare(resolved, session, warnings, code)
        specs = [session.role(s) for s in job.role_specs(resolved.sections, folder)]
        if early is not None and start is start_state.JobStart.REATTACH:
            early.close()  # the engines are running
        specs = [replace(s, early=early) if s.name == SERVING else s for s in specs]
        stack.enter_context(user_code.reporting_edits(folder.latest_inputs()))
        exit_code = run_job(resolved, start, specs, session, warnings, notifier, storage)
        # Not in the rollout role, which evaluates again if it is restarted as it ends.
        if exit_code == ExitCode.DONE and not exits.was_drained(folder, session.owner):
            folder.remove_images()
        return exit_code


def _report_complete(resolved: Resolved, notifier: Notifier) -> int:
    """End a job that has nothing to do as if it had just completed its run."""
    notifier.set_outcome(ExitCode.DONE, "complete")
    caller.report(was_complete=True)
    _report(resolved, JobOutcome(ExitCode.DONE, "complete"))
    say(trains_nothing(resolved))
    return ExitCode.DONE


def run_job(
    resolved: Resolved,
    start: start_state.JobStart,
    specs: Sequence[RoleSpec],
    session: Session,
    warnings: StartWarnings,
    notifier: Notifier,
    storage: StorageWatch,
) -> int:
    """Run `specs` in the prepared run folder until the job ends, then print the summary."""
    folder = resolved.run_folder
    start_number = folder.next_start_number(NAME)
    log = _log_to(folder.log_file(NAME, start_number))
    events = EventLog(
        folder.events, run=folder.path.name, role=NAME, name=NAME, attempt=start_number
    )
    try:
        secret = session.secret() or folder.secret(create=True)
        export_events(events, resolved.sections.otel, secret, all_events=folder.events)
        notifier.follow(resolved, events, secret)
        process.adopt_orphans()
        folder.register(NAME, "", start_number)
        phase = "start" if start is start_state.JobStart.FRESH else start.value
        plan, roles = JobPlan.of(resolved.sections), [s.name for s in specs]
        storage.write_earlier_events()
        ev.emit(
            events,
            ev.Run,
            phase=phase,
            roles=roles,
            ranks=plan.ettr_ranks,
            standby_ranks=plan.standby_ranks,
            colocated=plan.colocated,
        )
        caller.report(started=True)
        with storage.watching(events):
            warnings.record(events)
            outcome = asyncio.run(_supervise(resolved, specs, session, events, notifier, storage))
            notifier.set_outcome(outcome.exit_code, outcome.cause)
            caller.report(detail=outcome.detail)
            try:
                ev.emit(
                    events, ev.Run, phase="end", cause=outcome.cause, exit_code=outcome.exit_code
                )
            except OSError as e:  # a full disk; still print the outcome
                say(f"warning: {e}")
    finally:
        folder.unregister(NAME)
        folder.forget_secret()
        events.close()
        logging.getLogger().removeHandler(log)
        with unless_storage_fails():
            log.close()
    _report(resolved, outcome)
    if outcome.kept:
        for line in session.exit_messages():
            say(line)
    return outcome.exit_code


async def _supervise(
    resolved: Resolved,
    specs: Sequence[RoleSpec],
    session: Session,
    events: EventLog,
    notifier: Notifier,
    storage: StorageWatch,
) -> JobOutcome:
    """Run the roles beside the hang detector, the console and the mirror, and return how the job
    has ended.

    The last upload comes after the roles have exited, and may still change the outcome.
    """
    clock.watch()  # not `clock.run`: this loop has to end a pause that lasts too long
    sections, folder = resolved.sections, resolved.run_folder
    plan, recovery = JobPlan.of(sections), sections.recovery
    env = job.role_env(
        folder, {**os.environ, **launchers.head_env(resolved), **storage.env}, session
    )
    held = HeldMemory()  # for memory snapshots
    env |= held.env
    job_id, lender = session.owner.attempt, _lender(resolved)
    nodes = launchers.trainer_cluster(resolved, job_id, session.folder.places_owner, events, lender)
    slots = BorrowedSlots(lender, job_id, plan.trainers.ranks, events) if lender else None
    state = Job(
        folder=folder,
        events=events,
        launcher=LocalLauncher(),
        env=env,
        limits=RestartLimits(
            recovery.role_max_restarts,
            recovery.role_restart_window_s,
            parked_retry_s=recovery.parked_retry_s,
        ),
        cleanup_timeout_s=sections.rollout.cleanup_timeout,
        standbys=Standbys(folder, events, slots),
        devices=TrainerDevices(plan if plan.on_cluster else plan.on_host(visible_gpus())),
        cluster=nodes,
        forks=None if nodes else _fork_server(resolved, specs, env, events),
        graceful=exits.graceful_exit(resolved, env[SECRET_ENV]),
    )
    minimums = Minimums(plan.min_trainers, recovery.below_minimum_timeout_s)
    supervisor = JobSupervisor(
        state,
        minimums,
        worker_end_timeout_s=recovery.batch_wait_timeout_s,
        session=session,
        spared=notifier.processes,
        storage_outcome=lambda: storage.outcome,
    )
    detector = HangDetector(resolved, events, places=state.places)
    mirror = BackgroundMirror(resolved, events, env[SECRET_ENV]) if mirror_of(resolved) else None
    shown = asyncio.create_task(show(resolved, events))
    watching = asyncio.create_task(detector.run())
    try:
        async with Scaler(resolved, supervisor, env[SECRET_ENV]).listening():
            outcome = await supervisor.run(specs)
        if outcome.planned and outcome.exit_code == ExitCode.REQUEUE and not pause.cause():
            reason = exits.reason_of(folder, session.owner)
            outcome = replace(outcome, cause=reason or outcome.cause)
        if mirror:
            outcome = await mirror.finish(outcome, supervisor.wait_after_end)
    finally:
        held.close()
        for task in (shown, watching):
            await cancel_and_wait(task)
    return supervisor.final_outcome(outcome)


def _fork_server(
    resolved: Resolved, specs: Sequence[RoleSpec], env: Mapping[str, str], events: EventLog
) -> ForkServer | None:
    """Return the trainers' fork server, or None if it is turned off or no trainer could use it."""
    folder, name = resolved.run_folder, FORK_SERVER_LOGS
    trainers = [s for s in specs if s.kind is RoleKind.WORKER and runs_module(s.argv)]
    if not (trainers and resolved.sections.recovery.fork_server):
        return None
    return fork_server.client(
        {**env, **trainers[0].env},
        lambda: folder.log_file(name, folder.next_start_number(name)),
        events,
    )


def _lender(resolved: Resolved) -> RoleClient | None:
    """The serving role, if engines give their devices to lost replica groups."""
    if resolved.sections.recovery.standby != "from_rollout":
        return None
    folder = resolved.run_folder
    return RoleClient("serving", lambda: folder.role_url("serving"), folder.secret())


def _report(resolved: Resolved, outcome: JobOutcome) -> None:
    """Print the run's summary, and the cause of any end but success."""
    folder = resolved.run_folder
    with unless_storage_fails():
        summary = summary_of(resolved, f"{outcome.cause} (exit code {outcome.exit_code:d})")
        done = outcome.exit_code == ExitCode.DONE and batches_of(resolved)
        if summary.steps or summary.given_up or done:
            with ignore_broken_pipe():
                for line in render_brief(summary, str(folder.path)):
                    print(line)
            _save_curve(folder, summary)
    if outcome.exit_code != ExitCode.DONE:
        say(outcome.cause if outcome.planned and not outcome.detail else f"error: {outcome.cause}")
        for line in outcome.detail:
            print(f"    {line}", file=sys.stderr, flush=True)


def _save_curve(folder: RunFolder, summary: Summary) -> None:
    """Draw the rewards into `reward.png`. A failure is only a warning."""
    if summary.rewards:
        path = folder.path / "reward.png"
        try:
            save_png(
                path, summary.reward_steps, summary.rewards, folder.path.name, summary.evaluations
            )
        except OSError as e:
            say(f"warning: cannot save the reward curve: {e}")
            return
        with ignore_broken_pipe():
            print(f"{'curve':<11}{path}", flush=True)


class _LogFile(logging.FileHandler):
    def handleError(self, record: logging.LogRecord) -> None:
        """On a full disk, drop the line instead of printing a traceback."""


def _log_to(path: Path) -> logging.Handler:
    """Send this process's log records to a file: the terminal is for progress."""
    path.parent.mkdir(parents=True, exist_ok=True)
    handler = _LogFile(path)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    logging.getLogger().addHandler(handler)
    return handler
