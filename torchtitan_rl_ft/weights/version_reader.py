"""Reads the tensors of a published version, from a folder or from another node's weight server."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import httpx

from torchtitan_rl_ft.weights.image import WEIGHTS_FILE
from torchtitan_rl_ft.weights.manifest import (
    MANIFEST_FILE,
    Manifest,
    WeightsInvalid,
    decode_manifest,
    open_tensors,
    read_manifest,
)
from torchtitan_rl_ft.weights.messages import Location
from torchtitan_rl_ft.weights.server.messages import FILE_ROUTE

SILENT_LIMIT_S = 10.0


@contextlib.contextmanager
def open_version(location: Location, secret: str) -> Generator[tuple[Manifest, Iterator[bytes]]]:
    """Yields the manifest and the verified bytes of its tensors, sorted by name. Opening and
    reading raise WeightsInvalid; a local folder also OSError."""
    folder = Path(location.path)
    if not location.url:
        manifest = read_manifest(folder)
        with open_tensors(folder, manifest) as tensors:
            # Check a copy: the weight server may reuse its memory.
            yield manifest, _verified(manifest, lambda name: bytes(tensors.raw(name)), str(folder))
        return
    where, headers = f"{folder} on node {location.node}", {"Authorization": f"Bearer {secret}"}
    with httpx.Client(headers=headers, timeout=SILENT_LIMIT_S, trust_env=False) as http:

        def get(file: str, **headers: str) -> bytes:
            url = location.url + FILE_ROUTE.format(id=folder.name, name=file)
            try:
                return http.get(url, headers=headers).raise_for_status().content
            except httpx.HTTPError as e:
                raise WeightsInvalid(f"{where} cannot be read: {type(e).__name__}: {e}") from e

        def tensor(name: str) -> bytes:
            span = manifest.image.tensors[name]
            empty = span.start == span.end
            return b"" if empty else get(WEIGHTS_FILE, Range=f"bytes={span.start}-{span.end - 1}")

        manifest = decode_manifest(get(MANIFEST_FILE), where)
        yield manifest, _verified(manifest, tensor, where)


def _verified(manifest: Manifest, read: Callable[[str], bytes], where: str) -> Iterator[bytes]:
    for name, entry in sorted(manifest.tensors.items()):
        if not entry.matches(raw := read(name)):
            raise WeightsInvalid(f"{where}: tensor {name} differs from its checksum")
        yield raw
