"""Copies a rank's shards into an image, checks them for NaN and infinity, and hashes them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass

import torch

from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, HASH_THREADS, Chunk
from torchtitan_rl_ft.weights.publisher import gathered
from torchtitan_rl_ft.weights.shards import Part, ShardPlan, local_tensor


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
) -> Written:
    """Write this rank's parts into `image`, several chunks at a time.

    Collective over the tensors' meshes: without an image, the rank only joins the all-gathers. At
    most `buffer_bytes` of gathered tensors exist at a time, or one tensor if that is larger.
    """
    with ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="write") as threads:

        def write(part: Part, source: torch.Tensor) -> list[Future[tuple[Chunk, bool]]]:
            values = source.reshape(-1)[part.local : part.local + part.run[1] - part.run[0]]
            if image is None or not values.numel():
                return []
            pieces = values.split(CHUNK_BYTES // values.element_size())
            return [
                threads.submit(_write_chunk, piece, image, part.start + n * CHUNK_BYTES, part.name)
                for n, piece in enumerate(pieces)
            ]

        writes = [w for part in plan.own for w in write(part, local_tensor(tensors[part.name]))]
        parts = {part.name: part for part in plan.gathered}
        for name, full in gathered({name: tensors[name] for name in parts}, buffer_bytes):
            writes += (pending := write(parts[name], full))
            wait(pending)  # they keep the gathered tensor alive
    results = [write.result() for write in writes]
    non_finite = {chunk.tensor for chunk, finite in results if not finite}
    return Written([chunk for chunk, _ in results], sorted(non_finite))


def _write_chunk(
    values: torch.Tensor, image: memoryview, start: int, name: str
) -> tuple[Chunk, bool]:
    """One thread copies, checks and hashes a chunk, while it is in that core's cache."""
    end = start + values.nbytes
    finite = finite_copy(values, torch.frombuffer(image[start:end], dtype=torch.uint8))
    return Chunk.of(image, start, end, name), finite


def finite_copy(values: torch.Tensor, target: torch.Tensor) -> bool:
    """Copy contiguous floating-point `values` into the bytes of `target`. Returns whether all
    of them are finite."""
    target.copy_(values.view(torch.uint8))
    # NaN propagates through both extremes. A sum could overflow; isfinite costs ten times as much.
    return all(math.isfinite(extreme.item()) for extreme in torch.aminmax(values))
