"""Runs the roles of a job until the driver is done, the job cannot continue, or a signal comes."""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import caller, process
from torchtitan_rl_ft.base.host.log_tail import last_lines
from torchtitan_rl_ft.base.liveness import clock, phase_file
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.base.storage.errors import storage_failure
from torchtitan_rl_ft.config.planning.role_types import RoleKind
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.supervisor.lifecycle import COMPLETE
from torchtitan_rl_ft.supervisor.minimums import Minimums
from torchtitan_rl_ft.supervisor.outcome import JobOutcome
from torchtitan_rl_ft.supervisor.role import Job, Role, StandbyRole
from torchtitan_rl_ft.supervisor.role_spec import RoleSpec
from torchtitan_rl_ft.supervisor.shutdown import ServingSession, Shutdown

CHECK_INTERVAL_S = 0.25
INSPECT_INTERVAL_S = 5.0
EXIT_PAUSE_S = 10.0
"""How long a job that was asked to save and exit waits for its storage."""

LEAVE_S = 1.0
"""How long it waits, after its save, for trainers that are still busy."""

ROLE_GRACE_S = 4.0
"""How long its roles then get to exit. The last upload follows, and the notice is running out."""


def _stopped_by(signum: signal.Signals, outcome: JobOutcome) -> JobOutcome:
    """No scheduler has asked for this exit, so the job does not ask to be requeued."""
    cause = f"stopped by {signum.name}"
    if not outcome.planned:
        cause = outcome.cause if outcome.cause.startswith(cause) else f"{cause}: {outcome.cause}"
    return replace(outcome, exit_code=ExitCode.INTERRUPTED, cause=cause)


class JobSupervisor:
    def __init__(
        self,
        job: Job,
        minimums: Minimums,
        *,
        worker_end_timeout_s: float,
        session: ServingSession | None = None,
        inspect_interval_s: float = INSPECT_INTERVAL_S,
        storage_outcome: Callable[[], JobOutcome | None] = lambda: None,
        spared: Callable[[], set[ProcessId]] = set,
    ) -> None:
        """`worker_end_timeout_s` bounds how long the job may continue after all trainers have
        finished, and how long they may take to save when the job fails. `Shutdown` has `spared`."""
        self.job, self._minimums = job, minimums
        self._worker_end_timeout_s = worker_end_timeout_s
        self._inspect_interval_s, self._storage_outcome = inspect_interval_s, storage_outcome
        # If SIGTERM asks a role for a graceful exit, SIGINT must stop it.
        stop_signal = signal.SIGTERM if job.graceful is None else signal.SIGINT
        self._shutdown = Shutdown(job.folder, session, job.cleanup_timeout_s, stop_signal, spared)
        self._tasks: set[asyncio.Task[None]] = set()
        self._forking: asyncio.Task[None] | None = None
        self._cause_without_hangup: str | None = None

    async def run(self, specs: Sequence[RoleSpec]) -> JobOutcome:
        """Start the roles, wait for the job's end, and stop them. A role's fault never raises."""
        job, loop = self.job, asyncio.get_running_loop()
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            graceful = job.graceful is not None and signum != signal.SIGHUP
            if graceful or signal.getsignal(signum) is not signal.SIG_IGN:  # nohup, background jobs
                loop.add_signal_handler(signum, self._on_signal, signum)
        fatal.clear(job.folder)
        if job.forks is not None:
            forking = self._forking = self.start_task(job.forks.run())
            job.outcome.add_done_callback(lambda _: forking.cancel())
        for spec in specs:
            self.add(spec)
        self.start_task(self._inspect_roles())
        self.start_task(self._end_when_stuck())
        self.start_task(self._end_long_pause())
        outcome = JobOutcome(ExitCode.FAILED, "the supervisor was cancelled")
        try:
            outcome = await job.outcome
            if outcome.exit_code in COMPLETE:
                outcome = await self._let_workers_finish(outcome)
                outcome = self._storage_outcome() or outcome
            elif outcome.exit_code != ExitCode.INTERRUPTED:
                await self._let_workers_save(outcome)
        finally:
            if job.graceful is not None:
                await job.graceful.close()
                if outcome.exit_code == ExitCode.REQUEUE and job.graceful.interrupted:
                    outcome = _stopped_by(signal.SIGINT, outcome)
                elif outcome.exit_code == ExitCode.REQUEUE and job.graceful.only_hung_up:
                    self._cause_without_hangup = outcome.cause
                    outcome = _stopped_by(signal.SIGHUP, outcome)
            outcome = await self._shutdown.run([*job.roles.values()], [*self._tasks], outcome)
            fatal.clear(job.folder)
        return outcome

    async def wait_after_end(self, done: Callable[[], bool], limit_s: float) -> None:
        """Wait after `run`, unless signals ask for haste."""
        if self.job.graceful is not None:
            limit_s = min(limit_s, self.job.graceful.deadline_mono_s - time.monotonic())
        await self._shutdown.grace(done, limit_s, time.monotonic)

    def final_outcome(self, outcome: JobOutcome) -> JobOutcome:
        """Call it last in the event loop. A shutdown's SIGTERM may have followed its SIGHUP only
        during the clean-up or the last upload, and still asks for a requeue."""
        graceful = self.job.graceful
        if graceful is None or not graceful.asked:
            return outcome
        # The loop's end would restore the default action, and the summary is still to come.
        asyncio.get_running_loop().remove_signal_handler(signal.SIGHUP)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        if self._cause_without_hangup is None or graceful.only_hung_up or graceful.interrupted:
            return outcome
        return replace(outcome, exit_code=ExitCode.REQUEUE, cause=self._cause_without_hangup)

    def add(self, spec: RoleSpec) -> Role:
        """Start another role, with a full restart budget."""
        make = StandbyRole if spec.kind is RoleKind.STANDBY else Role
        role = self.job.roles[spec.name] = make(spec, self.job)
        self.start_task(role.run()).add_done_callback(lambda _: role.gone.set())
        return role

    def retry_parked(self) -> list[str]:
        """Start every parked role now. Returns their names."""
        waiting = [r for r in self.job.roles.values() if r.policy.waiting]
        for role in waiting:
            role.policy.retry_now()
        return [r.name for r in waiting]

    def start_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` until the job ends. An error in it ends the job."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_end)
        return task

    def _on_task_end(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            passes = storage_failure(error) and pause.excuses_failure()
            code = ExitCode.REQUEUE if passes else ExitCode.FAILED
            self.job.end(JobOutcome(code, f"supervisor: {type(error).__name__}: {error}"))

    async def _inspect_roles(self) -> None:
        """Record what the roles have started and what it holds, so that all of it is cleaned up."""
        roles = self.job.roles
        while True:
            started = [r.process for r in roles.values() if r.process]
            with process.one_process_table():
                self._shutdown.observe()
                process.reap_adopted([p.id.pid for p in started])
                await asyncio.gather(*(p.inspect() for p in started))
            await asyncio.sleep(self._inspect_interval_s)

    async def _end_when_stuck(self) -> None:
        job, limit_s = self.job, self._worker_end_timeout_s
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if job.outcome.done():
                return
            if pause.cause():
                continue
            job.end_if_fatal()
            idle_exit = job.graceful and job.graceful.asked and not job.graceful.training()
            trained = job.progress.highest_step() > 0  # read second, so that no commit is missed
            if idle_exit and not trained:
                cause = "stopped before its first step: start it again"  # nothing to save
                return job.end(JobOutcome(ExitCode.REQUEUE, cause, planned=True))
            now_s, workers = clock.now(), job.workers
            role = self._minimums.culprit(job.roles.values(), now_s, trained=trained)
            if role:
                role.fail_job()
            if workers and all(now_s - (w.finished_s or now_s) > limit_s for w in workers):
                raise TimeoutError(
                    f"all trainers have finished but the run did not end within {limit_s:g} s"
                )

    async def _end_long_pause(self) -> None:
        """Paused roles can neither save nor answer a signal, so they get no grace period."""
        waited_s = 0.0
        while (outcome := self._storage_outcome()) is None:
            await asyncio.sleep(CHECK_INTERVAL_S)
            asked_by = self.job.graceful.began_by if self.job.graceful else ""
            waited_s = waited_s + CHECK_INTERVAL_S if asked_by and pause.cause() else 0.0
            if waited_s >= EXIT_PAUSE_S:
                return self._abandon_graceful_exit(f"stopped by {asked_by} while the storage fails")
        self._shutdown.hurry = True
        self.job.end(outcome)

    def _on_signal(self, signum: signal.Signals) -> None:
        job = self.job
        if self._saves_on(signum):
            if self._forking is not None:  # no trainer is started any more
                self._forking.cancel()
            self._shutdown.role_grace_s = min(self._shutdown.role_grace_s, ROLE_GRACE_S)
            caller.report(saving=True)
            return
        # A second signal ends the grace period.
        self._shutdown.hurry = job.ending or bool(pause.cause())
        job.end(JobOutcome(ExitCode.INTERRUPTED, f"stopped by {signum.name}"))

    def _saves_on(self, signum: signal.Signals) -> bool:
        """Start the graceful exit, unless this signal must end the job at once."""
        graceful = self.job.graceful
        if graceful is None:
            return False
        if signum == signal.SIGHUP:
            graceful.on_sighup(self._abandon_graceful_exit)
            return True
        if signum == signal.SIGTERM:
            graceful.on_sigterm(self._abandon_graceful_exit)
            return True
        if pause.cause():
            return False
        if not graceful.interrupted:
            with contextlib.suppress(OSError):  # Ctrl-C has also ended the reader of a pipe
                print("torchtitan: saving; press Ctrl-C again to stop at once", file=sys.stderr)
        return graceful.on_sigint(self._abandon_graceful_exit)

    def _abandon_graceful_exit(self, why: str) -> None:
        """The job can still resume from its journal and newest checkpoint, so it is requeued."""
        self._shutdown.hurry = True
        cause = f"{why}: the next start resumes from the newest checkpoint"
        self.job.end(JobOutcome(ExitCode.REQUEUE, cause))

    async def _let_workers_save(self, outcome: JobOutcome) -> None:
        """Groups that have committed a step save it and exit when they see the job's failure."""
        if fatal.declare(self.job.folder, outcome.exit_code, outcome.cause):
            phases = self.job.folder.phases
            ranks = [r.id for r in phase_file.records(phases) if r.settled]

            def saved() -> bool:
                elsewhere = (r.settled for r in phase_file.remote_records(phases))
                return not any(map(process.can_run, ranks)) and not any(elsewhere)

            await self._shutdown.grace(saved, self._worker_end_timeout_s)
            await self._shutdown.grace(lambda: not phase_file.anyone_saves(phases), math.inf)

    async def _let_workers_finish(self, outcome: JobOutcome) -> JobOutcome:
        """Wait for the trainers after the driver's exit. One finished group is enough, because a
        group that was restarting at that moment cannot finish."""
        workers, shutdown = self.job.workers, self._shutdown
        saved = self.job.graceful is not None and outcome.exit_code == ExitCode.REQUEUE
        limit_s = LEAVE_S if saved else shutdown.timeout_s
        await shutdown.grace(lambda: all(w.gone.is_set() for w in workers), limit_s)
        await shutdown.grace(lambda: not pause.cause(), math.inf)  # for the last events
        if saved:
            return outcome
        late = [w for w in workers if w.finished_s is None]
        # A requeued job has already reported which step was saved.
        if len(late) < len(workers) or not workers or outcome.exit_code == ExitCode.REQUEUE:
            return outcome
        logs = [w.log for w in late if w.log is not None]
        cause = "the run is done, but no trainer ended with exit code 0; logs: "
        return JobOutcome(ExitCode.FAILED, cause + ", ".join(map(str, logs)), last_lines(logs[0]))
