"""One role of a job, as the keeper is told of it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from torchtitan_rl_ft.run_folder import ProcessId
from torchtitan_rl_ft.supervisor.lifecycle import RoleKind


@dataclass(frozen=True)
class RoleSpec:
    """One role to keep running."""

    name: str
    kind: RoleKind
    argv: tuple[str, ...]
    outlives_parent: bool = False
    """It, and what it starts, is not ended by our death."""

    adopt: tuple[ProcessId, Path] | None = None
    """The role is up already, as this process with this log."""

    env: Mapping[str, str] = field(default_factory=dict)
    """What its environment has beside that of all roles."""


def replica_id(name: str) -> int:
    """Of the role "trainer-N"."""
    return int(name.rpartition("-")[2])
