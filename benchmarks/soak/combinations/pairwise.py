"""Finds a few rows in which every two levels of different factors meet. Pure."""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set

Factors = Mapping[str, Sequence[str]]
"""The levels of each factor. No two levels have the same name."""

Pair = frozenset[str]

TEMPERATURE = 0.25
MAX_MOVES = 500_000


def pairs_in(row: Iterable[str]) -> set[Pair]:
    return set(map(frozenset, itertools.combinations(row, 2)))


def all_pairs(factors: Factors) -> set[Pair]:
    two = itertools.combinations(factors.values(), 2)
    return {frozenset(pair) for levels in two for pair in itertools.product(*levels)}


def cover(factors: Factors, excluded: Set[Pair], size: int, seed: int) -> list[list[str]]:
    """`size` rows, each with one level of every factor, that hold all pairs but the `excluded`.

    A random walk changes one level at a time, and rarely keeps a change for the worse. Raises
    ValueError if it finds no such rows.
    """
    rnd, columns = random.Random(seed), list(factors.values())
    rows = [[rnd.choice(levels) for levels in columns] for _ in range(size)]
    counts = Counter(pair for row in rows for pair in pairs_in(row))

    def flaws_of(pairs: Iterable[Pair], more: int = 0) -> int:
        return sum(counts[p] + more if p in excluded else counts[p] + more == 0 for p in pairs)

    flaws = flaws_of(all_pairs(factors))
    for _ in range(MAX_MOVES):
        if not flaws:
            return rows
        row, i = rnd.choice(rows), rnd.randrange(len(columns))
        level = rnd.choice([other for other in columns[i] if other != row[i]])
        rest = row[:i] + row[i + 1 :]
        old, new = ([frozenset((own, other)) for other in rest] for own in (row[i], level))
        change = flaws_of(old, -1) + flaws_of(new, 1) - flaws_of(old + new)
        if rnd.random() < math.exp(-change / TEMPERATURE):
            counts.subtract(old)
            counts.update(new)
            row[i], flaws = level, flaws + change
    raise ValueError(f"seed {seed} gave no {size} rows with every pair: use another, or more rows")
