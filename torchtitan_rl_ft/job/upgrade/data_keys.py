"""Converts what a run has stored about its data: its rule for images, its kept rows and commits."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Container
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.stored_run import StoredRun
from torchtitan_rl_ft.config.derived.debug_mode import journaling
from torchtitan_rl_ft.config.resolve import Resolved

_IMAGES = {"0.3": "none", "0.4": "all", "0.5": "auto"}
"""The `image_rule` that 0.5.0 stored -> `data.images`."""


def explicit_keys(job: Resolved, stored: Container[str], folder: Path) -> dict[str, Any]:
    """Return the keys that make today's reader treat the data's images as the run did.

    `job` is the last one of the run in `folder`, and `stored` has the keys that it knew.
    """
    if not job.sections.data.path or "data.images" in stored:
        return {}
    run = RunFolder(folder)
    cursor = None
    with contextlib.suppress(ValueError):  # rollout reports the damage
        journal = StoredRun(run.journal if journaling(job.sections.rollout) else None)
        cursor = json.loads(journal.cursor() or "null")
    if not (isinstance(cursor, dict) and "content" in cursor):
        return {}
    images = _images(cursor, stored, run)
    return {"data.images": images} if images != job.get("data.images") else {}


def _images(cursor: dict[str, Any], stored: Container[str], run: RunFolder) -> str:
    """Work out the run's `data.images` from its position in the data, or else from its release."""
    if "images" in cursor:  # the upgrade is repeated
        return cursor["images"]
    if "image_rule" in cursor:
        return _IMAGES[cursor["image_rule"]]
    if "data.max_image_pixels" not in stored:  # 0.3.0 or earlier
        return "none"
    # A job of 0.4.0 refused a run whose rows it read in another way. One of 0.5.0 that has drawn
    # no prompt yet has its rule in the rows that it has kept.
    from torchtitan_rl_ft.task.data.store import read_store  # slow to import

    with contextlib.suppress(FileNotFoundError, PermissionError, ValueError):
        inputs = run.latest_inputs()
        for path in glob(inputs, "data/*.rows") if inputs else ():
            return read_store(path).summary.images.value
    return "all"


def summary_of_rows(summary: dict[str, Any]) -> dict[str, Any]:
    """The summary of the rows that a job of 0.4.0 or 0.5.0 has kept."""
    images = summary.get("images") or _IMAGES[summary.get("image_rule", "0.4")]
    return summary | {"images": images, "parts": [{"start": 0, "layout": summary.get("layout")}]}


def commits(cursor: dict[str, Any], path: str) -> dict[str, str]:
    """0.1.0 stored only the commit of the data set at `data.path`."""
    return {} if "@" in path else {path: cursor["commit"]}
