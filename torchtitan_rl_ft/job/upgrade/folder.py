"""Rewrites a run folder in this release's format.

Each step replaces whole files, and finds nothing to do the second time. The configuration comes
last, because it has the format number. So the next call completes an upgrade that was killed.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.run_format import FORMAT
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config import stored
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning import memory_changes
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.upgrade import evaluations
from torchtitan_rl_ft.rollout.evaluation.series import read_object


def plugin_history(job: Resolved) -> None:
    """Up to 0.5.0, it listed the functions that had worked once, and kept no counts. Without
    those, the journal's batches count as scored."""
    path = job.run_folder.plugin_history
    stored = read_object(path)
    if isinstance(stored.get("proven"), list):
        kept = {key: stored[key] for key in stored.keys() & {"fingerprint"}}
        files.write_atomic(path, json.dumps(kept).encode())


def trainer_memory(job: Resolved) -> None:
    """0.4.0 kept the savings of each rank in `memory/`, and every group took over those of all."""
    folder = job.run_folder.path / memory_changes.FOLDER
    by_conditions: dict[str, dict[Path, dict[str, Any]]] = defaultdict(dict)
    for path in glob(folder, "[!.]*.*.*.json"):
        record = read_object(path)
        if record.keys() == {"micro_batch_tokens", "full_checkpointing"}:
            by_conditions[path.name.split(".")[-2]][path] = record
    for conditions, records in by_conditions.items():
        newer = glob(folder, f"trainers/[!.]*.{conditions}.json")
        if any(read_object(path).get("serial") for path in newer):  # a job of 0.5.0 has read them
            continue
        limits = [record["micro_batch_tokens"] for record in records.values()]
        savings = {
            "micro_batch_tokens": min(filter(None, limits), default=0),
            "full_checkpointing": any(record["full_checkpointing"] for record in records.values()),
        }
        for path in records:
            record = savings | {"group": path.name.partition(".")[0]}
            files.write_atomic(folder / "trainers" / path.name, json.dumps(record).encode())


def wandb_id(job: Resolved) -> None:
    """A W&B run that was begun without a salt keeps its id."""
    folder = job.run_folder.path / "wandb"
    if (folder / ".written.json").exists() and not (folder / ".id_salt").exists():
        files.write_atomic(folder / ".id_salt", b"")


STEPS: dict[Callable[[Resolved], None], int] = {
    evaluations.leave_note: 2,
    plugin_history: 2,
    trainer_memory: 2,
    wandb_id: 2,
}
"""With the format that each leads to. Each gets the run's last job, as `configuration.py` converts
it."""


def is_due(run: RunFolder) -> bool:
    """Whether the folder holds a run of an earlier format. Raises OSError, and ConfigError if its
    format is newer."""
    try:
        return stored.as_stored(run.resolved_config)["format"] < FORMAT
    except (FileNotFoundError, NotADirectoryError, ValueError):  # its readers report damage
        return False


def upgrade(run: RunFolder) -> None:
    """Convert the run in place, if that is due. The caller holds the run folder's lock. Raises
    ConfigError, OSError."""
    if not is_due(run):
        return
    job = Resolved.read(run.path, only_to_look=True)
    if job.sections.data.has_rows and StoredRun(run.journal).was_used():
        StoredRun(run.journal, _refuse).cursor()  # or the run would lose the keys of its data
    data = stored.read(run.resolved_config)
    found = stored.as_stored(run.resolved_config)["format"]
    for step, later in STEPS.items():
        if found < later:
            step(job)
    files.write_atomic(run.resolved_config, stored.encoded(data))


def _refuse(problem: str) -> None:
    raise ConfigError(f"{problem}: restore the journal, or set job.dump_folder to another folder")
