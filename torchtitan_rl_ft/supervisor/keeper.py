"""Keeps the roles of a run up: starts them, notices exits at once, restarts or parks them.

What an exit means is decided in `lifecycle.py`; this file carries decisions out.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any

from torchtitan_rl_ft.events.log import EventSink, Kind
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.host import phase_file, process
from torchtitan_rl_ft.host.log_tail import last_lines
from torchtitan_rl_ft.plugins.call_log import died_in_call
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.supervisor import fatal
from torchtitan_rl_ft.supervisor.escalation import Rung
from torchtitan_rl_ft.supervisor.exits import GracefulExit
from torchtitan_rl_ft.supervisor.lifecycle import COMPLETE, Action, Duty, Verdict, after_exit
from torchtitan_rl_ft.supervisor.minimums import Minimums
from torchtitan_rl_ft.supervisor.outcome import Kept, Nothing, Outcome
from torchtitan_rl_ft.supervisor.progress import FirstCommit
from torchtitan_rl_ft.supervisor.restarts import RestartLimits, RestartPolicy, Retry
from torchtitan_rl_ft.supervisor.role_spec import RoleSpec
from torchtitan_rl_ft.supervisor.shutdown import Shutdown
from torchtitan_rl_ft.supervisor.standby import Standbys
from torchtitan_rl_ft.supervisor.supervised import Role

CHECK_INTERVAL_S = 0.25


class RoleKeeper:
    """Keeps `specs` running until the driver is done, the job cannot go on, or a signal comes."""

    def __init__(
        self,
        folder: RunFolder,
        specs: Sequence[RoleSpec],
        events: EventSink,
        *,
        env: Mapping[str, str],
        limits: RestartLimits,
        minimums: Minimums,
        cleanup_timeout_s: float,
        worker_end_timeout_s: float,
        session: Kept | None = None,
        standbys: Standbys | None = None,
        look_over_interval_s: float = 5.0,
        graceful: GracefulExit | None = None,
    ) -> None:
        """`worker_end_timeout_s`: how long the run may go on once all workers are finished, and
        how long they may take to save when it fails. `look_over_interval_s`: how often its
        processes are looked over (what they hold, adopted zombies). `graceful`: what SIGTERM
        means; without it that is the end at once."""
        self._folder, self._specs, self._events = folder, specs, events
        self._env, self._limits, self._minimums = env, limits, minimums
        self._worker_end_timeout_s = worker_end_timeout_s
        self._look_over_interval_s = look_over_interval_s
        self._standbys = standbys or Standbys(folder, events)
        self._graceful = graceful
        # With a graceful exit SIGTERM asks a role for one, and SIGINT is the end at once.
        stop_signal = signal.SIGTERM if graceful is None else signal.SIGINT
        self._shutdown = Shutdown(folder, session or Nothing(), cleanup_timeout_s, stop_signal)
        self._roles: dict[str, Role] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()

    async def run(self) -> Outcome:
        """Start everything, wait for the end, stop everything. Never raises for a role's fault."""
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            graceful = self._graceful is not None and signum != signal.SIGHUP
            if graceful or signal.getsignal(signum) is not signal.SIG_IGN:  # nohup, background jobs
                loop.add_signal_handler(signum, self._on_signal, signum)
        fatal.clear(self._folder)
        for spec in self._specs:
            self.add(spec)
        self.start_task(self._look_over())
        self.start_task(self._end_when_hopeless())
        outcome = Outcome(ExitCode.FAILED, "the supervisor was cancelled")
        try:
            outcome = await self._outcome
            if outcome.exit_code in COMPLETE:
                outcome = await self._let_workers_finish(outcome)
            elif outcome.exit_code != ExitCode.INTERRUPTED:
                await self._let_workers_save(outcome)
        finally:
            if self._graceful is not None:
                await self._graceful.close()
            outcome = await self._shutdown.run([*self._roles.values()], [*self._tasks], outcome)
            fatal.clear(self._folder)
        return outcome

    @property
    def workers(self) -> list[Role]:
        return [r for r in self._roles.values() if r.spec.duty is Duty.WORKER]

    @property
    def ending(self) -> bool:
        return self._outcome.done() or (self._graceful is not None and self._graceful.asked)

    def add(self, spec: RoleSpec) -> Role:
        """Start one more role, with a full restart budget."""
        role = self._roles[spec.name] = Role(spec, RestartPolicy(self._limits), self._events)
        keep = self._keep_standby if spec.duty is Duty.STANDBY else self._keep
        self.start_task(keep(role)).add_done_callback(lambda _: role.gone.set())
        return role

    def forget(self, role: Role) -> None:
        """Remove a role that is gone."""
        del self._roles[role.name]

    def retry_parked(self) -> list[str]:
        """Start every parked role now. Returns their names."""
        waiting = [r for r in self._roles.values() if r.policy.waiting]
        for role in waiting:
            role.policy.retry_now()
        return [r.name for r in waiting]

    def start_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """The task is cancelled with the run, and an error in it ends the run."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_end)
        return task

    # Keeping roles up -------------------------------------------------------------------

    async def _keep(self, role: Role) -> None:
        if not self._wanted(role):
            return
        if role.spec.adopt is None:
            role.spawn(self._folder, self._env)
        else:
            attempt = self._folder.next_attempt(role.name) - 1
            role.started(process.Adopted(*role.spec.adopt), attempt, "adopted")
        while (verdict := await self._next_failure(role)) is not None:
            if await self._promote_standby(role, verdict):
                continue
            if not await self._pause(role, verdict):
                return
            role.spawn(self._folder, self._env)

    async def _keep_standby(self, role: Role) -> None:
        await self._standbys.under_way()
        while self._wanted(role):
            child = role.spawn(self._folder, self._env)
            standby = self._standbys.started(role.name, role.attempt, child)
            gone = asyncio.create_task(self._wait_for_exit(role))
            await asyncio.wait({gone, standby.promoted}, return_when=asyncio.FIRST_COMPLETED)
            if standby.promoted.done():  # the keeper of its group waits for its end
                gone.cancel()
                await self._standbys.under_way(standby.promoted.result())
                continue
            self._standbys.ended(standby)
            verdict = await self._next_failure(role)
            if verdict is None or not await self._pause(role, verdict):
                return

    def _wanted(self, role: Role) -> bool:
        """A group need not come back for a run that is on its way to a graceful exit."""
        if role.spec.duty is Duty.WORKER:
            return not (self.ending or role.leaving)
        return not self._outcome.done()

    async def _next_failure(self, role: Role) -> Verdict | None:
        """Wait for the role's exit and record it. None: it is not started again."""
        returncode = await self._wait_for_exit(role)
        self._end_if_fatal()
        verdict = self._judge(role, returncode)
        role.exited(returncode, verdict)
        await role.end_orphans(self._shutdown.timeout_s)
        if verdict.action is Action.DONE:
            self._end(Outcome(verdict.exit_code, verdict.reason))
        elif verdict.action is Action.FAIL:
            self._fail(role)
        return verdict if verdict.action in (Action.RESTART, Action.PARK) else None

    def _judge(self, role: Role, returncode: int | None) -> Verdict:
        ending, now_s = not self._wanted(role), time.monotonic()
        restartable = not ending and self._limits.max_restarts > 0
        if restartable and role.child and died_in_call(self._folder, role.child.id):
            # Not charged to the budget: the next start finds the prompt and drops it.
            return Verdict(Action.RESTART, "it died in a reward or filter call")
        return after_exit(role.spec.duty, returncode, role.policy, ending=ending, now_s=now_s)

    async def _wait_for_exit(self, role: Role) -> int | None:
        assert role.child is not None
        recovery = self.start_task(self._unpark_when_recovered(role))
        try:
            return await role.child.wait()
        finally:
            recovery.cancel()

    async def _unpark_when_recovered(self, role: Role) -> None:
        """A required role has recovered when a step completes with it, an optional one when it
        stays up."""
        if not role.policy.parked:
            return
        if role.spec.duty.optional:
            await asyncio.sleep(self._limits.parked_retry_s)
        else:
            await self._next_step(role.name if role.spec.duty is Duty.WORKER else "").wait()
        role.policy.recovered()
        role.emit(Kind.PARK, phase="recovered")

    def _next_step(self, group: str = "") -> FirstCommit:
        return FirstCommit(self._folder.events, group, trainers=bool(self.workers))

    async def _promote_standby(self, role: Role, verdict: Verdict) -> bool:
        if role.spec.duty is not Duty.WORKER or verdict.action is not Action.RESTART:
            return False
        if (promoted := await self._standbys.promote(role.name, verdict.reason)) is None:
            return False
        attempt, standby = promoted
        former = self._roles[standby.name]
        role.tree, former.tree, former.child = former.tree, set(), None
        role.started(standby.child, attempt, "promoted")
        return True

    async def _pause(self, role: Role, verdict: Verdict) -> bool:
        """Wait until the role's next start is due. Returns whether it is still wanted."""
        delay_s = verdict.delay_s
        if verdict.action is Action.PARK and self._wanted(role):
            role.emit(Kind.PARK, phase="parked", cause=verdict.reason, delay_s=delay_s)
            await role.policy.pause(Retry(delay_s))
            delay_s = 0.0
        if self._wanted(role):
            rung, attempt = role.spec.duty.rung, role.attempt + 1
            role.emit(
                Kind.RESTART, phase=rung, cause=verdict.reason, attempt=attempt, delay_s=delay_s
            )
            if delay_s:
                await role.policy.pause(Retry(delay_s))
        return self._wanted(role)

    async def _look_over(self) -> None:
        while True:
            children = {r: r.child for r in self._roles.values() if r.child is not None}
            for role, child in children.items():
                if child.id.alive():
                    role.tree = set(process.descendants(child.id))
            self._shutdown.observe()
            process.reap_adopted(c.pid for c in children.values())
            await asyncio.sleep(self._look_over_interval_s)

    # Ending -----------------------------------------------------------------------------

    async def _end_when_hopeless(self) -> None:
        first_step = self._next_step()
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if self._outcome.done():
                return
            self._end_if_fatal()
            now_s, limit_s = time.monotonic(), self._worker_end_timeout_s
            roles = self._roles.values()
            if role := self._minimums.culprit(roles, now_s, under_way=first_step.seen()):
                self._fail(role)
            if self.workers and all(
                now_s - (w.finished_s or now_s) > limit_s for w in self.workers
            ):
                raise TimeoutError(
                    f"all trainers have finished but the run did not end within {limit_s:g} s"
                )

    def _end_if_fatal(self) -> None:
        if not self._outcome.done() and (found := fatal.declared(self._folder)) is not None:
            cause, *detail = found.cause.splitlines()
            self._end(Outcome(found.exit_code, cause, detail))
            self._events.emit(Kind.ESCALATE, phase=Rung.JOB, cause=cause)

    def _fail(self, role: Role) -> None:
        assert role.failure is not None
        _, outcome = role.failure
        self._end(outcome)
        role.emit(Kind.ESCALATE, phase=Rung.JOB, cause=outcome.cause)

    def _end(self, outcome: Outcome) -> None:
        if not self._outcome.done():
            self._outcome.set_result(outcome)
        for role in self._roles.values():
            role.policy.retry_now()  # so that its keeper sees the end

    def _on_signal(self, signum: signal.Signals) -> None:
        if signum == signal.SIGTERM and self._graceful is not None and not self._outcome.done():
            self._graceful.on_sigterm(self._give_up)
            return
        self._shutdown.hurry = self._outcome.done()  # a second signal: no more grace
        self._end(Outcome(ExitCode.INTERRUPTED, f"stopped by {signum.name}"))

    def _give_up(self, why: str) -> None:
        """No step boundary was reached. What is in the journal and the newest checkpoint is
        enough to go on from, so the run is to be started again all the same."""
        self._shutdown.hurry = True
        self._end(Outcome(ExitCode.REQUEUE, f"{why}: goes on from the newest checkpoint"))

    def _on_task_end(self, task: asyncio.Task[None]) -> None:
        """An error of the supervisor itself (a full disk, no process to be had) ends the run."""
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._end(Outcome(ExitCode.FAILED, f"supervisor: {type(error).__name__}: {error}"))

    async def _let_workers_save(self, outcome: Outcome) -> None:
        """Groups that have committed a step save it and exit when they see the job's failure."""
        if fatal.declare(self._folder, outcome.exit_code, outcome.cause):
            ranks = [r.id for r in phase_file.records(self._folder.phases) if r.settled]
            await self._shutdown.grace(
                lambda: not any(rank.alive() for rank in ranks), self._worker_end_timeout_s
            )

    async def _let_workers_finish(self, outcome: Outcome) -> Outcome:
        """After the driver's end: the workers end by themselves. One that was being restarted
        then cannot, and need not, as long as another has."""
        workers = self.workers
        shutdown = self._shutdown
        await shutdown.grace(lambda: all(w.gone.is_set() for w in workers), shutdown.timeout_s)
        late = [w for w in workers if w.finished_s is None]
        # A run that was stopped has told itself what was saved.
        if len(late) < len(workers) or not workers or outcome.exit_code == ExitCode.REQUEUE:
            if names := [w.name for w in late if not w.policy.parked]:
                self._events.emit(Kind.WARN, cause=f"had not finished at the run's end: {names}")
            return outcome
        logs = [w.child.log for w in late if w.child is not None]
        cause = "the run is done, but no trainer ended with exit code 0; logs: "
        return Outcome(ExitCode.FAILED, cause + ", ".join(map(str, logs)), last_lines(logs[0]))
