"""Says why a run folder cannot be written, for the checks and for an OSError during a start."""

from __future__ import annotations

import os
from pathlib import Path

from torchtitan_rl_ft.base.host.gpus import GpusBusy
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.mirror.store import MirrorError


def describe_error(job: Resolved, error: OSError) -> str:
    """The message for an OSError during a start."""
    if isinstance(error, MirrorError | GpusBusy):
        return str(error)
    return run_folder_problem(job) or (
        f"run folder {job.run_folder.path}: {error.strerror or error}: {error.filename or ''}"
    )


def run_folder_problem(job: Resolved) -> str | None:
    """Say why the run folder cannot be written, with the remedy, or return None."""
    why = obstacle(job.run_folder.path)
    return why and f"run folder {job.run_folder.path}: {why}: set job.dump_folder to another folder"


def obstacle(folder: Path) -> str | None:
    """Why this user cannot create files in `folder`, which need not exist."""
    existing = next(path for path in (folder, *folder.parents) if os.path.lexists(path))
    if not os.path.isdir(existing):
        return f"{existing} is not a directory"
    return None if os.access(existing, os.W_OK | os.X_OK) else f"{existing} is not writable"
