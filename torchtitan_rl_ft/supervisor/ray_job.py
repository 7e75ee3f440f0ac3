"""Adapts a job that was started by `ray job submit`.

Ray unpacks `--working-dir` into a temporary folder whose name changes with its content. The job
works in a copy inside the run folder instead. The paths of its data and plug-ins then stay the same
when it is submitted again, and stay valid after Ray has removed its own folder.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
from pathlib import Path

from torchtitan_rl_ft.base.files import copy_tree
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.task.plugins import objects

JOB_CONFIG_ENV = "RAY_JOB_CONFIG_JSON_ENV_VAR"
RAYS_FOLDER = "working_dir_files"
"""Holds the working directories that Ray has unpacked on a node."""

COPY = "working_dir"


def settle(resolved: Resolved) -> Resolved:
    """Move this process into the copy, and return the job with the paths of the copy. The caller
    holds the run folder's lock. Raises ConfigError, OSError."""
    if JOB_CONFIG_ENV not in os.environ:
        return resolved
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})  # Ray blocks it
    source = working_directory(resolved)
    if source is None:
        return resolved
    cwd, run = Path.cwd(), resolved.run_folder.path
    copy = run / COPY
    _replace_content(copy, source)

    def moved(text: str) -> str:
        return text.replace(str(source), str(copy))

    os.chdir(moved(str(cwd)))
    sys.path[:] = map(moved, sys.path)
    objects.follow_move(str(source), str(copy))
    os.environ.update({k: moved(os.environ[k]) for k in ("PWD", "PYTHONPATH") if k in os.environ})
    values, origins = json.loads(
        json.dumps([resolved.values, resolved.origins]).replace(_escaped(source), _escaped(copy))
    )
    return Resolved(values, origins)


def working_directory(resolved: Resolved) -> Path | None:
    """Ray's temporary folder, if this process works in it. Raises ConfigError if the run folder
    depends on it."""
    if JOB_CONFIG_ENV not in os.environ:
        return None
    cwd, run = Path.cwd(), resolved.run_folder.path
    source = next((p for p in (cwd, *cwd.parents) if p.parent.name == RAYS_FOLDER), None)
    if source is None:
        return None
    if run.is_relative_to(source) or not os.path.isabs(resolved.sections.job.dump_folder):
        raise ConfigError(
            f"{resolved.where('job.dump_folder')} depends on the working directory of "
            "`ray job submit`, which is temporary: give an absolute path that all nodes share"
        )
    return source


def _replace_content(folder: Path, source: Path) -> None:
    """The folder itself stays, because a kept serving role works in it."""
    for entry in list(folder.glob("*")):
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()
    copy_tree(source, folder)


def _escaped(path: Path) -> str:
    return json.dumps(str(path))[1:-1]
