"""This project's strategy, using its real detectors, restart limits and commit protocol."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from benchmarks.simulator import detection
from benchmarks.simulator import parameters as p
from benchmarks.simulator.failures import Fault
from benchmarks.simulator.parameters import Symptom
from benchmarks.simulator.strategies.base import Steps, restart_job

from torchtitan_rl_ft.base.liveness import phase_limits
from torchtitan_rl_ft.config.planning.role_types import RoleKind
from torchtitan_rl_ft.config.sections import FaultToleranceSection
from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.serving.engines import verdict
from torchtitan_rl_ft.supervisor.lifecycle import Action, after_exit
from torchtitan_rl_ft.supervisor.restarts import RestartLimits, RestartPolicy

if TYPE_CHECKING:
    from benchmarks.simulator.job import Job

KILLED = -9
"""Return code of a process that a fault, or the watcher, has killed."""


def default_restart_limits() -> RestartLimits:
    recovery = RecoverySection()
    return RestartLimits(recovery.role_max_restarts, recovery.role_restart_window_s)


def default_phase_limits() -> phase_limits.PhaseLimits:
    recovery = RecoverySection()
    return phase_limits.PhaseLimits(recovery.phase_timeout_s, recovery.rank_silence_timeout_s)


def default_engine_limits() -> verdict.HealthLimits:
    return verdict.HealthLimits(p.ENGINE_SILENCE_S, p.ENGINE_SILENCE_S, p.ENGINE_PROBE_S)


@dataclass
class RoleIsolated:
    """Restart times, without redone work: `trainer_s` from the exit of a replica group until it
    trains again, `job_s` for all roles, and `rollout_s` for the rollout role."""

    trainer_s: float = p.RESTART_8B.trainer_s
    job_s: float = p.RESTART_8B.job_s
    refill_s: float = p.REFILL_S
    rollout_s: float = p.RESTART_8B.trainer_s
    save_every: int = p.OWN_SAVE_EVERY
    name: str = "role_isolated"
    restart_limits: RestartLimits = field(default_factory=default_restart_limits)
    phase_limits: phase_limits.PhaseLimits = field(default_factory=default_phase_limits)
    engine_limits: verdict.HealthLimits = field(default_factory=default_engine_limits)
    collective_s: float = FaultToleranceSection().process_group_timeout_ms / 1_000
    """The time after which groups abandon a step that waits for a silent group."""

    def __post_init__(self) -> None:
        self._policies: dict[str, RestartPolicy] = {}
        self._last: dict[str, int] = {}  # the newest fault of each role: it alone ends the outage
        self._faults = 0
        self._trainer_unnoticed_s = {s: detection.trainer_s(self.phase_limits, s) for s in Symptom}
        self._engine_unnoticed_s = {
            Symptom.EXIT: 0.0,  # an exit is noticed at once
            Symptom.SILENT: detection.engine_s(self.engine_limits, reachable=False),
            Symptom.STUCK: detection.engine_s(self.engine_limits, reachable=True),
        }

    def answer(self, job: Job, fault: Fault) -> Steps:
        if fault.role == "trainer":
            return self._trainer(job, fault)
        if fault.role == "engine":
            return self._engine(job, fault)
        return self._rollout(job)

    def _trainer(self, job: Job, fault: Fault) -> Steps:
        role = f"trainer-{fault.index}"
        number, epoch = self._begin(role), job.epoch
        patience_s, limit_s = detection.learned_s(job.work.step_s)
        unnoticed_s = min(limit_s, self._trainer_unnoticed_s[fault.cause.symptom])
        others_left = job.lose_group(fault.index, noticed=unnoticed_s == 0)
        if others_left and unnoticed_s > 0:
            hung_s = min(unnoticed_s, patience_s, self.collective_s)
            yield job.env.timeout(hung_s)
            job.continue_without()
            unnoticed_s -= hung_s
        yield job.env.timeout(unnoticed_s)
        if epoch != job.epoch or not self._newest(role, number):
            return
        job.restarting()
        policy = self._policies.setdefault(role, RestartPolicy(self.restart_limits))
        decision = after_exit(RoleKind.WORKER, KILLED, policy, ending=False, now_s=job.env.now)
        if decision.action is not Action.RESTART:
            # Parking is not modelled: a spent budget costs a job restart, with the journal kept.
            self._policies.clear()
            yield from restart_job(job, self.job_s, rollouts_kept=True)
            return
        yield job.env.timeout((decision.delay_s or 0.0) + self.trainer_s)
        if epoch == job.epoch and self._newest(role, number):
            job.group_back(fault.index)

    def _engine(self, job: Job, fault: Fault) -> Steps:
        epoch = job.epoch
        lost = job.lose_engines(1, progress_kept=True)
        _, limit_s = detection.learned_s(job.work.step_s)
        unnoticed_s = min(limit_s, self._engine_unnoticed_s[fault.cause.symptom])
        yield job.env.timeout(unnoticed_s + self.refill_s)
        if epoch == job.epoch:
            job.engines_back(lost)

    def _rollout(self, job: Job) -> Steps:
        number, epoch = self._begin("rollout"), job.epoch
        job.pause()
        yield job.env.timeout(self.rollout_s)
        if epoch == job.epoch and self._newest("rollout", number):
            job.unpause()

    def _begin(self, role: str) -> int:
        self._faults += 1
        self._last[role] = self._faults
        return self._faults

    def _newest(self, role: str, number: int) -> bool:
        return self._last[role] == number
