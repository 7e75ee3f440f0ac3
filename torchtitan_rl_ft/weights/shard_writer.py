"""Copies a rank's shards into an image, checks them for NaN and infinity, and hashes them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import torch

from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, HASH_THREADS, Chunk
from torchtitan_rl_ft.weights.publisher import gathered
from torchtitan_rl_ft.weights.shards import Part, ShardPlan, local_tensor

CPU_BLOCK_BYTES = 1 << 20
"""Small enough that a block is still in the cache when it is checked."""

DEVICE_BLOCK_BYTES = 1 << 28


@dataclass
class Written:
    """The chunks that a rank wrote, and the tensors that contain NaN or infinity."""

    chunks: list[Chunk] = field(default_factory=list)
    non_finite: list[str] = field(default_factory=list)


def write_shards(
    plan: ShardPlan,
    tensors: Mapping[str, torch.Tensor],
    image: memoryview | None,
    buffer_bytes: int,
) -> Written:
    """Write this rank's parts into `image`. Other threads hash a part while the next is copied.

    Collective over the tensors' meshes: without an image, the rank only joins the all-gathers. At
    most `buffer_bytes` of gathered tensors exist at a time, or one tensor if that is larger.
    """
    written, hashing = Written(), []
    with ThreadPoolExecutor(HASH_THREADS, thread_name_prefix="hash") as threads:
        for part, source in _sources(plan, tensors, buffer_bytes):
            values = source.reshape(-1)[part.local : part.local + part.run[1] - part.run[0]]
            if image is None or not values.numel():
                continue
            end = part.start + values.nbytes
            if not finite_copy(
                values, torch.frombuffer(image[part.start : end], dtype=torch.uint8)
            ):
                written.non_finite.append(part.name)
            for at in range(part.start, end, CHUNK_BYTES):
                stop = min(at + CHUNK_BYTES, end)
                hashing.append(threads.submit(Chunk.of, image, at, stop, part.name))
    written.chunks = [future.result() for future in hashing]
    return written


def _sources(
    plan: ShardPlan, tensors: Mapping[str, torch.Tensor], buffer_bytes: int
) -> Iterator[tuple[Part, torch.Tensor]]:
    for part in plan.own:
        yield part, local_tensor(tensors[part.name])
    parts = {part.name: part for part in plan.gathered}
    for name, full in gathered({name: tensors[name] for name in parts}, buffer_bytes):
        yield parts[name], full


def finite_copy(values: torch.Tensor, target: torch.Tensor) -> bool:
    """Copy contiguous floating-point `values` into the bytes of `target`. Returns whether all
    of them are finite."""
    on_cpu = values.device.type == "cpu"
    item = values.element_size()
    step = (CPU_BLOCK_BYTES if on_cpu else DEVICE_BLOCK_BYTES) // item
    extremes = []
    for start in range(0, values.numel(), step):
        block = values[start : start + step]
        target[start * item : (start + block.numel()) * item].copy_(block.view(torch.uint8))
        # NaN propagates through both. A sum could overflow, isfinite costs ten times as much.
        low, high = torch.aminmax(block)
        extremes += [low, high]
    if on_cpu:
        return all(math.isfinite(e.item()) for e in extremes)
    return not extremes or bool(torch.isfinite(torch.stack(extremes)).all())
