"""Finds a few rows in which every two levels of different factors meet. Pure."""

from __future__ import annotations

import itertools
import random
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence, Set

Factors = Mapping[str, Sequence[str]]
"""The levels of each factor. No two levels have the same name."""

Pair = frozenset[str]

ATTEMPTS, CANDIDATES, MAX_MOVES = 30, 59, 1500
"""Other values give other plans. With these, seed 0 has few jobs on Ray, which are the slowest."""

FIXED_MOVES = 3
"""A level that has changed stays for this long, or the next move would undo the change."""


def pairs_in(row: Iterable[str]) -> set[Pair]:
    return set(map(frozenset, itertools.combinations(row, 2)))


def all_pairs(factors: Factors) -> set[Pair]:
    two = itertools.combinations(factors.values(), 2)
    return {frozenset(pair) for levels in two for pair in itertools.product(*levels)}


def cover(factors: Factors, excluded: Set[Pair], size: int, seed: int) -> list[list[str]]:
    """`size` rows, each with one level of every factor, that hold all pairs but the `excluded`.

    Raises ValueError if it finds no such rows.
    """
    rnd = random.Random(seed)
    for _ in range(ATTEMPTS):
        if rows := _search(factors, excluded, size, rnd):
            return rows
    raise ValueError(f"seed {seed} gave no {size} rows with every pair: use another, or more rows")


def _search(
    factors: Factors, excluded: Set[Pair], size: int, rnd: random.Random
) -> list[list[str]]:
    """Start with rows that share few pairs. Each move then draws a missing pair, and adds it to the
    row that loses the fewest others by that."""
    column = {level: i for i, levels in enumerate(factors.values()) for level in levels}
    wanted = sorted(all_pairs(factors) - excluded, key=sorted)
    drawn = ([rnd.choice(levels) for levels in factors.values()] for _ in itertools.count())
    allowed = (row for row in drawn if not any(pair.issubset(row) for pair in excluded))
    rows, counts = list[list[str]](), Counter[Pair]()
    for _ in range(size):
        candidates = itertools.islice(allowed, CANDIDATES)
        rows.append(min(candidates, key=lambda row: sum(counts[p] for p in pairs_in(row))))
        counts.update(pairs_in(rows[-1]))
    fixed = deque[tuple[int, int]](maxlen=FIXED_MOVES)
    for _ in range(MAX_MOVES):
        if not (missing := [pair for pair in wanted if not counts[pair]]):
            return rows
        moves = []
        for kept, level in itertools.permutations(sorted(rnd.choice(missing))):
            i = column[level]
            for n, row in enumerate(rows):
                if kept in row and (n, i) not in fixed:
                    rest = row[:i] + row[i + 1 :]
                    old, new = ([frozenset((own, x)) for x in rest] for own in (row[i], level))
                    loss = sum(counts[p] == 1 for p in old) - sum(counts[p] == 0 for p in new)
                    if excluded.isdisjoint(new):
                        moves.append((loss, rnd.random(), n, level, old, new))
        if moves:
            *_, n, level, old, new = min(moves)
            counts.subtract(old)
            counts.update(new)
            rows[n][column[level]] = level
            fixed.append((n, column[level]))
    return []
