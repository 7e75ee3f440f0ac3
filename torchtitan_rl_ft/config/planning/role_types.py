"""Every type of role that a job can have, and how many of it a configuration asks for.

An entry of `ROLE_TYPES` is all that the job's plan, the supervisor, `torchtitan run --role` and the
fault injector know of a role. The command line reads it, so this module imports little.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.derived.debug_mode import DebugMode
    from torchtitan_rl_ft.config.sections import Sections


class RoleKind(StrEnum):
    """Determines what a role's exit with code 0 means to the run."""

    DRIVER = "driver"  # the run is done
    WORKER = "worker"  # this trainer group is done
    SERVICE = "service"  # a fault: it must serve until it is stopped
    HELPER = "helper"  # a fault, but the run continues without it
    STANDBY = "standby"  # like HELPER, and it can replace a lost worker

    @property
    def optional(self) -> bool:
        return self in (RoleKind.HELPER, RoleKind.STANDBY)


@dataclass(frozen=True)
class RoleType:
    name: str
    kind: RoleKind | None = None
    """How the supervisor treats it. None if another role starts it."""

    module: str | None = None
    """The module of this package whose `main(resolved)` is `torchtitan run --role NAME`."""

    stage: Literal["training", "generation"] | None = None
    """A debug mode that leaves out this stage leaves out the role."""

    count: Callable[[Sections], int | bool] = lambda _: 1
    absent: str = ""
    """The setting that makes `count` zero, for messages. It is formatted with the sections, `s`."""

    numbered: bool = False
    """The roles are named NAME-0, NAME-1 and so on."""

    ranks: Callable[[Sections], int] = lambda _: 0
    """The devices that each role holds."""

    threads: Literal["trainer", "engine"] | None = None
    """The ranks that it starts, which share the host's cores. Other roles get one thread."""

    def runs_in(self, mode: DebugMode) -> bool:
        return {None: True, "training": mode.trains, "generation": mode.generates}[self.stage]


def _standbys(sections: Sections) -> int:
    recovery = sections.recovery
    if recovery.standby == "spare":
        return recovery.standby_groups
    if recovery.warm_trainers:
        return sections.fault_tolerance.replica_groups
    # On Ray a process cannot change its devices, so the group itself starts on an engine's.
    return recovery.standby == "from_rollout" and not sections.cluster.on_ray


_IN_START_ORDER = (
    RoleType(
        "lighthouse",
        RoleKind.SERVICE,
        "job.roles.lighthouse",
        stage="training",
        count=lambda s: s.fault_tolerance.enable,
        absent="fault_tolerance.enable = false",
    ),
    RoleType(
        "serving", RoleKind.SERVICE, "job.roles.serving", stage="generation", threads="engine"
    ),
    # Each engine group has its own count and ranks.
    RoleType("engine", stage="generation", numbered=True),
    RoleType("rollout", RoleKind.DRIVER, "job.roles.rollout"),
    RoleType(
        "trainer",
        RoleKind.WORKER,
        "job.roles.trainer",
        stage="training",
        count=lambda s: s.fault_tolerance.replica_groups,
        numbered=True,
        ranks=lambda s: s.fault_tolerance.ranks_per_group,
        threads="trainer",
    ),
    RoleType(
        "standby",
        RoleKind.STANDBY,
        stage="training",
        count=_standbys,
        absent='recovery.standby = "{s.recovery.standby}"',
        numbered=True,
        ranks=lambda s: s.fault_tolerance.ranks_per_group * (s.recovery.standby == "spare"),
        threads="trainer",
    ),
    RoleType(
        "inspector",
        RoleKind.HELPER,
        "job.roles.inspector",
        count=lambda s: s.recovery.run_workload_inspector_server,
        absent="recovery.run_workload_inspector_server = false",
    ),
    RoleType(
        "chaos",
        RoleKind.SERVICE,
        "job.chaos.role",
        count=lambda s: s.chaos.enable,
        absent="chaos.enable = false",
    ),
    # The weight servers of one host. On a cluster, each node that needs one has one.
    RoleType(
        "relay",
        stage="generation",
        count=lambda s: s.weights.holders * (s.rollout.weight_transport != "disk"),
        absent='rollout.weight_transport = "disk"',
        numbered=True,
    ),
    RoleType(
        "environment",
        stage="generation",
        count=lambda s: bool(s.environments),
        absent="environment.tools, factory and agent are empty",
    ),
)

ROLE_TYPES = {role.name: role for role in _IN_START_ORDER}
