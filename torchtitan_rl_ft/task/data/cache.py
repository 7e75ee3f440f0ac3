"""The folder in which scanned data, the rows of scripts' objects and token counts are cached."""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from collections.abc import Generator
from pathlib import Path
from typing import IO

import msgspec
import xxhash

from torchtitan_rl_ft.base.home import cache_home

KEEP_UNUSED_S = 14 * 24 * 3600
_VALUE = ".value"
_CHECKSUM_BYTES = 16


def cache_path(request: object, suffix: str) -> Path:
    """Entries are named by what was asked for, so that edited data replaces its entry."""
    name = xxhash.xxh3_128_hexdigest(ascii(request).encode())
    return cache_home() / "data" / (name + suffix)


@contextlib.contextmanager
def new_entry() -> Generator[IO[bytes]]:
    """A file in the cache, which is removed unless the block renames it. Removes unused entries."""
    folder = cache_path("", "").parent
    folder.mkdir(parents=True, exist_ok=True)
    for path in (*folder.glob("*.rows"), *folder.glob("*.pack"), *folder.glob(f"*{_VALUE}")):
        with contextlib.suppress(OSError):
            if time.time() - path.stat().st_mtime > KEEP_UNUSED_S:
                path.unlink()
    with tempfile.NamedTemporaryFile(suffix=".partial.rows", dir=folder, delete=False) as out:
        try:
            yield out
        finally:
            Path(out.name).unlink(missing_ok=True)


def remember(request: object, value: object) -> None:
    """Cache a small value, if the folder is usable. `request` has all that the value depends on."""
    data = msgspec.msgpack.encode(value)
    with contextlib.suppress(OSError), new_entry() as out:
        out.write(xxhash.xxh3_128_digest(data) + data)
        out.flush()
        os.replace(out.name, cache_path(request, _VALUE))


def recall[T](request: object, kind: type[T]) -> T | None:
    """What `remember` has cached, or None if that is missing or damaged."""
    path = cache_path(request, _VALUE)
    with contextlib.suppress(OSError, msgspec.DecodeError):
        stored = path.read_bytes()
        if stored[:_CHECKSUM_BYTES] == xxhash.xxh3_128_digest(data := stored[_CHECKSUM_BYTES:]):
            with contextlib.suppress(OSError):
                os.utime(path)
            return msgspec.msgpack.decode(data, type=kind)
    return None
