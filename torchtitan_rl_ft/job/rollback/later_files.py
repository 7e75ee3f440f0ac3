"""Finds and removes what a run has written for the steps after one. All of it can be repeated."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from torchtitan_rl_ft.base.events.jsonl import parse_object
from torchtitan_rl_ft.base.files import finish_replacing, fsync_dir, hidden_by_a_kill, if_offered
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.config.derived.debug_mode import dump_path
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.reports.responses import STEP_FILE
from torchtitan_rl_ft.weights.export import adapters
from torchtitan_rl_ft.weights.export.writer import read_record

DUMP_KEYS = ("rollout.save_debug_rollout_data", "rollout.save_debug_train_data")
OF_LAST_STEP = (
    *("reward.png", "report.html", "trace.json.gz"),
    *("responses/dropped.jsonl", "plugins/steps"),
)
"""Views of the whole run, and the tool results of unfinished episodes."""

TRASH = ".discarded"


class StepFile(NamedTuple):
    """A file or folder that belongs to one step. `kind` is what the user is told that it is."""

    kind: str
    step: int
    path: Path


def step_files(job: Resolved, sealed: int) -> Iterator[StepFile]:
    """The files and folders of one step each. `sealed` is the last step with a batch."""
    run = job.run_folder
    for kind, folder, pattern in _numbered(job):
        for path in glob(folder, "*step*"):
            found = re.fullmatch(pattern, path.name)
            if found:
                yield StepFile(kind, int(found[1]), path)
    for path in glob(run.path, "export*"):
        own = re.fullmatch(r"export(_best)?(_adapter)?(_(series|step)_\d+)?", path.name)
        step = _step_of_export(path) if own else None
        if step is not None:
            yield StepFile(f"{path.name}/", step, path)
    for template in filter(None, map(job.get, DUMP_KEYS)):
        for step in range(1, sealed + 1):
            path = dump_path(template, run.path, step)
            if path.exists():
                yield StepFile("dumps", step, path)


def hidden_exports(run: RunFolder) -> Iterator[StepFile]:
    """The exports whose replacement was killed halfway. The next job would restore them."""
    for export in _replaced_exports(run):
        path = hidden_by_a_kill(export)
        step = _step_of_export(path) if path else None
        if path and step is not None:
            yield StepFile(f"{export.name}/", step, path)


def _step_of_export(path: Path) -> int | None:
    """Return the step in an export's record, or None if that is missing or damaged."""
    step = (read_record(path) or {}).get("step")
    return step if isinstance(step, int) else None


def _replaced_exports(run: RunFolder) -> list[Path]:
    """Return the exports that a job replaces in place: the final and the best model, and their
    adapters."""
    models = [run.export, run.export_best]
    return [*models, *map(adapters.beside, models)]


def _numbered(job: Resolved) -> list[tuple[str, Path, str]]:
    """Return each kind of output that has its step in its name, with its folder and a pattern for
    that name."""
    run, version = job.run_folder, r"step-(\d+)-[0-9a-z]{1,8}(-\w+)?"
    checkpoints = run.path / job.get("checkpoint.folder")
    return [
        ("checkpoints", checkpoints, version),
        ("Hugging Face checkpoints", checkpoints, r"hf-step-(\d+)"),
        ("published weights", run.weights, version),
        ("published adapters", run.adapters, version),
        ("evaluations", run.evaluation(0).parent, r"(?:series-\d+-)?step-(\d+)\.json"),
        ("responses", run.responses, STEP_FILE),
        ("profiles", run.profiles, r"step_(\d+)"),
    ]


def remove_after(job: Resolved, step: int, sealed: int) -> None:
    """Remove the outputs of all steps after `step`, and the views that cover them. Raises
    OSError."""
    run = job.run_folder
    folders = {run.path, run.plugins, *(folder for _, folder, _ in _numbered(job))}
    for folder in folders:
        if (folder / TRASH).exists():
            shutil.rmtree(folder / TRASH)
    for export in _replaced_exports(run):
        finish_replacing(export)  # the next job would restore a hidden export of a later step
    files = list(step_files(job, sealed))
    later = [file.path for file in files if file.step > step]
    for path in [*later, *(run.path / name for name in OF_LAST_STEP)]:
        if path.is_dir() and not path.is_symlink():
            # Half of an export may lack the record that gives its step.
            shutil.rmtree(path.rename(path.with_name(TRASH)))
        else:
            path.unlink(missing_ok=True)
        folders.add(path.parent)
    evaluated = (f.step for f in files if f.step <= step and f.path == run.evaluation(f.step))
    _show_evaluation(run, max(evaluated, default=None))
    for folder in filter(Path.exists, folders):
        fsync_dir(folder)


def _show_evaluation(run: RunFolder, step: int | None) -> None:
    """Make the evaluation of `step` the run's latest, or leave it without one."""
    run.latest_evaluation.unlink(missing_ok=True)
    if step is not None:
        shutil.copyfile(run.evaluation(step), run.latest_evaluation)
        fsync_dir(run.latest_evaluation)


def remove_lines(path: Path, key: str, unwanted: Callable[[int], bool]) -> None:
    """Remove the lines of a JSONL file by the number under `key`. Raises OSError."""

    def stays(line: bytes) -> bool:
        value: Any = None
        with contextlib.suppress(ValueError):
            value = (parse_object(line) or {}).get(key)
        return not (isinstance(value, int) and unwanted(value))

    if not path.exists():
        return
    temp = path.with_name(f".{path.name}.partial")
    with open(path, "rb") as old, open(temp, "wb") as new:
        with if_offered():
            shutil.copymode(path, temp)
        new.writelines(filter(stays, old))
        new.flush()
        os.fsync(new)
    temp.replace(path)
    fsync_dir(path.parent)
