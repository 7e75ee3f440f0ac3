"""Scanned rows in one memory-mapped file, cached so that large data is scanned only once.

The file holds the rows as JSON, their index, the summary, the summary's size, and a hash of
the input.
"""

from __future__ import annotations

import contextlib
import json
import logging
import mmap
import os
import struct
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import IO, NamedTuple

import msgspec
import numpy as np
import xxhash

from torchtitan_rl_ft.data.records import DataError, DataFile, ReadOptions
from torchtitan_rl_ft.data.scan import INDEX, DataSummary, scan

logger = logging.getLogger(__name__)

CACHE_FROM_BYTES = 2 << 20
KEEP_UNUSED_S = 14 * 24 * 3600
_FOOTER = struct.Struct("<Q16s")


class RowStore(NamedTuple):
    data: mmap.mmap
    entries: np.ndarray
    summary: DataSummary


def open_store(name: str, files: list[DataFile], options: ReadOptions) -> RowStore:
    """A snapshot of the rows, unaffected by later changes to the files. Raises DataError."""
    try:
        if sum(file.path.stat().st_size for file in files) >= CACHE_FROM_BYTES:
            key = _input_hash(files)
            try:
                return _cached(name, files, options, key)
            except OSError as e:
                logger.warning("cannot cache %s, so every start reads it again: %s", name, e)
        with tempfile.TemporaryFile() as out:
            return _finish(out, scan(name, files, options, out), bytes(16))
    except OSError as e:
        raise DataError(f"{name} cannot be loaded: {e}") from e


def cache_path(request: object, suffix: str) -> Path:
    """Entries are named by what was asked for, so that edited data replaces its entry."""
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    name = xxhash.xxh3_128_hexdigest(ascii(request).encode())
    return Path(home, "torchtitan_rl_ft", "data", name + suffix)


def _cached(name: str, files: list[DataFile], options: ReadOptions, key: bytes) -> RowStore:
    path = cache_path((name, [(f.name, f.path.absolute()) for f in files], options), ".rows")
    folder = path.parent
    with contextlib.suppress(OSError, ValueError, struct.error), open(path, "rb") as f:
        store = _map(f, key)
        os.utime(path)
        return store
    folder.mkdir(parents=True, exist_ok=True)
    _remove_unused(folder)
    descriptor, partial = tempfile.mkstemp(".partial.rows", dir=folder)
    try:
        with open(descriptor, "w+b") as out:
            store = _finish(out, scan(name, files, options, out), key)
            os.fsync(descriptor)
        if _input_hash(files) != key:
            raise DataError(f"{name} changed while it was read; wait until it is complete")
        os.replace(partial, path)
        return store
    finally:
        Path(partial).unlink(missing_ok=True)


def _input_hash(files: list[DataFile]) -> bytes:
    """Covers this package's source too: another version may read the same bytes differently."""
    digest = xxhash.xxh3_128()
    for path in [*sorted(Path(__file__).parent.rglob("*.py")), *(file.path for file in files)]:
        with open(path, "rb") as f:
            while chunk := f.read(1 << 20):
                digest.update(chunk)
            digest.update(b"%d" % f.tell())
    return digest.digest()


def _finish(out: IO[bytes], summary: DataSummary, key: bytes) -> RowStore:
    size = out.write(json.dumps(asdict(summary)).encode())
    out.write(_FOOTER.pack(size, key))
    out.flush()
    return _map(out, key)


def _map(file: IO[bytes], key: bytes) -> RowStore:
    """Raises ValueError if the file is incomplete or was made from other input."""
    data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    size, stored_key = _FOOTER.unpack(data[-_FOOTER.size :])
    if stored_key != key:
        raise ValueError("stale cache entry")
    start = len(data) - _FOOTER.size - size
    summary = msgspec.convert(json.loads(data[start : start + size]), DataSummary)
    entries = np.frombuffer(data, INDEX, summary.rows, start - summary.rows * INDEX.itemsize)
    return RowStore(data, entries, summary)


def _remove_unused(folder: Path) -> None:
    for path in folder.glob("*.rows"):
        with contextlib.suppress(OSError):
            if time.time() - path.stat().st_mtime > KEEP_UNUSED_S:
                path.unlink()
