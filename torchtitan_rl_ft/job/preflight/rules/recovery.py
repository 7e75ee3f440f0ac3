"""Early exits, standby trainers, phase timeouts, numeric guards and injected faults."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.base.liveness.phase_file import FIRST, ONCE, TRAINER_PHASES
from torchtitan_rl_ft.base.liveness.phase_limits import parse_phase_timeouts
from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode
from torchtitan_rl_ft.config.derived.groups import engine_groups, policy_engines
from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.job.preflight.findings import Finding
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob


def early_exits(job: CheckedJob) -> Iterator[Finding]:
    """Refuse an early exit in a job that saves nothing to resume from."""
    keys = ("exit_signal_handler", "adlr_autoresume", "exit_duration_in_mins", "exit_interval")
    for path in filter(job.resolved.get, (f"recovery.{key}" for key in keys)):
        if debug_mode(job.resolved.sections.rollout) is not DebugMode.NONE:
            yield job.broken(
                "debug modes save no state, so they cannot exit early and resume",
                path,
                "rollout.debug_mode",
            )
        for key, wanted in (("checkpoint.enable", True), ("checkpoint.load_only", False)):
            if job.resolved.get(key) is not wanted:
                yield job.broken("a job that exits early must save checkpoints", path, key)


def standby_trainers(job: CheckedJob) -> Iterator[Finding]:
    """Check that a standby has a trainer to replace, and devices to wait on or to borrow."""
    standby, rollout = job.resolved.sections.recovery.standby, job.resolved.sections.rollout
    key = "recovery.standby"
    if standby == "none":
        return
    if not job.plan.trains:
        yield job.broken("rollout_only runs no trainers, so it cannot have a standby", key)
    if rollout.placement == "colocated":
        yield job.broken(
            "colocated trainers and engines leave no devices for a standby",
            key,
            "rollout.placement",
        )
    if standby != "from_rollout":
        return
    if not job.plan.generates:
        yield job.broken("train_only runs no engines to borrow devices from", key)
    elif policy_engines(engine_groups(rollout)) + rollout.standby_engines <= rollout.min_engines:
        yield job.broken(
            "lending an engine's devices needs more engines than rollout.min_engines",
            key,
            "rollout.engines",
            "rollout.min_engines",
        )


def phase_timeouts(job: CheckedJob) -> Iterator[Finding]:
    """Check the syntax of `recovery.phase_timeouts`, and that each name is a trainer's phase."""
    try:
        timeouts_s = parse_phase_timeouts(job.resolved.sections.recovery.phase_timeouts)
    except ValueError as e:
        yield job.broken(str(e), "recovery.phase_timeouts")
        return
    for key in timeouts_s:
        phase = key.removeprefix(FIRST)
        if phase not in TRAINER_PHASES or (phase in ONCE and phase != key):
            yield job.broken(
                f"{key!r} is not a trainer phase{near_miss(key, TRAINER_PHASES)} (phases: "
                f"{', '.join(TRAINER_PHASES)}; all but {', '.join(sorted(ONCE))} may have the "
                f"prefix {FIRST})",
                "recovery.phase_timeouts",
            )


def numeric_guards(job: CheckedJob) -> Iterator[Finding]:
    """Refuse guards that compare replica groups, in a job without two that should be equal."""
    recovery, ft = job.resolved.sections.recovery, job.resolved.sections.fault_tolerance
    alone = not ft.enable or ft.replica_groups < 2
    for key, on in (
        ("rerun_mode", recovery.rerun_mode != "disabled"),
        ("replica_hash_interval", recovery.replica_hash_interval > 0),
    ):
        if on and alone:
            yield job.broken(
                f"{key} compares replica groups, so it needs at least two",
                f"recovery.{key}",
                "fault_tolerance.enable",
                "fault_tolerance.replica_groups",
            )
    if recovery.rerun_mode != "disabled" and ft.semi_sync_method is not None:
        yield job.broken(
            "rerun_mode needs equal parameters in all groups at every step, which semi-sync "
            "training does not have",
            "recovery.rerun_mode",
            "fault_tolerance.semi_sync_method",
        )


def chaos(job: CheckedJob) -> Iterator[Finding]:
    """Refuse chaos that has nothing to inject. The command parses the faults themselves, because
    this layer cannot import `chaos`."""
    section = job.resolved.sections.chaos
    planned = section.faults or section.mtbf_s or section.replay
    if section.enable and section.mtbf_faults and not planned:
        yield job.broken(
            "there is nothing to inject; set chaos.faults, chaos.mtbf_s or chaos.replay",
            "chaos.enable",
        )
