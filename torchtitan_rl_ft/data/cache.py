"""The folder in which scanned data and the rows of scripts' objects are cached."""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Generator
from pathlib import Path
from typing import IO

import xxhash

from torchtitan_rl_ft.home import cache_home

KEEP_UNUSED_S = 14 * 24 * 3600


def cache_path(request: object, suffix: str) -> Path:
    """Entries are named by what was asked for, so that edited data replaces its entry."""
    name = xxhash.xxh3_128_hexdigest(ascii(request).encode())
    return cache_home() / "data" / (name + suffix)


@contextlib.contextmanager
def new_entry() -> Generator[IO[bytes]]:
    """A file in the cache, which is removed unless the block renames it. Removes unused entries."""
    folder = cache_path("", "").parent
    folder.mkdir(parents=True, exist_ok=True)
    for path in (*folder.glob("*.rows"), *folder.glob("*.pack")):
        with contextlib.suppress(OSError):
            if time.time() - path.stat().st_mtime > KEEP_UNUSED_S:
                path.unlink()
    with tempfile.NamedTemporaryFile(suffix=".partial.rows", dir=folder, delete=False) as out:
        try:
            yield out
        finally:
            Path(out.name).unlink(missing_ok=True)
