"""Casts a rank's shards, checks them for NaN and infinity, copies them into an image, and hashes
them. The cast and the check run on the shards' device, a chunk at a time."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass

import torch

from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, HASH_THREADS, Chunk
from torchtitan_rl_ft.weights.publisher import gathered, is_finite
from torchtitan_rl_ft.weights.shards import DTYPES, Part, ShardPlan, local_tensor

_TORCH_DTYPES = {name: dtype for dtype, name in DTYPES.items()}


@dataclass
class Written:
    """The chunks that a rank wrote, and the tensors that contain NaN or infinity."""

    chunks: list[Chunk]
    non_finite: list[str]


def write_shards(
    plan: ShardPlan,
    tensors: Mapping[str, torch.Tensor],
    image: memoryview | None,
    buffer_bytes: int,
    on_progress: Callable[[], None] = lambda: None,
    abandoned: Callable[[], bool] = lambda: False,
) -> Written:
    """Write this rank's parts into `image`, several chunks at a time.

    Collective over the tensors' meshes: without an image, the rank only joins the all-gathers. At
    most `buffer_bytes` of gathered tensors exist at a time, or one tensor if that is larger. The
    threads read on the device's default stream, where the optimizer has written. Chunks are left
    out once the version is `abandoned`.
    """
    with ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="write") as threads:

        def write(part: Part, source: torch.Tensor) -> list[Future[tuple[Chunk, bool]]]:
            values = source.reshape(-1)[part.local : part.local + part.run[1] - part.run[0]]
            if image is None or not values.numel() or abandoned():
                return []
            dtype = _TORCH_DTYPES[plan.image.tensors[part.name].dtype]
            pieces = values.split(CHUNK_BYTES // dtype.itemsize)
            starts = itertools.count(part.start, CHUNK_BYTES)
            return [
                threads.submit(_write_chunk, piece, dtype, image, start, part.name)
                for piece, start in zip(pieces, starts, strict=False)
            ]

        writes = [w for part in plan.own for w in write(part, local_tensor(tensors[part.name]))]
        parts = {part.name: part for part in plan.gathered}
        for name, full in gathered({name: tensors[name] for name in parts}, buffer_bytes):
            writes += (pending := write(parts[name], full))
            wait(pending)  # they keep the gathered tensor alive
            on_progress()
        results = []
        for chunk in writes:
            if abandoned():
                threads.shutdown(cancel_futures=True)
                break
            results.append(chunk.result())
            on_progress()
    non_finite = {chunk.tensor for chunk, finite in results if not finite}
    return Written([chunk for chunk, _ in results], sorted(non_finite))


def _write_chunk(
    values: torch.Tensor, dtype: torch.dtype, image: memoryview, start: int, name: str
) -> tuple[Chunk, bool]:
    """One thread does all the work on a chunk, while it is in that core's cache."""
    values = values.to(dtype)
    end = start + values.nbytes
    finite = finite_copy(values, torch.frombuffer(image[start:end], dtype=torch.uint8))
    return Chunk.of(image, start, end, name), finite


def finite_copy(values: torch.Tensor, target: torch.Tensor) -> bool:
    """Copy contiguous floating-point `values` into the bytes of `target`. Returns whether all
    of them are finite."""
    target.copy_(values.view(torch.uint8))
    return is_finite(values)
