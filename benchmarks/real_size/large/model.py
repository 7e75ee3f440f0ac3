"""Qwen3-235B-A22B as its recipe lays it out."""

from __future__ import annotations

import functools
import random
import re

from null_gpu.models import MODELS
from torchtitan_rl_ft.models.families import architecture_of
from torchtitan_rl_ft.weights.image import Image
from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, Chunk

NAME, RECIPE = "qwen3-235b-a22b", "qwen3_235b_a22b_math.toml"
GROUPS, GROUP_RANKS, ENGINES, ENGINE_RANKS, ATTENTION_RANKS = 2, 64, 4, 32, 4


@functools.cache
def image() -> Image:
    shapes = architecture_of(MODELS[NAME]).tensor_shapes()
    return Image({name: ("BF16", shape) for name, shape in shapes.items()})


def chunks_by_rank(seed: str) -> list[list[Chunk]]:
    """What each rank of a replica group writes: whole experts, and a slice of every other tensor.
    Equal seeds give equal checksums."""
    ranks: list[list[Chunk]] = [[] for _ in range(GROUP_RANKS)]
    chance, experts = random.Random(seed), MODELS[NAME]["num_experts"]
    for name, span in image().tensors.items():
        if expert := re.search(r"experts\.(\d+)", name):
            holders = [ranks[int(expert[1]) * GROUP_RANKS // experts]]
        else:
            holders = ranks
        size = (span.end - span.start) // len(holders)
        for chunks, first in zip(holders, range(span.start, span.end, size), strict=True):
            for start in range(first, first + size, CHUNK_BYTES):
                end = min(start + CHUNK_BYTES, first + size)
                chunks.append(Chunk(start, end, name, chance.randbytes(16).hex()))
    return ranks


@functools.cache
def engine_rank_bytes() -> int:
    """What one rank of an engine loads: its own experts, and its slice of the other tensors."""
    return sum(
        (span.end - span.start) // (ENGINE_RANKS if ".experts." in name else ATTENTION_RANKS)
        for name, span in image().tensors.items()
    )
