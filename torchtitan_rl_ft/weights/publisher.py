"""Writes a version to disk as a Hugging Face model folder, for the `disk` weight transport.

trainer/publishing/publisher.py calls `publish` on all ranks of a replica group. Tensors are
gathered, written and dropped in batches, so no rank ever holds the full model beside its shards.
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
    """A parameter contains NaN or infinity, so nothing was published."""


Merge = Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]]
"""A function that maps some named tensors to the values to publish, for example by merging a LoRA
adapter into them. It must not communicate with other ranks."""

OnWriter = Callable[[Callable[[], Any]], Any]
"""A function that all ranks call together, to run its argument only on the rank that writes files.

Every rank gets the result. If the argument raises, every rank raises.
"""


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
    """Write `tensors` into a folder that then replaces `target`, and return its manifest's digest.

    All ranks of the tensors' mesh must call this together. No rank starts an all-gather before the
    previous batch is written, so a slow disk cannot time out a collective.

    Args:
        tensors: Plain tensors or DTensors, by their Hugging Face names.
        assets: The model folder from which to copy the config and tokenizer files.
        on_writer: Runs every file operation, on one rank.
        buffer_bytes: The most bytes of gathered tensors that exist at a time. A larger tensor is
            gathered alone.
        dtype: The dtype to cast to. By default, each tensor keeps its own.
        prepare: Maps each batch of shards to the values to write, before they are gathered.
        fill: Adds the values of tensors that only other ranks hold to each batch (scattered.py).

    Raises:
        NonFiniteWeights: A tensor contains NaN or infinity. All ranks raise this.
        OSError: A file operation failed. `on_writer` passes the failure on to the other ranks.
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
    """Writes a version's folder, and streams the tensors into its safetensors file batch by batch.

    The header can be written first, because it depends only on names, dtypes and shapes. If an
    exception unwinds `stack` before `finish`, everything that was written is removed.
    """

    def __init__(self, target: Path, stack: ExitStack) -> None:
        self._target, self._stack = target, stack
        self._size = 0
        """The number of bytes that have been written and synced. A retried write starts there."""

        self._entries: dict[str, TensorEntry] = {}

    def begin(self, assets: Path, header: bytes) -> None:
        """Create a temporary folder with the model's other files and the weight file's header."""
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
        """Hash the batch's tensors and append them durably to the file.

        Return None on success. If a tensor is not finite, write nothing and return its name.
        """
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
        """Write the manifest, move the folder to its target, and return the manifest's digest."""
        digest = write_manifest(self._folder, Manifest(version, self._entries))
        self._stack.close()
        return digest


def gathered(
    tensors: Mapping[str, torch.Tensor], buffer_bytes: int, merge: Merge = dict
) -> Iterator[tuple[str, torch.Tensor]]:
    """Gather the tensors in batches of `buffer_bytes`, and yield each full tensor with its name.

    This is a collective. The names are sorted, so all ranks gather in the same order.
    """
    for names in chunks(tensors, buffer_bytes):
        yield from _gather(merge({name: tensors[name] for name in names}), names).items()


def _gather(
    tensors: Mapping[str, torch.Tensor], names: list[str], dtype: torch.dtype | None = None
) -> dict[str, torch.Tensor]:
    """Cast this rank's shards of the tensors `names`, and all-gather them into full tensors.

    All tensors of the batch are requested before any is used, so that their all-gathers overlap.
    """
    shards = {n: tensors[n].detach().to(dtype_of(n, dtype or tensors[n].dtype)) for n in names}
    return {name: t.full_tensor() if isinstance(t, DTensor) else t for name, t in shards.items()}


def is_finite(values: torch.Tensor) -> bool:
    """Return whether `values` contains neither NaN nor infinity.

    If the sum is finite, so is every value, and only that sum is read from the device. Otherwise
    the sum may merely have overflowed, so the minimum and the maximum decide. `torch.isfinite`
    would cost ten times as much.
    """
    if math.isfinite(values.sum().item()):
        return True
    return all(math.isfinite(x.item()) for x in torch.aminmax(values))


def chunks(tensors: Mapping[str, torch.Tensor], buffer_bytes: int) -> Iterator[list[str]]:
    """Yield the tensors' names in sorted order, in batches of at most `buffer_bytes`.

    A tensor that is larger than that gets a batch of its own.
    """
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
    """Return the byte layout of the safetensors file that `publish` writes for these tensors."""
    return Image(
        {n: (DTYPES[dtype_of(n, dtype or t.dtype)], list(t.shape)) for n, t in tensors.items()}
    )
