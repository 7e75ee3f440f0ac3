"""The roles of a job as supervised processes. `lifecycle.py` decides what each exit means."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.exit_codes import SECOND_OPINION, ExitCode, MemoryExit
from torchtitan_rl_ft.base.host.forking.client import ForkServer
from torchtitan_rl_ft.base.host.log_tail import last_lines
from torchtitan_rl_ft.base.host.process import until_gone
from torchtitan_rl_ft.base.liveness import clock, phase_file
from torchtitan_rl_ft.base.liveness.device_claims import revoke_claims
from torchtitan_rl_ft.base.run_folder import SAVE_STEPS_ENV, START_NUMBER_ENV, ProcessId, RunFolder
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.base.storage.errors import unless_storage_fails
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.supervisor.borrowing import EngineDevices
from torchtitan_rl_ft.supervisor.devices import TrainerDevices
from torchtitan_rl_ft.supervisor.escalation import Rung
from torchtitan_rl_ft.supervisor.exits import GracefulExit
from torchtitan_rl_ft.supervisor.launchers.base import (
    Needs,
    Place,
    Preload,
    Process,
    ProcessLauncher,
    ProcessSpec,
    how_it_ended,
)
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher
from torchtitan_rl_ft.supervisor.launchers.spanning import SpanningProcess
from torchtitan_rl_ft.supervisor.lifecycle import (
    COMPLETE,
    Action,
    ExitVerdict,
    RoleKind,
    after_exit,
    rung_of,
)
from torchtitan_rl_ft.supervisor.outcome import JobOutcome
from torchtitan_rl_ft.supervisor.process import KERNEL_KILL, ROOM_RETRY_S, SupervisedProcess
from torchtitan_rl_ft.supervisor.progress import FirstCommit, RunProgress
from torchtitan_rl_ft.supervisor.restarts import RestartLimits, Retry
from torchtitan_rl_ft.supervisor.role_spec import RoleSpec
from torchtitan_rl_ft.supervisor.standby import Standbys
from torchtitan_rl_ft.supervisor.stuck import Stuck, named
from torchtitan_rl_ft.supervisor.user_workers import end_workers
from torchtitan_rl_ft.task.plugins.workers import finding

EXIT_PHASES = {
    Action.FINISHED: "finished",
    Action.DONE: "finished",
    Action.STOPPED: "stopped",
    Action.MOVE: "stopped",
}
"""The `phase` of the EXIT event. It is "fault" for all other actions."""

DOUBT = "a new process must check an implausible gradient"

MAX_CHANGES = 24
"""Free restarts within one step. No micro-batch can be halved this often."""

FAILURES_TO_MOVE = 2
"""A replica group tries free GPUs of its host after failing this often without a new step."""


@dataclass(frozen=True)
class Cluster:
    """Starts replica groups and standbys on other nodes."""

    launcher: ProcessLauncher
    needs: Needs
    engine_devices: EngineDevices | None = None
    """Set if a replica group without room takes the devices of engines."""

    preload: Preload | None = None


@dataclass(kw_only=True)
class Job:
    """The settings and state that the roles of one job share. Create it in the event loop."""

    folder: RunFolder
    events: EventSink
    launcher: ProcessLauncher
    env: Mapping[str, str]
    limits: RestartLimits
    cleanup_timeout_s: float
    standbys: Standbys
    devices: TrainerDevices
    graceful: GracefulExit | None = None
    """Handles SIGTERM. Without it, SIGTERM ends the job at once."""

    cluster: Cluster | None = None
    forks: ForkServer | None = None
    """Starts replica groups and standbys on this host."""

    roles: dict[str, Role] = field(default_factory=dict)
    outcome: asyncio.Future[JobOutcome] = field(default_factory=asyncio.Future)

    def __post_init__(self) -> None:
        self.progress = RunProgress(self.folder.events, lambda: bool(self.workers))

    @property
    def workers(self) -> list[Role]:
        return [r for r in self.roles.values() if r.kind is RoleKind.WORKER]

    @property
    def ending(self) -> bool:
        return self.outcome.done() or (self.graceful is not None and self.graceful.asked)

    def places(self) -> list[Place]:
        return [place for role in self.roles.values() for place in role.places]

    def end(self, outcome: JobOutcome) -> None:
        """End the job. The first outcome wins."""
        if not self.outcome.done():
            self.outcome.set_result(outcome)
        for role in self.roles.values():
            role.policy.retry_now()  # wake it, so that it sees the end

    def end_if_fatal(self) -> None:
        if not self.outcome.done() and (found := fatal.declared(self.folder)) is not None:
            cause, *detail = found.cause.splitlines()
            self.end(JobOutcome(found.exit_code, cause, detail))
            ev.emit(self.events, ev.Escalate, phase=Rung.JOB, cause=cause)


class Role(SupervisedProcess):
    def __init__(self, spec: RoleSpec, job: Job) -> None:
        launcher, needs = job.launcher, None
        trains = self._trains = spec.kind in (RoleKind.WORKER, RoleKind.STANDBY)
        self._forks = job.forks if trains else None
        self._preload = job.cluster.preload if trains and job.cluster else None
        if trains and job.cluster is not None:
            launcher, needs = job.cluster.launcher, replace(job.cluster.needs, role=spec.name)
        elif self._forks is not None:
            launcher = LocalLauncher(self._forks)
        elif spec.early is not None:
            launcher = LocalLauncher(early=spec.early)
        super().__init__(
            spec.name, launcher, lambda: job.folder, job.events, lambda: job.limits, needs
        )
        self.spec, self.kind, self._job = spec, spec.kind, job
        if not self.kind.optional:
            self.policy.progress = job.progress.highest_step
        self._verdict: ExitVerdict | None = None  # of the last exit
        self._failures_on_gpus = 0  # since it got them, or took part in a new step
        self._looked_s = 0.0  # for idle GPUs
        self._borrowed_gpus: list[str] = []  # an engine's, on which a promoted standby runs
        self.finished_s: float | None = None
        """When it completed its part or left at a step boundary."""
        self.failure: tuple[float, JobOutcome] | None = None
        """When it last failed, and the job's outcome if that failure ends the job."""
        self.leaving = False
        """Removed by `torchtitan scale`, so it is not restarted."""
        self.displaced = False
        """A standby that was killed because its group has left their GPUs."""
        self.gone = asyncio.Event()
        """Set once it has ended and will not be restarted."""

    @property
    def wanted(self) -> bool:
        """A job that saves and exits restarts only its driver, which has the ledger."""
        if self.kind is RoleKind.DRIVER:
            return not self._job.outcome.done()
        return not (self._job.ending or self.leaving)

    @property
    def on_draining_node(self) -> bool:
        return any(place.draining.is_set() for place in self.places)

    @property
    def gpus(self) -> Sequence[str]:
        return self._borrowed_gpus or self._job.devices.of(self.name)

    def fail_job(self) -> None:
        """End the job with this role's last failure."""
        assert self.failure is not None
        _, outcome = self.failure
        self._job.end(outcome)
        ev.emit(self, ev.Escalate, phase=Rung.JOB, cause=outcome.cause)

    async def wait_for_start(self) -> bool:
        verdict = self._verdict
        if verdict is None:
            if self.wanted and self.spec.adopt is not None:
                self.attach(await self.launcher.find(*self.spec.adopt))
                self.start_number = self._job.folder.next_start_number(self.name) - 1
                self.spawned("adopted")
            return self.wanted
        if verdict.action not in (Action.RESTART, Action.MOVE, Action.PARK):
            return False
        await pause.wait_async()
        if verdict.action is not Action.PARK and await self._promote_standby():
            return True
        delay_s = verdict.delay_s
        if verdict.action is Action.PARK and self.wanted:
            parked = self.back_off(Retry(delay_s, parked=True, reason=verdict.reason))
            wrong = verdict.exit_code == ExitCode.WRONG_RESULT and self._job.limits.max_restarts
            await (race(parked, self._until_better_node()) if wrong else parked)
            delay_s = 0.0
        if self.wanted:
            await self.back_off(
                Retry(delay_s), phase=rung_of(self.kind), attempt=self.start_number + 1
            )
        return self.wanted

    async def _until_better_node(self) -> None:
        """Wrong results are the node's fault, so another node is worth a try."""
        while not self.launcher.has_better(self.places, self.needs):
            await asyncio.sleep(ROOM_RETRY_S)

    async def _promote_standby(self) -> bool:
        """Take over a standby's process and places instead of restarting a trainer group."""
        if self.kind is not RoleKind.WORKER or not self.wanted or self._steps_to_save():
            return False
        own = self._job.devices.standby_of(self.name)
        if own and self._must_move:
            return False
        promoted = await self._job.standbys.promote(self.name, self.last_failure, own)
        if promoted is None:
            return False
        self.start_number, standby = promoted
        former = self._job.roles[standby.name]
        self.places, former.places, former.process = former.places, self.places, None
        self._job.devices.promote(standby.name, self.name)
        gpus = dict(enumerate(self._job.devices.gpus))
        self._borrowed_gpus = [gpus[n].id for n in standby.borrowed if n in gpus]
        if not own:
            self._failures_on_gpus = 0
        self.attach(standby.process)
        self.spawned("promoted")
        return True

    async def start(self) -> Process | None:
        if self._forks is not None:
            await self._forks.wait_for_imports()
            outcome = self._job.outcome
            # A job that completes still waits for its trainers (see `JobSupervisor.run`).
            if self.leaving or (outcome.done() and outcome.result().exit_code not in COMPLETE):
                return None
            if self._job.graceful is not None and self._job.graceful.asked:
                return None
        self._borrowed_gpus = []
        if self._must_move:
            await self._move_to_idle_gpus()
            if not self.wanted:  # the driver may have taken long to answer
                return None
        return await super().start()

    @property
    def _must_move(self) -> bool:
        """Whether its GPUs are suspect."""
        failed = self._failures_on_gpus >= FAILURES_TO_MOVE
        return bool(self.gpus and (failed or self.stuck_on(self.gpus)))

    def end_standby(self) -> Role | None:
        """Kill the standby on this group's GPUs, if it has one, and return its role."""
        standby = self._job.roles.get(self._job.devices.standby_of(self.name) or "")
        if standby is not None and standby.process is not None:
            standby.displaced = True
            standby.process.signal(signal.SIGKILL)
        return standby

    async def _move_to_idle_gpus(self) -> None:
        devices, old = self._job.devices, self.gpus
        if devices.holder(self.name) != self.name:  # it follows its group
            return
        idle = await asyncio.to_thread(devices.idle)
        self._looked_s = time.monotonic()  # after the query, which a failed driver draws out
        for block in idle:
            if block in devices.free and not self.stuck_on([gpu.id for gpu in block]):
                devices.move(self.name, block)
                self._failures_on_gpus = 0
                self.end_standby()
                ev.emit(self, ev.Warn, cause=f"moves from {named(old)} to {named(self.gpus)}")
                return

    async def launch(self, log: Path) -> Process:
        self._take_end_mark()  # that of a killed job
        env = {**self._job.env, **self.spec.env, **self._job.devices.env(self.name)}
        env[START_NUMBER_ENV] = str(self.start_number)
        if self.kind is RoleKind.WORKER and (steps := self._steps_to_save()):
            env[SAVE_STEPS_ENV] = " ".join(map(str, steps))
        spec = ProcessSpec(
            self.spec.argv, env, log, self.spec.outlives_parent, preload=self._preload
        )
        return await SpanningProcess.start(self.launcher, self.places, spec, COMPLETE)

    def _steps_to_save(self) -> list[int]:
        """A fault that returns may leave no group to save at the job's end. So the next start saves
        the highest step as soon as it has restored or repeated it. Later ones also save the step
        before, in case the fault comes between a commit and its save."""
        since = self.policy.standstill
        steps = [since.progress, since.progress - 1][: max(0, since.failures - 1)]
        return [step for step in steps if step > 0]

    async def wait_for_room(self) -> None:
        cluster = self._job.cluster
        if self.waits_for_node and self.wanted and cluster and cluster.engine_devices:
            await cluster.engine_devices.ask_for(self.needs, self.start_number)
        await super().wait_for_room()
        is_due = time.monotonic() - self._looked_s >= self._job.limits.parked_retry_s
        if self.gpus and self.wanted and is_due:
            await self._move_to_idle_gpus()

    def no_room(self, cause: str) -> None:
        self.failure = time.monotonic(), JobOutcome(ExitCode.FAILED, f"{self.name} {cause}")
        super().no_room(cause)

    def launch_failed(self, error: OSError) -> None:
        """On this host it means that the supervisor itself is in trouble (a full disk, no free
        pids), so the job ends. Another node is just one more that fails."""
        if not self.places[0].node:
            raise error
        super().launch_failed(error)
        self._verdict = after_exit(
            self.kind, None, self.policy, ending=not self.wanted, now_s=time.monotonic()
        )
        self.failure = time.monotonic(), JobOutcome(ExitCode.FAILED, f"{self.name}: {error}")

    async def watch(self, process: Process) -> str:
        return await self._handle_exit(process, await self._wait_for_exit(process))

    async def _wait_for_exit(self, process: Process) -> int | None:
        if self.policy.parked or self.failure is not None:
            await race(process.wait(), self._note_recovery())
        return await process.wait()

    async def _note_recovery(self) -> None:
        """A required role has recovered when a new step completes with it, and an optional role
        when it stays up."""
        if self.kind.optional:
            await asyncio.sleep(self._job.limits.parked_retry_s)
        else:
            highest = self._job.progress.highest_step()
            if self.kind is RoleKind.WORKER:
                await FirstCommit(self._job.folder.events, self.name).wait()
            await self._job.progress.until_above(highest)
        self.policy.worked()
        self._failures_on_gpus = 0
        self.unpark()

    async def _handle_exit(self, process: Process, returncode: int | None) -> str:
        how = KERNEL_KILL if await self.killed_by_kernel(returncode) else how_it_ended(process)
        if self._lacks_memory(returncode):
            how = "out of memory"
        elif self._doubts(returncode):
            how = DOUBT
        if returncode == ExitCode.WRONG_RESULT and self.wanted:
            await self.count_conviction(how)
        self._job.end_if_fatal()
        verdict = self._verdict = self._judge(process, returncode)
        phase = EXIT_PHASES.get(verdict.action, "fault")
        explained = process.lost or how == KERNEL_KILL or self._lacks_memory(returncode)
        reason = how if explained and verdict.action is Action.RESTART else verdict.reason
        if phase == "finished":
            self.finished_s = clock.now()
        elif phase == "fault":
            hang = self._job.progress.take_hang(self.name)
            what = f"hung: {hang}" if hang else how
            cause = f"{self.name}: {what} ({reason}){self.on_gpus()}; log: {process.log}"
            if returncode == ExitCode.NUMERIC and self.kind is RoleKind.WORKER:
                cause = reason  # this group is only the first to stop
            outcome = JobOutcome(verdict.exit_code, cause, last_lines(process.log))
            self.failure = time.monotonic(), outcome
        self.exited(phase, how, returncode, attempt=self.start_number)
        survivors = await self._end(process)
        if survivors:
            await self.fence(survivors)
            with unless_storage_fails():
                revoke_claims(self._job.folder, self.name)
        elif phase == "fault" and not self._lacks_memory(returncode):
            self._failures_on_gpus += 1
        if verdict.action is Action.DONE:
            planned = verdict.exit_code == ExitCode.REQUEUE
            self._job.end(JobOutcome(verdict.exit_code, verdict.reason, planned=planned))
        elif verdict.action is Action.FAIL:
            self.fail_job()
        return reason

    async def _end(self, process: Process) -> list[ProcessId]:
        """End what must not run beside its successor. Returns the survivors."""
        await self.end_workers(finding.OF_ROLLOUT, time.monotonic())
        if self.spec.hands_over_children:
            return await until_gone([process.id], self._job.cleanup_timeout_s)
        return await process.end(self._job.cleanup_timeout_s)

    async def end_workers(
        self, names: Sequence[str], began_mono_s: float, hurry: Callable[[], bool] = lambda: False
    ) -> None:
        """If this role runs the user's code in workers, let them clean up."""
        if self.kind is RoleKind.DRIVER:
            run, timeout_s = self._job.folder.path, self._job.cleanup_timeout_s
            killed = await end_workers(run, names, timeout_s, began_mono_s, hurry)
            if killed:
                ev.emit(self, ev.Warn, cause=killed)

    def left_here(self, survivors: Sequence[ProcessId]) -> Stuck:
        """A trainer's successor needs only GPUs, and any other role's the locks and ports of its
        own process. A survivor that is known to be a rank holds only that rank's GPU."""
        assert self.process is not None
        if not self._trains:
            return Stuck(survivors, locks_of=self.name if self.process.id in survivors else "")
        files = (phase_file.path_of(self._job.folder.phases, p.pid) for p in survivors)
        ranks = [r.rank for r in map(phase_file.read, files) if r and r.id in survivors]
        of_ranks = [gpu for rank, gpu in enumerate(self.gpus) if str(rank) in ranks]
        return Stuck(survivors, of_ranks if len(of_ranks) == len(survivors) else self.gpus)

    def _judge(self, process: Process, returncode: int | None) -> ExitVerdict:
        job, ending = self._job, not self.wanted
        displaced, self.displaced = self.displaced, False
        if displaced and not ending:
            return ExitVerdict(Action.MOVE, "its group has moved")
        asked_to = returncode == ExitCode.REQUEUE or self.kind is RoleKind.STANDBY
        if not ending and self.on_draining_node and asked_to:
            return ExitVerdict(Action.MOVE, "its node is being drained")
        if not ending and self._doubts(returncode) and self.policy.standstill.doubts < MAX_CHANGES:
            self.policy.standstill.doubts += 1
            return ExitVerdict(Action.MOVE, DOUBT)
        lacks_memory = not ending and job.limits.max_restarts > 0 and self._lacks_memory(returncode)
        if lacks_memory and (verdict := self._judge_memory(process, returncode)):
            return verdict
        self.policy.at_work = job.progress.got_to_work(self.name, self.start_number)
        self.policy.blameless = any(place.lost for place in self.places)
        if returncode == ExitCode.CONFIG and pause.excuses_failure():
            returncode = ExitCode.FAILED  # it may have taken an unreadable file for a wrong one
        unproven = self.spec.end_mark and not self._take_end_mark() and returncode == ExitCode.DONE
        kind = RoleKind.SERVICE if unproven else self.kind
        return after_exit(kind, returncode, self.policy, ending=ending, now_s=time.monotonic())

    def _take_end_mark(self) -> bool:
        """Remove the role's `end_mark`, and return whether it was there."""
        if self.spec.end_mark is not None:
            with unless_storage_fails(), contextlib.suppress(FileNotFoundError):
                self.spec.end_mark.unlink()
                return True
        return False

    def _doubts(self, returncode: int | None) -> bool:
        return self.kind is RoleKind.WORKER and returncode == SECOND_OPINION

    def _lacks_memory(self, returncode: int | None) -> bool:
        return self.kind is RoleKind.WORKER and returncode in list(MemoryExit)

    def _judge_memory(self, process: Process, returncode: int | None) -> ExitVerdict | None:
        """Even without a remedy, a group gets one new process, whose memory is not fragmented.
        That returns None, because it is charged like any other restart."""
        since, adapted = self.policy.standstill, returncode == MemoryExit.ADAPTED
        if since.changes < (MAX_CHANGES if adapted else 1):
            since.changes += 1
            return ExitVerdict(Action.RESTART, "out of memory") if adapted else None
        said = [line for line in last_lines(process.log) if " ran out of " in line]
        reason = said[-1].removeprefix("torchtitan: error: ") if said else "one sample does not fit"
        since.hopeless = True
        return ExitVerdict(Action.PARK, reason, self.policy.park(reason).delay_s, ExitCode.FAILED)

    def _blame_nodes(self, cause: str) -> None:
        if self.process is None or self.process.returncode != MemoryExit.ADAPTED:
            super()._blame_nodes(cause)


class StandbyRole(Role):
    """Keeps one standby trainer running, and starts another after each promotion."""

    _promoted_to = ""

    async def wait_for_start(self) -> bool:
        if self._verdict is None:
            await self._job.standbys.wait_for_commit(self._promoted_to)
        return await super().wait_for_start()

    async def watch(self, process: Process) -> str:
        standby = self._job.standbys.started(self.name, self.start_number, process)
        exited = asyncio.create_task(self._wait_for_exit(process))
        try:
            await asyncio.wait({exited, standby.promoted}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            exited.cancel()
        if standby.promoted.done():  # the group's role watches the process from here on
            self._verdict, self._promoted_to = None, standby.promoted.result()
            return ""
        self._job.standbys.ended(standby)
        return await self._handle_exit(process, exited.result())
