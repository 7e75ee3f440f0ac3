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
from torchtitan_rl_ft.weights.transports.base import Release, TransportFailed


class DiskTransport:
    async def fetch(self, release: Release, deadline_s: float) -> Path:
        """Every byte was verified when the release was published. The folder is verified again
        only if a file is newer than the manifest."""
        await _check_in_time(release, deadline_s, always=False)
        return Path(release.path)

    async def verify(self, release: Release, deadline_s: float) -> None:
        await _check_in_time(release, deadline_s, always=True)


async def _check_in_time(release: Release, deadline_s: float, *, always: bool) -> None:
    """A file system that hangs blocks a thread, but not the caller."""
    try:
        async with asyncio.timeout(deadline_s):
            await read_in_thread(_check, release, always)
    except TimeoutError:
        raise TransportFailed(f"{release.path}: no answer from the file system") from None
    except OSError as e:
        raise TransportFailed(f"{release.path}: {e}") from e


def _check(release: Release, always: bool) -> None:
    path = Path(release.path)
    manifest = read_manifest(path)
    if manifest.digest != release.manifest_digest:
        raise WeightsInvalid(f"{path} does not hold version {release.version}")
    written_ns = (path / MANIFEST_FILE).stat().st_mtime_ns
    files = {t.file for t in manifest.tensors.values()}
    try:
        changed = any((path / f).stat().st_mtime_ns > written_ns for f in files)
    except FileNotFoundError as e:
        raise WeightsInvalid(f"{path}: {e.filename} is gone") from None
    if always or changed:
        read_and_verify(path)
