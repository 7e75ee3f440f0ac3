"""Turns what a run has guessed about its data into explicit keys."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Container
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.config.derived.debug_mode import journaling
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections.data import paths_of
from torchtitan_rl_ft.journal.stored_run import StoredRun
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.storage.listing import glob

_IMAGES = {"0.3": "none", "0.4": "all", "0.5": "auto"}
"""The `image_rule` that 0.5.0 stored -> `data.images`."""


def explicit_keys(job: Resolved, stored: Container[str], folder: Path) -> dict[str, Any]:
    """`job` is the last one of the run in `folder`, and `stored` has the keys that it knew."""
    if not job.sections.data.path:
        return {}
    run = RunFolder(folder)
    cursor = None
    with contextlib.suppress(ValueError):  # rollout reports the damage
        journal = StoredRun(run.journal if journaling(job.sections.rollout) else None)
        cursor = json.loads(journal.cursor() or "null")
    if not (isinstance(cursor, dict) and "content" in cursor):
        return {}
    found = _columns(job, *cursor.get("columns", ("", "")))
    if "data.images" not in stored:
        found["data.images"] = _images(cursor, stored, run)
    return {key: value for key, value in found.items() if value != job.get(key)}


def _columns(job: Resolved, prompt: str, answer: str) -> dict[str, str]:
    """The keys hold for all of a job's data, so they stay unset if a part may have other columns.
    A resume then compares the columns that it finds with the journal's."""
    from torchtitan_rl_ft.data.objects import PREFIX  # slow to import

    data = job.sections.data
    paths = paths_of(data.path)
    has_parts = paths[1:] or any(each.path or each.split for each in data.sets)
    # The kept rows of a script are named after the keys. An environment's columns are optional
    # only while they are unset.
    if has_parts or paths[0].startswith(PREFIX) or job.sections.environment.sets_task:
        return {}
    found = {"data.answer_key": data.answer_key or answer}
    if not data.prompt_template:
        found["data.prompt_key"] = data.prompt_key or prompt
    return found


def _images(cursor: dict[str, Any], stored: Container[str], run: RunFolder) -> str:
    if "images" in cursor:  # the upgrade is repeated
        return cursor["images"]
    if "image_rule" in cursor:
        return _IMAGES[cursor["image_rule"]]
    if "data.max_image_pixels" not in stored:  # 0.3.0 or earlier
        return "none"
    # A job of 0.4.0 refused a run whose rows it read in another way. One of 0.5.0 that has drawn
    # no prompt yet has its rule in the rows that it has kept.
    from torchtitan_rl_ft.data.store import read_store  # slow to import

    with contextlib.suppress(FileNotFoundError, PermissionError, ValueError):
        for path in glob(inputs, "data/*.rows") if (inputs := run.latest_inputs()) else ():
            return read_store(path).summary.images.value
    return "all"


def images_of_rows(summary: dict[str, Any]) -> str:
    """`data.images` of the rows that a job of 0.4.0 or 0.5.0 has kept."""
    return _IMAGES[summary.get("image_rule", "0.4")]


def commits(cursor: dict[str, Any], path: str) -> dict[str, str]:
    """0.1.0 stored only the commit of the data set at `data.path`."""
    return {} if "@" in path else {path: cursor["commit"]}
