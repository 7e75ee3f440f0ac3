"""Detection times of faults: from this project's learned and fixed limits, and published tables."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.simulator.parameters import INSPECTION_S, Cause, Symptom

from torchtitan_rl_ft.base.liveness import phase_limits, stalls
from torchtitan_rl_ft.base.liveness.phase_file import PhaseRecord
from torchtitan_rl_ft.serving.engines import verdict
from torchtitan_rl_ft.serving.engines.prober import REFUSED_DELAY_S
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.serving.engines.verdict import Health, HealthObservation

POLL_S = 1.0
"""The polling interval of the hang detector."""


def learned_s(step_s: float) -> tuple[float, float]:
    """The times from a part's last work until the job sets it aside, and until it kills it.

    They hold for a job whose steps take `step_s`, and whose healthy stalls are too short to raise
    the limits.
    """
    phase = "forward_backward"
    limits = stalls.StallLimits({phase: 0.0}, step_s)
    return limits.patience_s(phase) + POLL_S, limits.of(phase) + POLL_S


def engine_s(limits: verdict.HealthLimits, *, reachable: bool) -> float:
    """The time from a long-running engine's last token until its probes declare it dead.

    If `reachable`, it accepts probes and never answers. Otherwise it refuses them at once.
    """
    now_s = checked_s = 0.0
    while True:
        seen = HealthObservation(
            state=EngineState.SERVING,
            in_state_s=limits.first_wait_s + now_s,
            watched_s=limits.first_wait_s + now_s,
            progress_s=now_s,
            checked_s=now_s - checked_s,
        )
        found = verdict.judge(seen, limits)
        if found.health is Health.CHECK:
            per_probe_s = limits.share_s if reachable else min(limits.share_s, REFUSED_DELAY_S)
            now_s += limits.failures * per_probe_s
            failures = ["no answer"] * limits.failures
            found = verdict.conclude(failures, now_s, "", limits)
            checked_s = now_s
        else:
            now_s += found.again_s
        if found.health is Health.DEAD:
            return now_s


def trainer_s(limits: phase_limits.PhaseLimits, symptom: Symptom) -> float:
    """The time from a trainer's fault until a fixed limit ends its process."""
    if symptom is Symptom.EXIT:
        return 0.0  # an exit is noticed at once
    record = PhaseRecord(
        name="trainer-0", pid=1, start_time=0.0, host="", phase="forward_backward", settled=True
    )
    observed, now_s = phase_limits.Observed(record), 0.0
    while phase_limits.judge(observed, limits) is None:
        now_s += POLL_S
        if symptom is Symptom.STUCK:  # its heartbeat thread keeps running
            record = replace(record, beats=record.beats + 1)
        observed = observed.seen(record, POLL_S)
    return now_s


def inspected_s(cause: Cause) -> float:
    """The detection time of ByteRobust's inspections. Its table does not cover process exits, which
    are assumed to be noticed at once."""
    return 0.0 if cause.symptom is Symptom.EXIT else INSPECTION_S[cause.inspector]
