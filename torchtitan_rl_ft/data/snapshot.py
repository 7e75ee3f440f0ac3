"""A job's own copy of its scanned data, which rollout reads instead of the user's files.

Each data set is a row store and a list of its files in `inputs/job-N/data/`, named by the settings
that select it. Only the latest job keeps its copy.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
from pathlib import Path

from torchtitan_rl_ft.data.dataset import Dataset
from torchtitan_rl_ft.data.locate import Located
from torchtitan_rl_ft.data.records import DataFile
from torchtitan_rl_ft.data.store import read_store
from torchtitan_rl_ft.storage.pause import patiently

logger = logging.getLogger(__name__)


def save(data: Dataset, inputs: Path, earlier: Path | None) -> None:
    """Add `data` to a job's `inputs`. Large data shares its disk space with the cache or with the
    `earlier` job's inputs, if it can. Raises OSError."""
    store, target = data.store, _path(inputs, data.request)
    target.parent.mkdir(exist_ok=True)
    target.with_suffix(".files").write_text(json.dumps(data.located, default=str))
    copies = (store.path, earlier and _path(earlier, data.request)) if any(store.key) else ()
    for copy in filter(None, copies):
        with contextlib.suppress(OSError, ValueError):
            os.link(copy, target)
            if read_store(target).key == store.key:  # another job may have replaced the entry
                return
        target.unlink(missing_ok=True)
    target.write_bytes(store.data)


def load(inputs: Path, request: str) -> Dataset | None:
    """None if the job has kept no data for these settings. Raises OSError."""
    path = _path(inputs, request)

    def read() -> Dataset:
        name, files, *rest = json.loads(path.with_suffix(".files").read_bytes())
        located = Located(name, [DataFile(Path(file), *more) for file, *more in files], *rest)
        return Dataset(located, read_store(path), request)

    try:
        return patiently(path, read)
    except FileNotFoundError:
        return None
    except ValueError as e:
        logger.warning("%s is damaged, so the data is read from its source again: %s", path, e)
        return None


def _path(inputs: Path, request: str) -> Path:
    return inputs / "data" / f"{request}.rows"
