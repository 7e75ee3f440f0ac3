"""How context-parallel ranks divide the heads of an attention layer."""

from __future__ import annotations

import math
from typing import NamedTuple


class HeadSplit(NamedTuple):
    """The heads of each rank. Heads of zeros fill what the model's own do not."""

    heads: int
    kv_heads: int
    copies: int
    """Each key-value head is repeated so often, and its copies divide its query heads."""


def split_heads(heads: int, kv_heads: int, ranks: int) -> HeadSplit:
    """The split with the least memory and traffic. Of two such, the one that computes less."""
    queries, best = heads // kv_heads, HeadSplit(heads, kv_heads, 1)
    for copies in range(1, queries + 1):
        own_kv = math.ceil(kv_heads * copies / ranks)
        own = own_kv * math.ceil(queries / copies)
        if (own + own_kv, own) < (best.heads + best.kv_heads, best.heads):
            best = HeadSplit(own, own_kv, copies)
    return best
