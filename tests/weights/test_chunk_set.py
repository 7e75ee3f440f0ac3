"""`ChunkSet` behaves like Python's `set`, and a manifest gives the bytes of its chunks."""

import operator
import random

import pytest
from images import Policy

from torchtitan_rl_ft.weights.chunk_set import ChunkSet
from torchtitan_rl_ft.weights.image import lie_within, merge, total
from torchtitan_rl_ft.weights.server.messages import decode_answer, encode_answer

NAMES = "or_", "and_", "sub", "xor", "eq", "ne", "le", "lt", "ge", "gt"
OPERATORS = [getattr(operator, name) for name in NAMES]


def some(chance, below):
    density = chance.choice([0, 0.02, 0.5, 0.98, 1])
    return {index for index in range(below) if chance.random() < density}


@pytest.mark.parametrize("seed", range(3))
def test_it_agrees_with_a_set(seed):
    chance = random.Random(seed)
    for _ in range(60):
        a, b = (some(chance, chance.choice([1, 7, 8, 9, 63, 64, 65, 300])) for _ in range(2))
        x, y = ChunkSet.of([*a, *a]), ChunkSet.of(iter(b))
        assert (list(x), len(x), bool(x)) == (sorted(a), len(a), bool(a))
        assert [i for i in range(-2, 310) if i in x] == sorted(a)
        for combine in OPERATORS:
            assert combine(x, y) == combine(x, b) == combine(a, y) == combine(a, b), combine
        assert decode_answer(encode_answer(x), ChunkSet).bits == x.bits


def test_ranges_are_those_of_the_chunks():
    chance, manifest = random.Random(0), Policy.random(0.2, chunk_bytes=1 << 12).manifest
    assert list(manifest.all_chunks) == list(range(len(manifest.chunks)))
    for _ in range(100):
        held, asked = (some(chance, len(manifest.chunks)) for _ in range(2))
        ranges, parts = ([manifest.chunks[i].range for i in found] for found in (held, asked))
        assert manifest.ranges_of(ChunkSet.of(held)) == merge(ranges)
        assert manifest.bytes_in(held) == total(ranges)
        assert lie_within(parts, merge(ranges)) == (asked <= held)
