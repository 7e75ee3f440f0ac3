"""`[fault_tolerance]`: the trainer's replica groups.

The first keys are TorchTitan's, with its names and defaults; a test keeps them equal. The others
expose torchft settings that TorchTitan does not.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from torchtitan_rl_ft.config.ranges import (
    UP_TO_ONE,
    NonNegativeInt,
    Port,
    PositiveInt,
)


@dataclass(kw_only=True, slots=True)
class FaultToleranceSection:
    # TorchTitan's keys ------------------------------------------------------------------
    enable: bool = False
    """Train with replica groups under torchft, so that training continues when a group fails.
    False: a single group trains without torchft."""

    process_group: str = "gloo"
    """Backend for collectives between replica groups: "gloo" or "nccl". If you do not set it, a job
    on GPUs uses nccl, unless training.enable_cpu_offload is on."""

    process_group_timeout_ms: PositiveInt = 10000
    """Timeout of a collective between replica groups, and of a stall in a heal, in milliseconds.
    After a timeout the step is retried, and a group that has hung meanwhile is killed."""

    replica_id: int = 0
    """This replica group's id, from 0. Set it only for a trainer that you start with --role
    trainer."""

    group_size: int = 0  # see schema/no_effect.py

    min_replica_size: int = 1
    """Minimum number of replica groups that can commit a step. With fewer, training waits."""

    semi_sync_method: str | None = None
    """With "local_sgd" or "diloco", groups train independently and synchronize parameters once per
    window of sync_steps steps (docs/semi_sync.md). None: average gradients at every step."""

    sync_steps: int = 5
    """Inner steps per window. training.steps and the LR schedule then count windows. Semi-sync
    only."""

    should_quantize: bool = False
    """Send pseudo-gradients as 8-bit integers, about a quarter of the bytes of float32. Semi-sync
    only."""

    fragment_sync_delay: int = 0
    """Inner steps between sending a fragment and merging the result. Above 0, fragments are also
    synchronized inside a window (streaming). Semi-sync only."""

    fragment_update_alpha: float = 0.0
    """Weight of a group's local parameters when it merges a fragment: 0 takes the global
    parameters, 1 keeps the local ones. Above 0, it turns streaming on. Semi-sync only."""

    module_fqns_per_model_fragment: list[list[str]] = field(default_factory=list)
    """Module names of each fragment. Together they must cover every parameter. Empty: use
    num_fragments. Semi-sync only."""

    num_fragments: int = 1
    """Number of fragments of about equal size into which the model is split. Semi-sync only."""

    # This package's keys ----------------------------------------------------------------
    replica_groups: PositiveInt = 2
    """Number of replica groups that `torchtitan run` starts."""

    ranks_per_group: PositiveInt = 1
    """Number of ranks (processes) in each replica group."""

    heartbeat_interval_ms: PositiveInt = 100
    """Milliseconds between a group's heartbeats to the lighthouse."""

    heartbeat_timeout_ms: PositiveInt = 5000
    """Milliseconds without a heartbeat after which the lighthouse considers a group dead."""

    join_timeout_ms: PositiveInt = 1000
    """Milliseconds that the lighthouse waits for late groups once it could form a quorum."""

    quorum_tick_ms: PositiveInt = 50
    """Milliseconds between the lighthouse's attempts to form a quorum."""

    lighthouse_min_replicas: int = 0  # see schema/no_effect.py

    quorum_timeout_s: PositiveInt = 300
    """Seconds without a quorum, and without another group at work, after which a group fails."""

    quorum_retries: NonNegativeInt = 299
    """Retries of a quorum request within quorum_timeout_s, for example while the lighthouse
    restarts. They are quorum_timeout_s / (quorum_retries + 1) seconds apart."""

    connect_timeout_s: PositiveInt = 20
    """Timeout for connecting to a torchft manager or the lighthouse, in seconds."""

    manager_timeout_s: PositiveInt = 60
    """Timeout for a commit vote, and for a stall in the state transfer of a heal, in seconds."""

    max_commit_retries: PositiveInt = 20
    """Times that a group retries a refused step with the same quorum members before it fails."""

    heal_address: str = ""
    """Host or host:port from which other groups fetch this group's state to heal. Empty: the
    address that it listens on (loopback, or TORCHTITAN_RL_FT_HOST). It is printed at startup."""

    heal_port: Port = 0
    """Port on which the job's first rank serves its state for healing. Each further rank adds one,
    also to a port in heal_address. 0: any free port."""

    heal_warn_share: Annotated[float, UP_TO_ONE] = 0.5
    """Warn when the state transfer takes more than a second and more than this fraction of a heal,
    which lasts from the quorum request until the state is loaded."""

    outer_lr: float = 0.7
    """Learning rate of the outer optimizer. DiLoCo only."""

    outer_momentum: float = 0.9
    """Nesterov momentum of the outer optimizer, from 0 to below 1. DiLoCo only."""
