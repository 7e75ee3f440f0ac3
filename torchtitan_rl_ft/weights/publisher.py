"""Writes a policy to disk as a Hugging Face directory, tensor by tensor.

Tensors are gathered, written and dropped in batches, so no rank ever holds the full model beside
its shards.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch
from torch.distributed.tensor import DTensor

from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.folder import copy_assets, replacing_folder
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE, Image
from torchtitan_rl_ft.weights.manifest import Manifest, TensorEntry, tensor_entry, write_manifest
from torchtitan_rl_ft.weights.shards import DTYPES


class NonFiniteWeights(Exception):
    """A parameter is NaN or infinite; nothing was published."""


def publish(
    tensors: dict[str, torch.Tensor],
    version: Version,
    *,
    target: Path,
    assets: Path,
    writer: bool,
    buffer_bytes: int,
    dtype: torch.dtype | None = None,
) -> Manifest | None:
    """Replace `target` by the HF-named `tensors` (plain or DTensor). Collective over their mesh.

    At most `buffer_bytes` of gathered tensors exist at a time, or one tensor if that is larger.
    Only the `writer` rank writes and gets the manifest. Raises NonFiniteWeights, OSError.
    """
    if not writer:
        for _ in gathered(tensors, buffer_bytes):
            pass
        return None
    with replacing_folder(target) as temp:
        copy_assets(assets, temp)
        entries = _write_safetensors(temp / WEIGHTS_FILE, tensors, dtype, buffer_bytes)
        write_manifest(temp, manifest := Manifest(version, entries))
    return manifest


def gathered(
    tensors: Mapping[str, torch.Tensor], buffer_bytes: int
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield full tensors, sorted by name on all ranks. The tensors of a batch are requested
    together, so that their all-gathers overlap."""
    for names in chunks(tensors, buffer_bytes):
        wholes = [
            t.full_tensor() if isinstance(t, DTensor) else t
            for t in (tensors[name].detach() for name in names)
        ]
        yield from zip(names, wholes, strict=True)


def chunks(tensors: Mapping[str, torch.Tensor], buffer_bytes: int) -> Iterator[list[str]]:
    """Yield the sorted names in batches that fit the buffer or hold a single tensor."""
    names: list[str] = []
    size = 0
    for name in sorted(tensors):
        nbytes = tensors[name].numel() * tensors[name].element_size()
        if names and size + nbytes > buffer_bytes:
            yield names
            names, size = [], 0
        names.append(name)
        size += nbytes
    if names:
        yield names


def _write_safetensors(
    path: Path, tensors: dict[str, torch.Tensor], dtype: torch.dtype | None, buffer_bytes: int
) -> dict[str, TensorEntry]:
    """Stream a safetensors file: the header follows from the shapes, the data comes later."""
    image = image_of(tensors, dtype)
    entries: dict[str, TensorEntry] = {}
    bad: str | None = None
    with open(path, "wb") as f:
        f.write(image.header)
        for name, whole in gathered(tensors, buffer_bytes):
            if bad is not None:
                continue  # keep gathering: the other ranks do
            tensor = whole.to(dtype=dtype or whole.dtype).cpu().contiguous()
            if not torch.isfinite(tensor).all():
                bad = name
                continue
            raw = tensor.reshape(-1).view(torch.uint8).numpy()
            f.write(raw.data)
            entries[name] = tensor_entry(DTYPES[tensor.dtype], tensor.shape, raw.data, path.name)
        if bad is not None:
            raise NonFiniteWeights(f"tensor {bad!r} holds NaN or infinity; not published")
        f.flush()
        os.fsync(f.fileno())
    return entries


def image_of(tensors: dict[str, torch.Tensor], dtype: torch.dtype | None) -> Image:
    """The layout of the file that `publish` writes."""
    return Image({n: (DTYPES[dtype or t.dtype], list(t.shape)) for n, t in tensors.items()})
