"""Splits the recovery from a fault into its parts, by the events and the replacement's log."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

from torchtitan_rl_ft.base.events.log import Event, Kind
from torchtitan_rl_ft.base.run_folder import RunFolder

DETECTION, IMPORTS, CUDA, COMPILING, LOADING = PARTS = (
    *("detection", "imports", "CUDA", "compiling", "loading"),
)
LOG_ENV = {"SGLANG_LOG_MS": "1"}

_TIME = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d[.,]\d{3}")

Mark = tuple[str, float | None]
"""A part, and when it ended on the wall clock, if that is known."""


def parts_s(events: Sequence[Event], run: RunFolder, name: str, fault_s: float) -> dict[str, float]:
    """The seconds of each part, for the fault that hit `name` at `fault_s` on the wall clock."""
    later = [e for e in events if e.wall_s > fault_s and e.data.get("subject", e.name) == name]

    def first(*kinds: Kind) -> float | None:
        return next((e.wall_s for e in later if e.kind in kinds), None)

    log = Path(next(e for e in later if e.kind == Kind.SPAWN).data["log"])
    # The ranks of a larger group log beside their launcher.
    rank_log = run.path / "logs" / f"{log.parent.name}.0" / log.name
    lines = (rank_log if rank_log.exists() else log).read_text(errors="replace").splitlines()
    marks: list[Mark] = [(DETECTION, first(Kind.EXIT)), (IMPORTS, first(Kind.SPAWN))]
    if name.startswith("trainer"):
        marks += [
            (IMPORTS, logged_s(lines, "torchtitan version")),
            (CUDA, logged_s(lines, "INFO - Building (?!device mesh)")),
            (LOADING, logged_s(lines, "Warm-up begins")),
            (COMPILING, logged_s(lines, "Warm-up ends")),
            (LOADING, first(Kind.MEMORY_SNAPSHOT, Kind.RESTORE, Kind.HEAL)),
        ]
    else:
        marks += [
            (IMPORTS, logged_s(lines, r"PID\d+\]")),  # the scheduler's first line
            (CUDA, logged_s(lines, "Load weight begin")),
            (LOADING, logged_s(lines, "Load weight end")),
            (COMPILING, first(Kind.READY)),
            (LOADING, first(Kind.INSTALL)),
        ]
    return between(fault_s, marks)


def logged_s(lines: Sequence[str], pattern: str) -> float | None:
    """The time of the first line that matches."""
    for line in lines:
        if re.search(pattern, line) and (found := _TIME.search(line)):
            return datetime.fromisoformat(found[0]).timestamp()
    return None


def between(start_s: float, marks: Sequence[Mark]) -> dict[str, float]:
    """A part that a warm replacement had finished before the fault takes no time. One without a
    mark counts as the next."""
    found = dict.fromkeys(PARTS, 0.0)
    for part, end_s in marks:
        if end_s is not None and end_s > start_s:
            found[part] += end_s - start_s
            start_s = end_s
    return found
