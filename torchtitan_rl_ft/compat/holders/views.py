"""Presents a weight server's copy of a version as the folder that the holder API promises.

A *view* is a folder inside a buffer. It has hard links to the buffer's files, the version's own
assets, and another form of the manifest. The store deletes it with the buffer, and engines never
read it.
"""

from __future__ import annotations

import hashlib
import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from torchtitan_rl_ft.rpc.server import RequestError
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.folder import ASSET_FILES
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE
from torchtitan_rl_ft.weights.manifest import (
    HASH_THREADS,
    MANIFEST_FILE,
    Manifest,
    TensorEntry,
    write_manifest,
)
from torchtitan_rl_ft.weights.server.messages import MISMATCH
from torchtitan_rl_ft.weights.server.store import VIEWS, Buffer


def with_sha256(manifest: Manifest, image: memoryview) -> Manifest:
    """Return `manifest` with a sha256 for each tensor beside its XXH3 checksums.

    Raises RequestError if the bytes in `image` are damaged.
    """

    def hashed(name: str) -> tuple[str, TensorEntry]:
        entry, span = manifest.tensors[name], manifest.image.tensors[name]
        raw = image[span.start : span.end]
        sha256 = hashlib.sha256(raw).hexdigest()
        if not entry.matches(raw):  # checked last, so that the sha256 is not that of damaged bytes
            raise RequestError(502, f"tensor {name} of {manifest.version} {MISMATCH}")
        return name, replace(entry, sha256=sha256, file=WEIGHTS_FILE)

    with ThreadPoolExecutor(HASH_THREADS) as threads:
        return Manifest(manifest.version, dict(threads.map(hashed, manifest.tensors)))


def without_xxh3(manifest: Manifest) -> Manifest:
    """Turn a result of `with_sha256` into the manifest of a policy folder on disk."""
    tensors = {name: replace(entry, xxh3=()) for name, entry in manifest.tensors.items()}
    return Manifest(manifest.version, tensors)


def make_view(buffer: Buffer, manifest: Manifest) -> Path:
    """Return the view of a copy that has `manifest`, and create it if necessary.

    Call this inside `Store.holding`. Raises OSError.
    """
    assert buffer.manifest is not None
    view = buffer.folder / VIEWS / f"step-{buffer.step}-{manifest.digest}"
    if not (view / MANIFEST_FILE).exists():
        view.mkdir(parents=True, exist_ok=True)
        for name in (WEIGHTS_FILE, *ASSET_FILES):
            (view / name).unlink(missing_ok=True)  # from an attempt that failed
            if name in ASSET_FILES and name in buffer.manifest.assets:
                (view / name).write_bytes(buffer.manifest.assets[name])
            elif (buffer.folder / name).exists():
                os.link(buffer.folder / name, view / name)
        write_manifest(view, manifest)
    return view


def link_view(server_folder: Path, version: Version, view: Path) -> None:
    """Give `view` the name `step-S-TOKEN8`, and remove the names of views that are gone.

    Call this inside `Store.holding`. Raises OSError.
    """
    short = version.token[:8] if re.fullmatch("[A-Za-z0-9]+", version.token[:8]) else "token"
    link = server_folder / f"step-{version.step}-{short}"
    for path in list(server_folder.glob("step-*")):
        if path.is_symlink() and (not path.exists() or (path == link and not path.samefile(view))):
            path.unlink()
    if not link.is_symlink():
        link.symlink_to(view.relative_to(server_folder))
