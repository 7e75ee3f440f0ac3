"""`[recovery]`: restarts, early exits, hang detection and numeric guards.

Many keys of the last three have the names and defaults of Primus, AMD's training framework.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal

from torchtitan_rl_ft.config.markers import (
    MUTABLE,
    OPERATIONAL,
    PER_START,
    SELECTS_OPTIMIZER,
    Automatic,
    Case,
    Computed,
    Condition,
    Default,
    Needs,
    Refused,
    Unused,
    every_key,
    unless,
    when,
)
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.ranges import (
    POSITIVE_OR_NONE,
    NonNegativeFloat,
    NonNegativeInt,
    Port,
    PositiveFloat,
    PositiveInt,
    Range,
)

_ABOVE_ONE = Range(lambda x: x > 1, "be above 1", "> 1")
_ZERO_OR_FROM_TWO = Range(lambda x: x == 0 or x >= 2, "be 0, or at least 2", "0 or >= 2")

# An episode's replies are short, so the plain interval would keep nothing of an open one.
_EPISODE_INTERVAL = Computed(
    "1/32 of rollout.max_response_tokens, within 16 to 256",
    lambda job: min(256, max(16, job.get("rollout.max_response_tokens") // 32)),
)

_SAVES_NOTHING = Condition(
    "checkpoint.enable",
    "a debug mode, or a job that saves no checkpoint",
    lambda job: (
        not job.get("checkpoint.enable")
        or job.get("checkpoint.load_only")
        or job.get("rollout.debug_mode") != "none"
        or job.get("rollout.load_debug_rollout_data")
    ),
)


def _without_saves(value: bool | float) -> Automatic:
    """It replaces a file's value too, so that one flag can turn saving off."""
    sources = (Source.DEFAULT, Source.REGISTRY, Source.FILE)
    return Automatic(value, _SAVES_NOTHING, "nothing is saved", sources)


@every_key(OPERATIONAL, MUTABLE)
@dataclass(kw_only=True, slots=True)
class RecoverySection:
    # Restarts ---------------------------------------------------------------------------
    auto_continue_train: Annotated[
        bool,
        PER_START,
        Automatic(False, when("rollout.journal", False), "a resume would repeat prompts"),
    ] = True
    """Resume the run in the run folder, from its newest complete checkpoint and its journal. False:
    refuse a run folder that holds an earlier run."""

    exit_on_missing_checkpoint: Annotated[bool, Needs("recovery.auto_continue_train")] = False
    """Refuse to start when there is no checkpoint."""

    allow_changes: Annotated[bool, PER_START] = False
    """Continue a run with another reward, job file or script, or with other learning keys in its
    command. With other data or weights of the sets, begin a new stage
    (docs/reference/data.md#stages). On a complete run, evaluate and export with another reward.
    False: refuse such a job."""

    role_max_restarts: NonNegativeInt = 3
    """Restarts of one role or engine allowed within role_restart_window_s, and also while the run
    reaches no new step. After that it is parked: the job continues without it and retries it later.
    A rank also gets this many in-process restarts. 0: the first failure of a replica group or a
    required role ends the job."""

    role_restart_window_s: PositiveFloat = 600.0
    """Seconds over which role_max_restarts is counted."""

    parked_retry_s: PositiveFloat = 30.0
    """Seconds before a parked role or engine is retried. The delay doubles, up to eight times
    this."""

    below_minimum_timeout_s: NonNegativeFloat = 300.0
    """Seconds that the job waits while it has fewer groups than fault_tolerance.min_replica_size,
    fewer engines than rollout.min_engines, or lacks a required role, because the others ran out of
    restarts or nodes. Then it saves and exits. It does not wait for a part that starts, but keeps
    failing at one step. It also limits a trainer's wait for GPU memory."""

    storage_timeout_s: NonNegativeFloat = 1800.0
    """Seconds that the job pauses while its storage fails or is full. Then it exits with code 75,
    and can be resumed. 0: it does not pause."""

    batch_wait_timeout_s: PositiveFloat = 3600.0
    """Seconds that a trainer waits for its next batch while rollout receives no samples, before it
    fails. It also limits the wait for an unreachable serving role, and for the start of the save
    after SIGTERM."""

    save_optimizer: Annotated[bool, SELECTS_OPTIMIZER] = True
    """Include the optimizer state in checkpoints. False is allowed only for SGD without
    momentum."""

    partial_interval_tokens: Annotated[int, Default(_EPISODE_INTERVAL, Case.EPISODES)] = 256
    """Write unfinished samples to the journal at least every this many tokens, so that a restarted
    rollout role can continue them. 0: do not keep unfinished samples."""

    memory_snapshot: Annotated[bool, Unused(unless("fault_tolerance.replica_groups", 1))] = True
    """Keep the state of the last step in host memory if it fits, so that a lone replica group
    restarts from there (docs/reference/memory-snapshots.md). False: from the last checkpoint."""

    fork_server: bool = True
    """Start trainers, and engines on a CPU, as forks of a process that has imported their
    libraries. False: each imports them itself (docs/reference/faults.md)."""

    # Standby trainers -------------------------------------------------------------------
    standby: Literal["none", "spare", "from_rollout"] = "none"
    """How a failed replica group is replaced. none: by a new process. spare: by a standby group
    that waits on its own devices with the model built. from_rollout: by a standby process that
    borrows an engine's devices (docs/reference/faults.md)."""

    standby_groups: Annotated[PositiveInt, Refused(unless("recovery.standby", "spare"))] = 1
    """Number of standby groups, with standby = "spare"."""

    # Warm replacements ------------------------------------------------------------------
    warm_trainers: Annotated[
        bool, Refused(when("cluster.launcher", "ray")), Refused(unless("recovery.standby", "none"))
    ] = False
    """Keep a standby for each replica group on the group's own GPUs, with its imports, CUDA context
    and compiler ready. job.layout = "auto" turns it on where the memory is free
    (docs/reference/faults.md#warm-replacements)."""

    warm_engines: Annotated[bool, Refused(when("cluster.launcher", "ray"))] = False
    """Start the replacement of each engine ahead of time, up to the loading of its model.
    job.layout = "auto" turns it on where the memory is free."""

    # Early exit -------------------------------------------------------------------------
    exit_signal_handler: Annotated[bool, _without_saves(False)] = True
    """On SIGTERM, give up the current step, save the last one and exit with code 75, which asks the
    scheduler to requeue the job (docs/reference/schedulers.md). Ctrl-C, `torchtitan stop` and
    SIGHUP then save too, and the job exits with 130. False: all four stop it without a save."""

    exit_notice_s: Annotated[
        float | None, POSITIVE_OR_NONE, Unused(when("recovery.exit_signal_handler", False))
    ] = None
    """Seconds between your scheduler's SIGTERM and its SIGKILL. `check` and `run` warn if a save
    and its upload are estimated to take longer. None: unknown."""

    exit_duration_in_mins: Annotated[float | None, POSITIVE_OR_NONE] = None
    """After this many minutes, save at the next step boundary and exit with code 75. None: no
    limit."""

    exit_interval: Annotated[int | None, POSITIVE_OR_NONE] = None
    """Save and exit with code 75 after every step that is a multiple of this. None: never."""

    mirror_timeout_s: Annotated[PositiveFloat, Unused(when("checkpoint.mirror", ""))] = 900.0
    """How long the end of a job waits for its last upload to checkpoint.mirror. If you do not set
    it, only the time since the upload last advanced counts."""

    adlr_autoresume: bool = False
    """Check periodically for autoresume_file. If it exists, save and exit with code 75."""

    adlr_autoresume_interval: PositiveInt = 1000
    """Steps between checks for autoresume_file."""

    autoresume_file: Annotated[str, Needs("recovery.adlr_autoresume")] = ""
    """File whose existence asks the job to exit. Empty: autoresume.request in the run folder."""

    checkpoint_interval_in_mins: Annotated[
        NonNegativeFloat, Needs("checkpoint.enable"), _without_saves(0.0)
    ] = 10.0
    """Also save a step that ends this many minutes after the last checkpoint or the job's start.
    This limits the loss if a preemption leaves too little time to save. Such a checkpoint stays
    only while it is among the two newest. 0: save only every checkpoint.interval steps."""

    keep_every_nth_checkpoint: Annotated[NonNegativeInt, Needs("checkpoint.enable")] = 0
    """Keep one checkpoint in every N x checkpoint.interval steps for `torchtitan rollback`, besides
    the newest checkpoint.keep_latest_k. They stay until you remove them. 0: keep only the
    newest."""

    disable_last_saving: bool = False
    """Skip the checkpoint after the final step. An early exit still saves."""

    # Hang detection ---------------------------------------------------------------------
    allowed_stall_s: NonNegativeFloat = 0.0
    """Seconds for which a rank, role or engine may do no work before the job sets it aside or kills
    it, even if the job has learned a shorter limit (docs/reference/hangs.md). Fixed limits, such as
    phase_timeout_s, still apply."""

    enable_ft_package: bool = False
    """Turn on per-phase timeouts: phase_timeouts and calc_ft_timeouts. phase_timeout_s and
    rank_silence_timeout_s apply either way."""

    calc_ft_timeouts: Annotated[bool, Needs("recovery.enable_ft_package")] = False
    """Start with the limits that the run's last job has learned (docs/reference/hangs.md). A phase
    that a rank has finished before may then last 1.5 times phase_timeout_s, plus 15 s, without
    progress."""

    phase_timeouts: Annotated[list[str], Needs("recovery.enable_ft_package")] = field(
        default_factory=list
    )
    """Timeouts of single phases as PHASE=SECONDS, such as reduce=20. With the prefix first_, as in
    first_forward_backward, a timeout applies only until the process has committed a step."""

    phase_timeout_s: PositiveFloat = 600.0
    """Seconds without progress in a phase after which a rank is killed. A rank that waits for a
    batch or a quorum gets that wait's own timeout plus a minute instead. Most hangs are found much
    sooner, unless you raise allowed_stall_s (docs/reference/hangs.md)."""

    rank_silence_timeout_s: PositiveFloat = 60.0
    """Seconds without a heartbeat after which a rank or role is killed, in any phase. This catches
    a process that is stopped, or blocked in a native call that holds the GIL. If you do not set it,
    a shorter timeout for a quorum or a batch lowers it to 0.8 of that timeout, but not below 30."""

    run_workload_inspector_server: bool = False
    """Serve every rank's phase and stack traces, and the latest events, over HTTP. Requests need
    the run's secret (docs/reference/debugging.md)."""

    workload_inspector_port: Port = 0
    """Loopback port of the workload inspector server. 0: any free port; `torchtitan status` shows
    it."""

    inprocess_restart: bool = False
    """After a failed step or the death of another rank, restart the trainer inside its running
    process, which is faster than starting a new one."""

    # Numeric guards ---------------------------------------------------------------------
    logprob_tolerance: NonNegativeFloat = 0.0
    """Stop if the log-probs of trainer and engines differ by more than this on average for the same
    weights, or on the first batch those of packed and separate samples (docs/reference/models.md).
    0: a limit that depends on the dtype. An engine that alone exceeds it is replaced
    (docs/reference/silent-faults.md)."""

    check_for_nan_in_loss_and_grad: bool = True
    """Refuse a step if the loss or the gradients are NaN or infinite on any rank."""

    max_numeric_refusals: PositiveInt = 3
    """Times that one batch may be refused by a numeric check, such as that for NaN, before the job
    stops with exit code 3."""

    drop_non_finite_batches: bool = False
    """After max_numeric_refusals, drop the batch with its prompts and continue. The job still stops
    at the fourth such batch in a row."""

    suspect_gradient_factor: Annotated[float, _ZERO_OR_FROM_TWO] = 20.0
    """If the norm of one group's gradient exceeds this multiple of the recent maximum, all groups
    recompute that gradient, to tell faulty hardware from an unusual batch. It is applied if their
    results agree (docs/reference/silent-faults.md). 0: recompute only gradients that are not
    finite."""

    check_for_spiky_loss: bool = False
    """Report a loss spike (see anomaly_factor). The update is still applied."""

    check_for_large_grads: bool = False
    """Report a spike in the gradient norm, with the parameter that contributes most. The update is
    still applied."""

    anomaly_factor: Annotated[float, _ABOVE_ONE] = 10.0
    """A value is a spike when it exceeds this multiple of the largest in the last 100 steps."""

    anomaly_warmup_steps: NonNegativeInt = 10
    """Steps to observe before spikes are reported."""

    decrease_batch_size_if_needed: bool = False
    """At startup, lower rl.groups_per_step until the batch divides evenly among the data-parallel
    ranks. False: refuse such a batch size, unless job.layout is "auto"."""

    rerun_mode: Literal["disabled", "validate_results", "report_stats"] = "disabled"
    """Recompute each group's share of a step on another group, to find faulty hardware.
    validate_results: refuse a step whose results differ, and replace a group that stays wrong.
    report_stats: only record the largest difference."""

    rerun_interval: PositiveInt = 1
    """Steps between recomputations by rerun_mode."""

    check_replica_state: bool = True
    """Compare the groups' weights by checksum after each update, and verify them before they are
    used. A group with corrupt weights copies another group's, or the job repeats the steps since
    its checkpoint."""

    replica_hash_interval: NonNegativeInt = 0
    """check_replica_state compares an optimizer state of more than 64 MiB per rank in host memory
    only before a save. Set this to compare it every N steps as well, which also turns
    check_replica_state on."""
