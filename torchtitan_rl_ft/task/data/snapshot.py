"""A job's own copy of its scanned data, which rollout reads instead of the user's files.

Each data set is a row store and a list of its files in `inputs/job-N/data/`, named by the settings
that select it. Its images are a pack in `RUN/images/`. Only the latest job keeps its copy.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
import uuid
from pathlib import Path

from torchtitan_rl_ft.base.files import fsync_dir
from torchtitan_rl_ft.base.run_folder import RunFolder, job_inputs
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.models.images.packs import SUFFIX
from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.image_files import PackSummary
from torchtitan_rl_ft.task.data.locate import Located
from torchtitan_rl_ft.task.data.records import DataFile, ImageRule
from torchtitan_rl_ft.task.data.store import read_store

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
            linked = read_store(target)  # another job may have replaced the entry
            if (linked.key, linked.summary) == (store.key, store.summary):
                return
        target.unlink(missing_ok=True)
    target.write_bytes(store.data)


def holds(inputs: Path, data: Dataset) -> bool:
    """Whether `save` has put the same rows there. Raises OSError, ValueError."""
    path = _path(inputs, data.request)
    if not path.exists():
        return False
    old, new = read_store(path), data.store
    return (old.key, old.summary) == (new.key, new.summary) and (
        any(new.key) or old.data == new.data
    )


def save_images(data: Dataset, run: RunFolder) -> None:
    """Add the images of `data` to the run, or replace a damaged copy. Raises OSError."""
    if not data.pack or data.pack.is_in(target := _pack_path(run, data.pack)):
        return
    run.images.mkdir(exist_ok=True)
    partial = target.with_suffix(f"{SUFFIX}-{uuid.uuid4().hex}")
    try:
        try:
            os.link(data.store.pack, partial)
        except OSError:
            shutil.copyfile(data.store.pack, partial)
        if not data.pack.is_in(partial):
            raise OSError(f"the images of {data.name} changed while they were copied; start again")
        fsync_dir(partial)
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


def packs_of(run: RunFolder) -> set[Path]:
    """Those that the run's kept rows need. Raises OSError, ValueError."""
    packs = (read_store(path).summary.pack for path in glob(run.inputs, "job-*/data/*.rows"))
    return {_pack_path(run, pack) for pack in packs if pack}


def load(inputs: Path, request: str, rule: ImageRule = ImageRule.AUTO) -> Dataset | None:
    """None if the job has kept no data for these settings. A new job also needs the same `rule`,
    and must not inherit damage. Raises OSError."""
    path = _path(inputs, request)

    def read() -> Dataset | None:
        name, files, *rest = json.loads(path.with_suffix(".files").read_bytes())
        located = Located(name, [DataFile(Path(file), *more) for file, *more in files], *rest)
        store = read_store(path)
        pack = store.summary.pack
        if pack:
            store = store._replace(pack=_pack_path(RunFolder(inputs.parents[1]), pack))
        is_usable = job_inputs() or (store.summary.images is rule and store.has_current_images())
        return Dataset(located, store, request) if is_usable else None

    try:
        return patiently(path, read)
    except FileNotFoundError:
        return None
    except ValueError as e:
        logger.warning("%s is damaged, so the data is read from its source again: %s", path, e)
        return None


def _pack_path(run: RunFolder, pack: PackSummary) -> Path:
    return run.images / f"data-{pack.checksum}{SUFFIX}"


def _path(inputs: Path, request: str) -> Path:
    return inputs / "data" / f"{request}.rows"
