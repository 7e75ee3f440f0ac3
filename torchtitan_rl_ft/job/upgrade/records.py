"""Converts the small records of a run folder. Each function raises OSError."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.config.planning import memory_changes
from torchtitan_rl_ft.config.resolve import Resolved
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
