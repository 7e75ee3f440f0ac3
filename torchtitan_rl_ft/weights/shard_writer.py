"""Casts a rank's shards, checks them for NaN and infinity, copies them into an image, and hashes
them. The cast and the check run on the shards' device, a chunk at a time."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

import numpy as np
import torch

from torchtitan_rl_ft.platform.copies import on_host
from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, HASH_THREADS, Chunk
from torchtitan_rl_ft.weights.publisher import Merge, gathered, is_finite
from torchtitan_rl_ft.weights.shards import DTYPES, Part, ShardPlan, local_tensor

T = TypeVar("T")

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
    write = None if image is None else functools.partial(_write_chunk, image)
    written = Written([], [])
    for chunk, finite in _map_chunks(
        plan, tensors, write, buffer_bytes, merge, on_progress, abandoned
    ):
        written.chunks.append(chunk)
        if not finite and chunk.tensor not in written.non_finite:
            written.non_finite.append(chunk.tensor)
    return written


def store_shards(
    plan: ShardPlan,
    tensors: Mapping[str, torch.Tensor],
    store: Callable[[str, int, torch.Tensor], None],
    buffer_bytes: int,
    merge: Merge,
    abandoned: Callable[[], bool],
) -> None:
    """Like `write_shards`, for an image that is not in memory. Threads call `store` with each
    chunk's tensor name, its offset in the image, and its values on the host."""

    def write(place: _Place, values: torch.Tensor) -> None:
        store(place.tensor, place.start, values)

    _map_chunks(plan, tensors, write, buffer_bytes, merge, lambda: None, abandoned)


def _map_chunks(
    plan: ShardPlan,
    tensors: Mapping[str, torch.Tensor],
    write: Callable[[_Place, torch.Tensor], T] | None,
    buffer_bytes: int,
    merge: Merge,
    on_progress: Callable[[], None],
    abandoned: Callable[[], bool],
) -> list[T]:
    """Returns the result of `write` for each chunk."""

    def cut(part: Part, source: torch.Tensor) -> Iterator[tuple[_Place, torch.Tensor]]:
        values = source.reshape(-1)[part.local : part.local + part.run[1] - part.run[0]]
        if write is None or not values.numel() or abandoned():
            return
        dtype = _TORCH_DTYPES[plan.image.tensors[part.name].dtype]
        pieces = (piece.to(dtype) for piece in values.split(CHUNK_BYTES // dtype.itemsize))
        for piece, start in zip(pieces, itertools.count(part.start, CHUNK_BYTES)):
            total = piece.sum().to("cpu", non_blocking=True) if piece.is_cuda else None
            yield _Place(part.name, start, total), piece

    def merged_shard(name: str) -> torch.Tensor:
        return local_tensor(merge({name: tensors[name]})[name])

    def pieces() -> Iterator[tuple[_Place, torch.Tensor]]:
        for part in plan.own:
            if abandoned():
                break
            yield from cut(part, merged_shard(part.name))
        parts = {part.name: part for part in plan.gathered}
        for name, full in gathered({name: tensors[name] for name in parts}, buffer_bytes, merge):
            yield from cut(parts[name], full)
            on_progress()

    results: list[T] = []
    writes: list[Future[T]] = []

    def finish_writes() -> None:
        for pending in writes:
            if abandoned() and pending.cancel():
                continue
            results.append(pending.result())
            on_progress()

    with ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="write") as threads:
        for batch in on_host(pieces(), buffer_bytes // 2):
            assert write is not None
            finish_writes()
            writes = [threads.submit(write, *piece) for piece in batch]
        finish_writes()
    return results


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
