"""Casts a rank's shards, checks them for NaN and infinity, copies them into an image, and hashes
them. The cast and the check run on the shards' device, a chunk at a time."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch

from torchtitan_rl_ft.platform.copies import on_host
from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, HASH_THREADS, Chunk
from torchtitan_rl_ft.weights.publisher import Merge, gathered, is_finite
from torchtitan_rl_ft.weights.shards import DTYPES, Part, ShardPlan, local_tensor

_TORCH_DTYPES = {name: dtype for dtype, name in DTYPES.items()}


@dataclass
class Written:
    """The chunks that a rank wrote, and the tensors that contain NaN or infinity."""

    chunks: list[Chunk]
    non_finite: list[str]


class _Place(NamedTuple):
    """Where a chunk goes. `total` is the sum of its values, if a GPU has computed that."""

    tensor: str
    start: int
    total: torch.Tensor | None


def write_shards(
    plan: ShardPlan,
    tensors: Mapping[str, torch.Tensor],
    image: memoryview | None,
    buffer_bytes: int,
    merge: Merge = dict,
    on_progress: Callable[[], None] = lambda: None,
    abandoned: Callable[[], bool] = lambda: False,
) -> Written:
    """Write this rank's parts into `image`, several chunks at a time.

    Collective over the tensors' meshes: without an image, the rank only joins the all-gathers. At
    most `buffer_bytes` of gathered tensors exist at a time, or one tensor if that is larger. A
    GPU fills half as much pinned memory per synchronization, while threads write the half before.
    Chunks are left out once the version is `abandoned`.
    """

    def cut(part: Part, source: torch.Tensor) -> Iterator[tuple[_Place, torch.Tensor]]:
        values = source.reshape(-1)[part.local : part.local + part.run[1] - part.run[0]]
        if image is None or not values.numel() or abandoned():
            return
        dtype = _TORCH_DTYPES[plan.image.tensors[part.name].dtype]
        pieces = (piece.to(dtype) for piece in values.split(CHUNK_BYTES // dtype.itemsize))
        for piece, start in zip(pieces, itertools.count(part.start, CHUNK_BYTES)):
            total = piece.sum().to("cpu", non_blocking=True) if piece.is_cuda else None
            yield _Place(part.name, start, total), piece

    def pieces() -> Iterator[tuple[_Place, torch.Tensor]]:
        for part in itertools.takewhile(lambda _: not abandoned(), plan.own):
            yield from cut(part, local_tensor(merge({part.name: tensors[part.name]})[part.name]))
        parts = {part.name: part for part in plan.gathered}
        for name, full in gathered({name: tensors[name] for name in parts}, buffer_bytes, merge):
            yield from cut(parts[name], full)
            on_progress()

    written, writes = Written([], []), list[Future[tuple[Chunk, bool]]]()

    def finish_writes() -> None:
        for write in writes:
            if abandoned() and write.cancel():
                continue
            chunk, finite = write.result()
            written.chunks.append(chunk)
            if not finite and chunk.tensor not in written.non_finite:
                written.non_finite.append(chunk.tensor)
            on_progress()

    with ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="write") as threads:
        for batch in on_host(pieces(), buffer_bytes // 2):
            assert image is not None
            finish_writes()
            writes = [threads.submit(_write_chunk, image, *piece) for piece in batch]
        finish_writes()
    return written


def _write_chunk(image: memoryview, place: _Place, values: torch.Tensor) -> tuple[Chunk, bool]:
    """Also returns whether all values are finite. One thread does all the work on a chunk, while it
    is in that core's cache."""
    end = place.start + values.nbytes
    _copy(values, image[place.start : end])
    known_finite = place.total is not None and math.isfinite(place.total)
    return Chunk.of(image, place.start, end, place.tensor), known_finite or is_finite(values)


def _copy(values: torch.Tensor, target: memoryview) -> None:
    """torch would start a team of threads in each of ours."""
    np.copyto(np.frombuffer(target, np.uint8), values.view(torch.uint8).numpy())
