"""The description of a role that the supervisor keeps running."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from torchtitan_rl_ft.planning.role_types import RoleKind
from torchtitan_rl_ft.run_folder import ProcessId


@dataclass(frozen=True)
class RoleSpec:
    """One role to keep running."""

    name: str
    kind: RoleKind
    argv: tuple[str, ...]
    outlives_parent: bool = False
    """The role survives the supervisor's death."""

    hands_over_children: bool = False
    """Its children survive its exit, because its successor adopts them."""

    adopt: tuple[ProcessId, Path] | None = None
    """The process and log of a role that is already running."""

    env: Mapping[str, str] = field(default_factory=dict)
    """Variables added to the environment that all roles share."""


def replica_id(name: str) -> int:
    """Return N for the role name "trainer-N"."""
    return int(name.rpartition("-")[2])
