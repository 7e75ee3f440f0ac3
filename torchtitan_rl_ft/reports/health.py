"""What a run is doing, and whether it makes progress."""

from __future__ import annotations

from dataclasses import dataclass

from torchtitan_rl_ft.base.events.faults import FaultRecord
from torchtitan_rl_ft.base.events.log import first_line
from torchtitan_rl_ft.base.events.model import RunModel
from torchtitan_rl_ft.base.events.types import Symptom
from torchtitan_rl_ft.base.host.terminal import duration
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.config.resolve import Resolved

NOT_UP = frozenset({"starting", "retired", "ended", "restarting", "parked", "lent"})
"""The states in which an engine cannot be used."""


def activity(model: RunModel) -> str:
    """What the run waits for before its first step, and afterwards what it does."""
    if model.outcome is not None:
        return model.outcome
    if pause.cause():
        return "paused: the storage fails"
    failing = _failing_calls(model)
    if failing:
        return f"waiting for the {first_line(failing.parts[0])}, which keep failing"
    if model.mirror.awaited:
        return "uploading to the mirror"
    if model.stalls:
        return f"stalled: {_stalls(model)}"
    waiting = _waiting_for_nodes(model)
    if model.under_way:
        work, parked = "training" if model.groups else "rolling out", model.processes.parked
        work += f", degraded ({', '.join(parked)} parked)" if parked else ""
        return f"{work}: {waiting}" if waiting else work
    if waiting:
        return waiting
    if not (model.groups or model.job.total_steps):
        starting = all(e.state in ("unknown", "starting") for e in model.processes.engines.values())
        return "engines starting" if starting else "evaluating"
    if model.engines and not model.engines_serving:
        states = {engine.state for engine in model.processes.engines.values()} - {"unknown"}
        if not states and model.first_event is not None and model.first_event.phase == "reattach":
            return "reusing the running engines, trainers starting"
        if states <= NOT_UP:
            return "engines starting"
        trainers = ", trainers starting" if model.groups else ""
        return f"engines up{trainers}: waiting for the initial weights"
    if not model.batches_sealed or not model.groups:
        return "rolling out the first batch" if model.engines else "loading the first dump"
    return "first step" if model.training_began else "first batch sealed, trainers starting"


def _failing_calls(model: RunModel) -> FaultRecord | None:
    return next((r for r in model.faults.lasting if r.symptom == Symptom.SERVICE), None)


def _stalls(model: RunModel) -> str:
    return "; ".join(first_line(stall.cause) for stall in model.stalls.values())


def _waiting_for_nodes(model: RunModel) -> str:
    processes = (*model.processes.roles.values(), *model.processes.engines.values())
    names = [p.name for p in processes if p.waits_for_node]
    return f"{', '.join(names)} waiting for a node" if names else ""


@dataclass(frozen=True)
class JobHealth:
    ok: bool
    state: str  # starting, ok, degraded, paused, stalled or ended
    reason: str


@dataclass(frozen=True)
class HealthLimits:
    start_s: float  # until the first progress
    stall_s: float  # between two events that show progress

    @classmethod
    def of(cls, resolved: Resolved) -> HealthLimits:
        recovery = resolved.sections.recovery
        stall_s = max(recovery.batch_wait_timeout_s, recovery.phase_timeout_s)
        environments = resolved.sections.environments.values()  # a turn leaves no event
        stall_s += max((each.max_turns * each.timeout_s for each in environments), default=0.0)
        return cls(resolved.sections.rollout.engine_start_timeout_s + stall_s, stall_s)


def health(model: RunModel, now_mono_s: float, limits: HealthLimits) -> JobHealth:
    """Progress is an accepted prompt group, a sealed or dumped batch, a commit, a publish, a
    checkpoint or an evaluation."""
    if model.outcome is not None:
        return JobHealth(False, "ended", f"the job has ended: {model.outcome}")
    cause = pause.cause()
    if cause:
        return JobHealth(True, "paused", cause)
    failing = _failing_calls(model)
    if failing:  # that has its own limit
        return JobHealth(True, "paused", failing.line())
    if model.mirror.awaited:  # that has its own limit
        return JobHealth(True, "ok", activity(model))
    if model.progress_mono_s is None:
        idle_s, limit_s = model.elapsed_s(now_mono_s), limits.start_s
        reason = f"no progress in the {duration(idle_s)} since the start: {activity(model)}"
    else:
        idle_s, limit_s = now_mono_s - model.progress_mono_s, limits.stall_s
        reason = f"no progress for {duration(idle_s)}, at step {model.step}"
    if min(idle_s, pause.since_s()) > limit_s:
        return JobHealth(False, "stalled", "; ".join([reason, *_missing(model)]))
    if model.stalls:  # the job will mend it, so a liveness probe must not end the job
        return JobHealth(True, "stalled", _stalls(model))
    lasting = [record.line() for record in model.faults.lasting]
    working = "degraded" if model.processes.parked or lasting else "ok"
    reason = "; ".join([activity(model), *lasting])
    return JobHealth(True, working if model.under_way else "starting", reason)


def _missing(model: RunModel) -> list[str]:
    """The processes that a stalled job may be waiting for."""
    found = []
    if model.engines and not model.engines_serving:
        found.append("no engine is serving")
    if model.groups and not model.groups_alive:
        found.append("no trainer group is up")
    for role in model.processes.roles.values():
        if not role.alive:
            state = "has ended" if role.state == "ended" else f"is {role.state}"
            found.append(f"{role.name} {state}" + (f": {role.reason}" if role.reason else ""))
    return found
