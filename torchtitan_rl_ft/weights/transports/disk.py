"""Weights on a file system that trainers and engines share."""

from __future__ import annotations

import asyncio
from pathlib import Path

from torchtitan_rl_ft.weights.manifest import (
    MANIFEST_FILE,
    WeightsInvalid,
    read_and_verify,
    read_manifest,
)
from torchtitan_rl_ft.weights.reading import read_in_thread
from torchtitan_rl_ft.weights.transports.base import NumberedVersion, TransportFailed


class DiskTransport:
    async def fetch(self, numbered: NumberedVersion, deadline_s: float) -> Path:
        """Every byte was verified when the version was published. The folder is verified again
        only if a file is newer than the manifest."""
        await _check_in_time(numbered, deadline_s, always=False)
        return Path(numbered.path)

    async def verify(self, numbered: NumberedVersion, deadline_s: float) -> None:
        await _check_in_time(numbered, deadline_s, always=True)


async def _check_in_time(numbered: NumberedVersion, deadline_s: float, *, always: bool) -> None:
    """A file system that hangs blocks a thread, but not the caller."""
    try:
        async with asyncio.timeout(deadline_s):
            await read_in_thread(_check, numbered, always)
    except TimeoutError:
        raise TransportFailed(f"{numbered.path}: no answer from the file system") from None
    except OSError as e:
        raise TransportFailed(f"{numbered.path}: {e}") from e


def _check(numbered: NumberedVersion, always: bool) -> None:
    path = Path(numbered.path)
    manifest = read_manifest(path)
    if manifest.digest != numbered.manifest_digest:
        raise WeightsInvalid(f"{path} does not hold version {numbered.number}")
    written_ns = (path / MANIFEST_FILE).stat().st_mtime_ns
    files = {t.file for t in manifest.tensors.values()}
    try:
        changed = any((path / f).stat().st_mtime_ns > written_ns for f in files)
    except FileNotFoundError as e:
        raise WeightsInvalid(f"{path}: {e.filename} is gone") from None
    if always or changed:
        read_and_verify(path)
