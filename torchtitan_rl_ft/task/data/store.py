"""Scanned rows in one memory-mapped file, cached so that large data is scanned only once.

The file holds the rows as JSON, their index, the summary, the summary's size, and a hash of
the input. The images are in a pack beside it.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import logging
import mmap
import os
import shutil
import struct
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import IO, NamedTuple

import msgspec
import numpy as np
import xxhash

from torchtitan_rl_ft.base.files import if_offered
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.models.images.packs import SUFFIX
from torchtitan_rl_ft.task.data.cache import cache_path, new_entry
from torchtitan_rl_ft.task.data.image_files import PackNeeded
from torchtitan_rl_ft.task.data.records import DataError, DataFile, ReadOptions
from torchtitan_rl_ft.task.data.scan import INDEX, PROMPTS, DataSummary, scan

logger = logging.getLogger(__name__)

CACHE_FROM_BYTES = 2 << 20
MAP_FROM_BYTES = 32 << 20
"""A smaller store is held in memory, where a failure of the storage cannot reach it."""

_FOOTER = struct.Struct("<Q16s")


class RowStore(NamedTuple):
    data: mmap.mmap | bytes
    entries: np.ndarray
    summary: DataSummary
    key: bytes
    """The hash of the input, or zeros if the store was not cached."""

    path: Path | None = None
    pack: Path = Path()
    """Where the images are, if the summary counts any."""

    prompts: np.ndarray | None = None
    """See `scan.PROMPTS`."""

    def has_current_images(self) -> bool:
        return not self.summary.pack or self.summary.pack.is_current(self.pack)


def open_store(name: str, files: list[DataFile], options: ReadOptions, among: int = 1) -> RowStore:
    """A snapshot of the rows, unaffected by later changes to the files. Raises DataError.

    `among` is the number of sets in the mixture, which share the size that is read without a cache.
    """
    try:
        if among * sum(file.path.stat().st_size for file in files) < CACHE_FROM_BYTES:
            with contextlib.suppress(PackNeeded):  # a small file may name many images
                return _uncached(name, files, options, None)
        key = _input_hash(files)
        try:
            return _cached(name, files, options, key)
        except OSError as e:
            logger.info("cannot cache %s, so every start reads it again: %s", name, e)
        with contextlib.suppress(PackNeeded):
            return _uncached(name, files, options, None)
        path = Path(tempfile.mkdtemp(prefix="torchtitan-images-"), f"data{SUFFIX}")
        atexit.register(shutil.rmtree, path.parent, ignore_errors=True)
        with open(path, "w+b") as pack:
            return _uncached(name, files, options, pack)._replace(pack=path)
    except OSError as e:
        raise DataError(f"{name} cannot be loaded: {e}") from e


def read_store(path: Path) -> RowStore:
    """Open a stored file. Raises OSError, or ValueError if it is incomplete."""
    with open(path, "rb") as file:
        return _map(file)._replace(path=path)


def _uncached(
    name: str, files: list[DataFile], options: ReadOptions, pack: IO[bytes] | None
) -> RowStore:
    with tempfile.TemporaryFile() as out:
        return _finish(out, scan(name, files, options, out, pack), bytes(16))


def _cached(name: str, files: list[DataFile], options: ReadOptions, key: bytes) -> RowStore:
    named = [(f.name, f.path.absolute()) for f in files]
    hidden = options.images, options.guess_text, options.policy, options.with_tests
    hidden += (options.has_begun and options.whole_rows,)
    path = cache_path((name, named, options, *hidden), ".rows")

    def with_pack(store: RowStore) -> RowStore:
        """Other settings, or a script's edited prompts, give the same images."""
        found, sources = store.summary.pack, [f.path.absolute() for f in files]
        of_files = sources, options.ignore_columns, options.images
        request = found.checksum if found and files[0].kind else of_files
        return store._replace(path=path, pack=cache_path(request, SUFFIX))

    with contextlib.suppress(OSError, ValueError):
        store = with_pack(read_store(path))
        if store.key == key and store.has_current_images():
            with if_offered():
                os.utime(path)
                if store.summary.pack:
                    os.utime(store.pack)
            return store
    with new_entry() as out, new_entry() as images:
        store = with_pack(_finish(out, scan(name, files, options, out, images), key))
        os.fsync(out.fileno())
        if _input_hash(files) != key:
            raise DataError(f"{name} changed while it was read; wait until it is complete")
        os.replace(out.name, path)
        if store.summary.pack:
            os.replace(images.name, store.pack)
        return store


def _input_hash(files: list[DataFile]) -> bytes:
    """Covers this package's source too: another version may read the same bytes differently."""
    digest = xxhash.xxh3_128()
    here = Path(__file__).parent
    source = sorted([*here.rglob("*.py"), *here.parents[1].glob("models/images/*.py")])
    for path in [*source, *(file.path for file in files)]:
        with open(path, "rb") as f:
            while chunk := f.read(1 << 20):
                digest.update(chunk)
            digest.update(b"%d" % f.tell())
    return digest.digest()


def _finish(out: IO[bytes], summary: DataSummary, key: bytes) -> RowStore:
    fields = asdict(summary, dict_factory=lambda pairs: {k: v for k, v in pairs if v is not None})
    size = out.write(json.dumps(fields).encode())
    out.write(_FOOTER.pack(size, key))
    out.flush()
    return _map(out)


def _map(file: IO[bytes]) -> RowStore:
    length = file.seek(0, os.SEEK_END)
    if length < _FOOTER.size:
        raise ValueError("the file is cut off")
    if length < MAP_FROM_BYTES:
        file.seek(0)
        data = file.read()
    else:
        data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    size, key = _FOOTER.unpack(data[-_FOOTER.size :])
    start = len(data) - _FOOTER.size - size
    fields = json.loads(data[start : start + size])
    if isinstance(fields, dict) and "parts" not in fields:
        fields = from_upgrade("data_keys:summary_of_rows")(fields)
    summary = msgspec.convert(fields, DataSummary)
    start -= summary.rows * INDEX.itemsize
    entries, prompts = np.frombuffer(data, INDEX, summary.rows, start), None
    if summary.has_prompts:
        start -= summary.rows * PROMPTS.itemsize
        prompts = np.frombuffer(data, PROMPTS, summary.rows, start)
    return RowStore(data, entries, summary, key, prompts=prompts)
