"""`[cluster]`: the hosts on which trainers and engines run."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal

from torchtitan_rl_ft.config.markers import COMMAND, MUTABLE, OPERATIONAL, Unused, every_key, when
from torchtitan_rl_ft.config.ranges import NonNegativeFloat, NonNegativeInt, PositiveFloat


@every_key(OPERATIONAL)
@dataclass(kw_only=True, slots=True)
class ClusterSection:
    launcher: Literal["local", "ray"] = "local"
    """With "local", every process runs on this host. With "ray", trainers and engines run on the
    nodes of a Ray cluster (docs/reference/cluster.md)."""

    # job/session.py checks that another address leads to the session's cluster.
    address: Annotated[str, MUTABLE] = "auto"
    """The Ray cluster, as HOST:PORT of its head. "auto" finds the one that runs on this host."""

    allow_unauthenticated: Annotated[bool, MUTABLE] = False
    """Accept a Ray cluster without token authentication. Whoever reaches it can read the job's
    secret."""

    autoscale: Annotated[bool, MUTABLE] = False
    """Ask Ray's autoscaler for the devices of all roles, so that it adds and replaces nodes. Ray
    keeps one such request per cluster, so set this in one job at a time
    (docs/reference/cluster.md)."""

    spare_nodes: Annotated[NonNegativeInt, MUTABLE] = 0
    """Number of idle nodes that autoscale requests in addition, to replace lost nodes quickly."""

    expected_nodes: Annotated[NonNegativeInt, MUTABLE] = 0
    """At startup, wait for this many nodes, including the head, even if the job fits on fewer."""

    join_timeout_s: Annotated[NonNegativeFloat, MUTABLE] = 60.0
    """Seconds to wait at startup for missing nodes or devices. If devices are still missing, a new
    run fails. A resumed run continues if fault_tolerance.min_replica_size groups and
    rollout.min_engines engines fit."""

    node_timeout_s: PositiveFloat = 10.0
    """A node that does not answer for this long is lost, and its roles start elsewhere."""

    nodes_per_group: Annotated[NonNegativeInt, MUTABLE] = 0
    """The number of nodes that one replica group spans. 0: as few as can hold it."""

    exclude_nodes: Annotated[list[str], MUTABLE] = field(default_factory=list)
    """Host names or IP addresses of nodes on which no trainer or engine may run."""

    health_command: Annotated[str | list[str], MUTABLE, COMMAND] = ""
    """Command to run on a node before each start of a trainer or an engine there. If it fails, the
    role starts elsewhere (docs/reference/cluster.md). Empty: none."""

    health_timeout_s: Annotated[
        PositiveFloat, MUTABLE, Unused(when("cluster.health_command", ""))
    ] = 120.0
    """Seconds after which the health command is killed and counts as failed."""

    @property
    def on_ray(self) -> bool:
        return self.launcher == "ray"
