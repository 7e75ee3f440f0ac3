"""`[fault_tolerance]`: the trainer's replica groups.

The first keys are TorchTitan's, with its names and defaults; a test keeps them equal. The others
expose torchft settings that TorchTitan does not.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Annotated

from torchtitan_rl_ft.config.markers import (
    MUTABLE,
    OPERATIONAL,
    PER_START,
    SELECTS_OUTER_OPTIMIZER,
    SETS_PACE,
    SHAPES_LEARNING,
    SHAPES_SAMPLES,
    Automatic,
    Case,
    Computed,
    Condition,
    Default,
    NoEffect,
    Refused,
    Unlisted,
    Unused,
    every_key,
    unless,
    when,
)
from torchtitan_rl_ft.config.ranges import (
    UP_TO_ONE,
    NonNegativeInt,
    Port,
    PositiveInt,
    Range,
)
from torchtitan_rl_ft.config.reproducible import if_reproducible

HEARTBEAT_INTERVAL_MS = 100
"""Between a group's heartbeats to the lighthouse."""

_ENABLE, _METHOD = "fault_tolerance.enable", "fault_tolerance.semi_sync_method"
_OFF = when(_ENABLE, False)
_SEMI_SYNC_ONLY = Refused(
    Condition(
        _METHOD, "semi_sync_method unset", lambda job: job.get(_ENABLE) and job.get(_METHOD) is None
    )
)
_DILOCO_ONLY = Refused(when(_METHOD, "local_sgd"))
_QUANTIZED_ONLY = Refused(when("fault_tolerance.should_quantize", False))
_EIGHT_OR_FOUR = Range(lambda x: x in (8, 4), "be 8 or 4", "8 or 4")
_GRADIENTS_ON_GPUS = Condition(
    "job.use_gpus",
    "fault tolerance on GPUs and no CPU offload",
    lambda job: job.get(_ENABLE) and not job.get("training.enable_cpu_offload") and job.on_gpus,
)
_QUORUM, _COLLECTIVE = "fault_tolerance.quorum_timeout_s", "comm.train_timeout_seconds"
_EVERY_SECOND = Automatic(
    Computed("one for each second", lambda job: max(1, job.get(_QUORUM) - 1)),
    unless(_QUORUM, 300),
    _QUORUM,
)
# The ranks of a group reach a vote as far apart as they reach a collective.
_AS_A_COLLECTIVE = Automatic(
    Computed(_COLLECTIVE, lambda job: max(1, job.get(_COLLECTIVE))),
    when(_ENABLE, True),
    _COLLECTIVE,
)
_ALL_GROUPS = if_reproducible(
    Computed(
        "replica_groups",
        lambda job: job.get("fault_tolerance.replica_groups") if job.get(_ENABLE) else 1,
    )
)
_CONTEXT = "parallelism.context_parallel_degree"
_DEGREES = ("context_parallel", "tensor_parallel", "data_parallel_shard", "data_parallel_replicate")
_ROOM_FOR_CONTEXT = Automatic(
    Computed(
        "the product of the parallel degrees",
        lambda job: math.prod(max(1, job.get(f"parallelism.{name}_degree")) for name in _DEGREES),
    ),
    Condition(
        _CONTEXT,
        "context parallelism and a manual layout",
        lambda job: job.get(_CONTEXT) > 1 and job.get("job.layout") == "manual",
    ),
    _CONTEXT,
)


@every_key(Unused(_OFF))
@dataclass(kw_only=True, slots=True)
class FaultToleranceSection:
    # TorchTitan's keys ------------------------------------------------------------------
    enable: Annotated[bool, OPERATIONAL, MUTABLE, Default(True, Case.OWN_TASK)] = False
    """Train with replica groups under torchft, so that training continues when a group fails.
    False: a single group trains without torchft."""

    process_group: Annotated[
        str, OPERATIONAL, MUTABLE, Automatic("nccl", _GRADIENTS_ON_GPUS, "the visible GPUs")
    ] = "gloo"
    """Backend for collectives between replica groups: "gloo" or "nccl"."""

    # A group waits in the all-reduce until the slowest one has finished its backward pass.
    process_group_timeout_ms: Annotated[
        PositiveInt, OPERATIONAL, MUTABLE, Default(240_000, Case.REAL_SIZE)
    ] = 10000
    """Timeout of a collective between replica groups, and of a stall in a heal, in milliseconds.
    After a timeout the step is retried, and a group that has hung meanwhile is killed."""

    replica_id: Annotated[int, OPERATIONAL, MUTABLE, PER_START] = 0
    """This replica group's id, from 0. Set it only for a trainer that you start with --role
    trainer."""

    group_size: Annotated[
        int,
        OPERATIONAL,
        MUTABLE,
        NoEffect(
            "this is TorchTitan's name for the number of replica groups",
            equals="fault_tolerance.replica_groups",
        ),
    ] = 0

    min_replica_size: Annotated[int, OPERATIONAL, MUTABLE, _ALL_GROUPS] = 1
    """Minimum number of replica groups that can commit a step. With fewer, training waits."""

    semi_sync_method: Annotated[str | None, SHAPES_LEARNING, SELECTS_OUTER_OPTIMIZER] = None
    """With "local_sgd" or "diloco", groups train independently and synchronize parameters once per
    window of sync_steps steps (docs/reference/semi_sync.md). None: average gradients at every
    step."""

    sync_steps: Annotated[int, SHAPES_SAMPLES, _SEMI_SYNC_ONLY] = 5
    """Inner steps per window. training.steps and the LR schedule then count windows."""

    should_quantize: Annotated[bool, SHAPES_LEARNING, _SEMI_SYNC_ONLY] = False
    """Send pseudo-gradients, the changes of the parameters over a window, as integers of
    quantize_bits bits."""

    fragment_sync_delay: Annotated[int, SHAPES_LEARNING, _SEMI_SYNC_ONLY] = 0
    """Inner steps between sending a fragment and merging the result. Above 0, fragments are also
    synchronized inside a window (streaming)."""

    fragment_update_alpha: Annotated[float, SHAPES_LEARNING, _SEMI_SYNC_ONLY] = 0.0
    """Weight of a group's local parameters when it merges a fragment: 0 takes the global
    parameters, 1 keeps the local ones. Above 0, it turns streaming on."""

    module_fqns_per_model_fragment: Annotated[list[list[str]], SHAPES_LEARNING, _SEMI_SYNC_ONLY] = (
        field(default_factory=list)
    )
    """Module names of each fragment. Together they must cover every parameter. Empty: use
    num_fragments."""

    num_fragments: Annotated[int, SHAPES_LEARNING, _SEMI_SYNC_ONLY] = 1
    """Number of fragments of about equal size into which semi-sync training splits the model. Each
    is synchronized separately."""

    # This package's keys ----------------------------------------------------------------
    replica_groups: Annotated[PositiveInt, OPERATIONAL, MUTABLE, SETS_PACE, Automatic(1, _OFF)] = 2
    """Number of replica groups that `torchtitan run` starts."""

    ranks_per_group: Annotated[PositiveInt, OPERATIONAL, MUTABLE, SETS_PACE, _ROOM_FOR_CONTEXT] = 1
    """Number of ranks (processes) in each replica group."""

    heartbeat_timeout_ms: Annotated[PositiveInt, OPERATIONAL, MUTABLE] = 5000
    """Milliseconds without a heartbeat after which the lighthouse considers a group dead. A rank
    that holds the GIL, or is blocked by its storage, sends none."""

    join_timeout_ms: Annotated[PositiveInt, OPERATIONAL, MUTABLE] = 1000
    """Milliseconds that the lighthouse waits for late groups once it could form a quorum."""

    # A smaller minimum would form quorums that cannot commit; a larger one would stall groups
    # that can.
    lighthouse_min_replicas: Annotated[
        int,
        OPERATIONAL,
        MUTABLE,
        NoEffect(
            "the lighthouse uses the same minimum as the replica groups",
            equals="fault_tolerance.min_replica_size",
        ),
    ] = 0

    quorum_timeout_s: Annotated[PositiveInt, OPERATIONAL, MUTABLE] = 300
    """Seconds that a group waits for a quorum before it fails. It keeps waiting while another group
    is working or waiting for a batch."""

    quorum_retries: Annotated[NonNegativeInt, OPERATIONAL, MUTABLE, _EVERY_SECOND] = 299
    """Retries of a quorum request within quorum_timeout_s, for example while the lighthouse
    restarts. They are quorum_timeout_s / (quorum_retries + 1) seconds apart."""

    manager_timeout_s: Annotated[
        PositiveInt, OPERATIONAL, MUTABLE, _AS_A_COLLECTIVE, Unlisted()
    ] = 100
    """Timeout for a commit vote, and for a stall in the state transfer of a heal, in seconds."""

    max_commit_retries: Annotated[PositiveInt, OPERATIONAL, MUTABLE] = 20
    """Times that a group retries a refused step with the same quorum members before it fails."""

    heal_address: Annotated[str, OPERATIONAL] = ""
    """Host or host:port from which other groups fetch this group's state to heal. Empty: the
    address that it listens on (loopback, or TORCHTITAN_RL_FT_HOST). It is printed at startup."""

    heal_port: Annotated[Port, OPERATIONAL] = 0
    """Port on which the job's first rank serves its state for healing. Further ranks use the
    following ports, and a port in heal_address counts up in the same way. 0: any free port."""

    # With a real model, the transfer is most of any heal.
    heal_warn_share: Annotated[float, OPERATIONAL, UP_TO_ONE] = 1.0
    """Warn when the state transfer takes more than a second and more than this fraction of a heal,
    which lasts from the quorum request until the state is loaded."""

    outer_lr: Annotated[float, SHAPES_LEARNING, _SEMI_SYNC_ONLY, _DILOCO_ONLY] = 0.7
    """Learning rate of the outer optimizer."""

    outer_momentum: Annotated[
        float, SHAPES_LEARNING, SELECTS_OUTER_OPTIMIZER, _SEMI_SYNC_ONLY, _DILOCO_ONLY
    ] = 0.9
    """Nesterov momentum of the outer optimizer, from 0 to below 1."""

    quantize_bits: Annotated[int, SHAPES_LEARNING, _EIGHT_OR_FOUR, _QUANTIZED_ONLY] = 8
    """Bits per value of a quantized pseudo-gradient. 8 sends about a quarter of the bytes of
    float32, and 4 about an eighth, with a larger rounding error (docs/reference/semi_sync.md)."""

    @property
    def connect_timeout_s(self) -> float:
        """Timeout for connecting to a torchft manager or the lighthouse."""
        return max(20, self.heartbeat_timeout_ms / 1000)
