"""The rendezvous after an in-process restart: a group's launcher writes the number and the
port of each generation to a file, and its ranks poll it.

    PHASES/<group>.generation     {"generation": 2, "master_port": 40123}
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.storage.pause import patiently

GENERATION_ENV = "TORCHTITAN_RL_FT_GENERATION"
"""The group's generation when the rank was started. Unset if the rank has no launcher."""

RESTARTING = "restarting"
"""The phase of a rank that waits for the next generation."""


@dataclass(frozen=True)
class Regrouping:
    generation: int
    master_port: int


def write(folder: Path, group: str, found: Regrouping) -> None:
    """Raises OSError."""
    write_atomic(_path(folder, group), json.dumps(asdict(found)).encode())


def read(folder: Path, group: str) -> Regrouping | None:
    content = read_if_exists(_path(folder, group))
    if content is None:
        return None
    return Regrouping(**json.loads(content))


def forget(folder: Path, group: str) -> None:
    """For a new launcher, whose ranks would take the last rendezvous for their next one."""
    patiently(folder, lambda: _path(folder, group).unlink(missing_ok=True))


def _path(folder: Path, group: str) -> Path:
    return folder / f"{group}.generation"
