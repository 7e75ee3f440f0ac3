"""Writes a policy to disk as a Hugging Face directory, tensor by tensor.

Tensors are gathered, written and dropped in batches, so no rank ever holds the full model beside
its shards.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from torchtitan_rl_ft.files import replacing_folder
from torchtitan_rl_ft.liveness.progress import SyncingWriter
from torchtitan_rl_ft.storage.pause import patiently
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.folder import copy_assets
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE, Image
from torchtitan_rl_ft.weights.manifest import (
    HASH_THREADS,
    Manifest,
    TensorEntry,
    tensor_entry,
    write_manifest,
)
from torchtitan_rl_ft.weights.shards import DTYPES, dtype_of


class NonFiniteWeights(Exception):
    """A parameter is NaN or infinite; nothing was published."""


Merge = Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]]
"""Maps some of the tensors to the values that are published. Needs no communication."""

OnWriter = Callable[[Callable[[], Any]], Any]
"""Called by all ranks: runs a function on the writer, and returns its result or raises on all."""


def publish(
    tensors: dict[str, torch.Tensor],
    version: Version,
    *,
    target: Path,
    assets: Path,
    on_writer: OnWriter,
    buffer_bytes: int,
    dtype: torch.dtype | None = None,
    prepare: Merge = dict,
    fill: Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]] = dict,
) -> str:
    """Replace `target` by the HF-named `tensors` (plain or DTensor). Collective over their mesh.

    At most `buffer_bytes` of gathered tensors exist at a time, or one tensor if that is larger.
    Only `on_writer` touches the file system, and no rank starts an all-gather before the previous
    batch is written. Returns the manifest's digest. Raises NonFiniteWeights on all ranks, and
    OSError through `on_writer`. `prepare` maps each batch of shards to the values that are written.
    `fill` completes each batch (weights/scattered.py).
    """
    with ExitStack() as stack:
        writer = _FolderWriter(target, stack)
        on_writer(partial(writer.begin, assets, image_of(tensors, dtype).header))
        for names in chunks(tensors, buffer_bytes):
            shards = prepare({name: tensors[name] for name in names})
            bad = on_writer(partial(writer.add, fill(_gather(shards, names, dtype))))
            if bad:
                raise NonFiniteWeights(f"tensor {bad!r} holds NaN or infinity; not published")
        return on_writer(partial(writer.finish, version))


class _FolderWriter:
    """Streams a safetensors file: the header follows from the shapes, the data comes later. If an
    exception unwinds `stack` before `finish`, what was written is removed."""

    def __init__(self, target: Path, stack: ExitStack) -> None:
        self._target, self._stack = target, stack
        self._size = 0  # of the file's durable part
        self._entries: dict[str, TensorEntry] = {}

    def begin(self, assets: Path, header: bytes) -> None:
        self._folder = self._stack.enter_context(replacing_folder(self._target))
        patiently(self._target, lambda: copy_assets(assets, self._folder))
        self._append([header])

    def _append(self, pieces: list[Any]) -> None:
        def write() -> int:
            with open(self._folder / WEIGHTS_FILE, "r+b" if self._size else "wb") as file:
                file.seek(self._size)
                for piece in pieces:
                    SyncingWriter(file).write(piece)
                file.flush()
                os.fsync(file)
                return file.tell()

        self._size = patiently(self._target, write)

    def add(self, batch: Mapping[str, torch.Tensor]) -> str | None:
        """Append a batch durably, or return the name of a tensor that is not finite."""
        hashing, pieces = {}, []
        with ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="hash") as threads:
            for name, tensor in batch.items():
                if not is_finite(tensor):
                    return name
                raw = tensor.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data
                dtype = DTYPES[tensor.dtype]
                hashing[name] = threads.submit(tensor_entry, dtype, tensor.shape, raw, WEIGHTS_FILE)
                pieces.append(raw)
            self._append(pieces)
        self._entries |= {name: entry.result() for name, entry in hashing.items()}
        return None

    def finish(self, version: Version) -> str:
        digest = write_manifest(self._folder, Manifest(version, self._entries))
        self._stack.close()
        return digest


def gathered(
    tensors: Mapping[str, torch.Tensor], buffer_bytes: int, merge: Merge = dict
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield full tensors, sorted by name on all ranks."""
    for names in chunks(tensors, buffer_bytes):
        yield from _gather(merge({name: tensors[name] for name in names}), names).items()


def _gather(
    tensors: Mapping[str, torch.Tensor], names: list[str], dtype: torch.dtype | None = None
) -> dict[str, torch.Tensor]:
    """Each rank casts its shards first. They are requested together, so that their all-gathers
    overlap."""
    shards = {n: tensors[n].detach().to(dtype_of(n, dtype or tensors[n].dtype)) for n in names}
    return {name: t.full_tensor() if isinstance(t, DTensor) else t for name, t in shards.items()}


def is_finite(values: torch.Tensor) -> bool:
    """A finite sum settles it with one read from the device. The extremes tell whether another sum
    has merely overflowed. isfinite costs ten times as much."""
    if math.isfinite(values.sum().item()):
        return True
    return all(math.isfinite(x.item()) for x in torch.aminmax(values))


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


def image_of(tensors: dict[str, torch.Tensor], dtype: torch.dtype | None) -> Image:
    """The layout of the file that `publish` writes."""
    return Image(
        {n: (DTYPES[dtype_of(n, dtype or t.dtype)], list(t.shape)) for n, t in tensors.items()}
    )
