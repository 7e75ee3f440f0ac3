"""`torchtitan rollback --into`: a new run that continues after a step of another."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.liveness import error_record
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.stored_run import FILE_NAME
from torchtitan_rl_ft.config.derived import homes, mirror
from torchtitan_rl_ft.config.derived.model_folder import converted_folder, metadata_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning import memory_changes
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import experiment
from torchtitan_rl_ft.job.rollback import applying
from torchtitan_rl_ft.job.rollback.later_files import hidden_exports, step_files
from torchtitan_rl_ft.job.rollback.target import Target
from torchtitan_rl_ft.job.upgrade.folder import upgrade
from torchtitan_rl_ft.journal.checkpoints import is_downloaded, mark_downloaded
from torchtitan_rl_ft.models.hub import RECORD_FILE
from torchtitan_rl_ft.models.images.packs import SUFFIX
from torchtitan_rl_ft.rollout import outdated_samples, stages
from torchtitan_rl_ft.rollout.evaluation import series
from torchtitan_rl_ft.serving.policy.versions import VERSIONS_FILE, VersionStore
from torchtitan_rl_ft.task.chat import run_date
from torchtitan_rl_ft.task.plugins import script_mark


def files_to_copy(
    job: Resolved, target: Target, checkpoints: str = "checkpoint"
) -> dict[Path, Path]:
    """The files from which a run continues after `target`, and those of its results so far. Each
    is listed under its path in a new run folder, whose checkpoint folder is `checkpoints`.

    Logs, dumps, other checkpoints and all that names a process, a session or a W&B run stay behind.
    """
    run = job.run_folder
    results = (f for f in step_files(job, sealed=0) if f.step <= target.step)
    pinned = glob(run.path, f"frozen_models/[!.]*/{RECORD_FILE}")  # the hub has their weights
    paths = [
        *(run.resolved_config, run.path / run_date.FILE, run.path / series.FILE),
        run.path / script_mark.FILE,
        *(run.path / error_record.FILE, *glob(run.path, f"{memory_changes.FOLDER}/**/*.json")),
        *(run.model, converted_folder(job), metadata_folder(job)),
        *(run.journal / name for name in (FILE_NAME, f"{FILE_NAME}-wal")),
        *(run.journal / name for name in (experiment.FILE, outdated_samples.FILE)),
        *target.batch_files,
        *target.record_files,
        *glob(stages.folder_of(run), "[!.]*"),
        *(run.weights / VERSIONS_FILE, run.plugin_history),
        *logs_of(run),
        *(
            file
            for record in pinned
            for file in record.parent.iterdir()
            if file.suffix != ".safetensors"
        ),
        *(f.path for f in results if f.kind.startswith(("evaluations", "export_best"))),
    ]
    sources = {path.relative_to(run.path): path for path in paths}
    for export in hidden_exports(run):
        if export.kind.startswith("export_best") and export.step <= target.step:
            sources[Path(export.kind)] = export.path
    if target.base.path:
        sources[Path(checkpoints, Path(target.base.path).name)] = Path(target.base.path)
    return {
        name / file.relative_to(source): file
        for name, source in sources.items()
        for file in sorted([source, *glob(source, "**/*")])
        if file.is_file()
    }


def logs_of(run: RunFolder) -> list[Path]:
    """The files and folders that grow with every step. A snapshot precedes what it has read."""
    events = run.events, run.events.with_suffix(".recent")
    return [run.path / "snapshots", run.metrics, *events, run.older_transcripts, run.transcripts]


def require_unused(job: Resolved, new: RunFolder) -> None:
    """Refuse a folder for the copy that is not empty, or that lies inside the original. Raises
    ConfigError, OSError."""
    run = job.run_folder.path
    for taken in (run, (run / job.get(homes.CHECKPOINTS)).resolve()):
        if new.path.is_relative_to(taken):
            raise ConfigError(f"--into {new.path}: name a folder outside {taken}")
    file = next(filter(Path.is_file, new.path.parents), None)
    if file:
        raise ConfigError(f"--into {new.path}: {file} is not a directory")
    if new.path.exists() and (not new.path.is_dir() or any(new.path.iterdir())):
        raise ConfigError(f"--into {new.path} is in use: name a new or empty folder")


def self_contained(job: Resolved) -> Resolved:
    """The job with all its outputs in its run folder."""
    for key, path in homes.Home.of(job).outputs.items():
        if not Path(path).is_relative_to(job.run_folder.path):
            job = job.with_choice(key, homes.usual_output(key, Path(path)), "the run is a copy")
    return job


def copy_into(
    job: Resolved, target: Target, new: RunFolder, fetch: Callable[[Path], None] | None
) -> None:
    """Make `new` a run that continues after `target`, and leave the original as it is.

    `new` appears whole or not at all. `fetch` puts the checkpoint, if the run lacks it, into a
    folder. Raises like `roll_back`, and ConfigError.
    """
    original = homes.Home.of(job)
    original.copied = True
    former = [*homes.former_homes(job.run_folder), original]
    copy = self_contained(homes.on_its_own(_in(job, new.path), former))
    if copy.get(mirror.KEY):
        copy = copy.with_choice(mirror.KEY, "", "the mirror belongs to the original")
    with files.atomic_folder(new.path) as partial:
        RunFolder(partial).create()
        run, wanted = job.run_folder, files_to_copy(job, target, copy.get(homes.CHECKPOINTS))
        for file in step_files(job, sealed=0):
            if file.kind == "responses" and file.step <= target.step:
                wanted[file.path.relative_to(run.path)] = file.path
        if target.base.path and is_downloaded(Path(target.base.path)):
            mark_downloaded(partial / copy.get(homes.CHECKPOINTS))
        if os.access(run.inputs, os.R_OK):  # not those of another user
            files.copy_tree(run.inputs, RunFolder(partial).inputs)
            # A script's data, and that of an earlier stage, may be nowhere else.
            for pack in (p for k in ("data", "stage") for p in glob(run.images, f"{k}-*{SUFFIX}")):
                RunFolder(partial).images.mkdir(exist_ok=True)
                files.link_or_copy(pack, RunFolder(partial).images / pack.name)
        for name, source in wanted.items():
            (partial / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, partial / name)
            with files.if_offered():
                os.chmod(partial / name, source.stat().st_mode | 0o200)
        if fetch:
            fetch(partial / copy.get(homes.CHECKPOINTS))
        folder = RunFolder(partial)
        upgrade(folder)
        VersionStore(folder.weights).forget(lambda numbered: True)
        with applying.open_journal(folder) as journal:
            applying.apply(_in(copy, partial), journal, applying.Intent.of(target))
            journal.free_through(target.base.step)
            checkpoints = new.path / copy.get(homes.CHECKPOINTS)
            journal.move_checkpoints(lambda path: str(checkpoints / Path(path).name))
        copy.write(folder, former)
        require_unused(job, new)  # a job may have started there meanwhile


def _in(job: Resolved, folder: Path) -> Resolved:
    """Return the job with another run folder."""
    return job.with_choice("job.dump_folder", str(folder), "torchtitan rollback --into")
