"""Which runs were evaluated on the same held-out prompts, and scored in the same way."""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from typing import Any

from torchtitan_rl_ft.base.events import evaluation_file
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.resolve import Resolved


def series_digest(folder: RunFolder, series: int) -> str | None:
    """Stands for the prompts, the reward's code and the settings of a series of evaluations. Equal
    digests prove that all these are equal. Other releases may have computed it differently."""
    path = folder.path / evaluation_file.SERIES_FILE
    try:
        digest = json.loads(path.read_bytes())["digests"][series]
    except (OSError, ValueError, LookupError, TypeError):
        return None
    return digest if isinstance(digest, str) and len(digest) == 64 else None


def prompt_digests(job: Resolved, step: int, series: int) -> dict[str, str]:
    """A digest of the questions and reference answers in each set of one evaluation, in any order
    and without the model's chat template. The empty name is that of all sets together.

    A set is left out if the file is lost, or if its questions do not tell its prompts apart.
    """
    sets: dict[str, list[bytes]] = defaultdict(list)
    try:
        with open(job.run_folder.evaluation(step), "rb") as file:
            if evaluation_file.figures(file).get("series", 0) != series:
                return {}
            for each in evaluation_file.answers(file):
                if not each.get("sample"):
                    sets[each.get("set", "")].append(_digest([each["question"], each["answer"]]))
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return {}
    known = {name: rows for name, rows in sets.items() if len(set(rows)) == len(rows)}
    if sets and len(known) == len(sets):
        known[""] = [row for rows in sets.values() for row in rows]
    # An environment makes the task out of a row.
    config, tasks = job.sections, {}
    for table in config.data.evaluation_sets:
        own = config.of_set(table.data_set).environment
        tasks[table.name] = _digest([own.agent or own.factory or own.tools, own.options])
    of_all = b"".join(sorted(set(tasks.values())))
    return {
        name: hashlib.sha256(b"".join([tasks.get(name, of_all), *sorted(rows)])).hexdigest()
        for name, rows in known.items()
    }


def _digest(value: Any) -> bytes:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).digest()
