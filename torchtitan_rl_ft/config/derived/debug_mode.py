"""The debug modes, which run half of a job, and the paths of their dump files."""

from __future__ import annotations

import string
from enum import StrEnum
from pathlib import Path

from torchtitan_rl_ft.config.sections import RolloutSection

FIELD = "rollout_id"


class DebugMode(StrEnum):
    NONE = "none"
    ROLLOUT_ONLY = "rollout_only"  # no trainer, no lighthouse: samples are dumped
    TRAIN_ONLY = "train_only"  # no serving, no engine: batches come from dumps

    @property
    def trains(self) -> bool:
        return self is not DebugMode.ROLLOUT_ONLY

    @property
    def generates(self) -> bool:
        return self is not DebugMode.TRAIN_ONLY


def debug_mode(rollout: RolloutSection) -> DebugMode:
    """The mode of a job; dumps to load imply train_only."""
    if rollout.load_debug_rollout_data:
        return DebugMode.TRAIN_ONLY
    return DebugMode(rollout.debug_mode)


def journaling(rollout: RolloutSection) -> bool:
    """Whether the job keeps a journal in its run folder. A debug mode never does."""
    return rollout.journal and debug_mode(rollout) is DebugMode.NONE


def roles_of_trainers(rollout: RolloutSection) -> tuple[str, ...]:
    """The roles that a trainer talks to, besides the lighthouse."""
    return ("rollout", "serving") if debug_mode(rollout).generates else ("rollout",)


def dump_path(template: str, run_folder: Path, rollout_id: int) -> Path:
    """The file of one rollout. A relative template is in the run folder."""
    return run_folder / template.format(rollout_id=rollout_id)


def template_problem(template: str) -> str | None:
    """Why `template` cannot name one file per rollout, or None."""
    try:
        fields = {name for _, name, _, _ in string.Formatter().parse(template) if name is not None}
        if fields == {FIELD}:
            template.format(rollout_id=1)
    except ValueError as e:
        return f"the dump path is not a valid format string ({e})"
    if FIELD not in fields:
        return "the dump path must contain {rollout_id}"
    others = fields - {FIELD}
    if others:
        return f"the dump path may contain only {{rollout_id}}, not {{{min(others)}}}"
    return None
